"""``SGLANG_KEVLAR_REPLACE=auto``: serves SGLang's command with failover, or else runs that command as it is.

`upstream.command` starts this module with the interpreter's original arguments. The launcher then runs in this process,
on the GPUs that SGLang would take and as one of a fleet (`config.drop_in` tells the other processes). If the launch is
refused, or fails before a replica has been ready, this process logs why and becomes SGLang's server after all. So the
container's first process stays the same, and a command that works with SGLang still works.
"""

from __future__ import annotations

import fcntl
import json
import os
import sys
import tempfile
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from sglang_kevlar import launch_server, serve_command
from sglang_kevlar.config import api_keys, cli, drop_in, given_flags
from sglang_kevlar.config.flag_table import FLEET_ENVIRONMENT
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.features import launcher
from sglang_kevlar.runtime.launcher import signals
from sglang_kevlar.runtime.launcher.commands import Internal
from sglang_kevlar.upstream import command

_USE_ROUTER = "run several of these servers behind `sglang-kevlar router`, which resumes their HTTP requests"
_RESTART = "remove that cause, and restart the container"
_NODE_FLAGS = dict.fromkeys(("--nnodes", "--node-rank", "--dist-init-addr"), 1)


class Obstacle(NamedTuple):
    """Why SGLang's own server runs, and how to get failover."""

    reason: str
    remedy: str = _USE_ROUTER


class SglangCommand(NamedTuple):
    #: the interpreter's arguments
    original: Sequence[str]
    #: whether the command is ``sglang serve``, and not ``python -m sglang.launch_server``
    is_serve: bool
    #: what follows those words
    arguments: list[str]

    @classmethod
    def parse(cls, original: Sequence[str]) -> SglangCommand:
        """``original``: arguments in which `upstream.command` has found SGLang's server."""
        last = next(at for at, word in enumerate(original) if word == "serve" or word.endswith(command.SERVER))
        return cls(original, original[last] == "serve", list(original[last + 1 :]))


def obstacle_in(flags: Sequence[str]) -> Obstacle | None:
    """What the flags show at once. The preparation finds everything else, after it has imported SGLang."""
    if given_flags.value(flags, "--nnodes") not in (None, "1"):
        remedy = f"set {command.REPLACE}=1 and SGLANG_KEVLAR_CLUSTER_KEY on all nodes, or {_USE_ROUTER}"
        return Obstacle("--nnodes: the other nodes would lack SGLang's /health and /metrics", remedy)
    if (mode := given_flags.value(flags, "--disaggregation-mode")) in ("prefill", "decode"):
        remedy = "route to the prefill and decode workers with `sglang-kevlar router`, which resumes their requests"
        return Obstacle(f"--disaggregation-mode {mode}: a PD worker's requests can resume only in a router", remedy)
    if given_flags.value(flags, "--elastic-ep-backend") not in (None, "none"):
        return Obstacle("--elastic-ep-backend: SGLang keeps the surviving ranks, which a restart would not")
    if "--use-ray" in given_flags.given(flags):
        return Obstacle("--use-ray: Ray chooses the GPUs")
    return None


def failure_at_start(messages: Sequence[Mapping[str, Any]], status: int) -> Obstacle | None:
    """Why a launch with these status messages and this exit status never served. None if it did, or was stopped."""
    stages = {message["status"] for message in messages}
    if status == 0 or "ready" in stages:
        return None
    if causes := [message["cause"] for message in messages if message["status"] == "failed"]:
        lines = [line.strip() for line in causes[0].splitlines() if not line.startswith("(--stock")]
        return Obstacle(" ".join(lines).rstrip("."), _RESTART if "prepared" in stages else _USE_ROUTER)
    return Obstacle("see the error above", _RESTART) if status == EXIT_CONFIG else None


class _Attempt:
    """One launch in this process, for a command of SGLang's."""

    def __init__(self, given: SglangCommand) -> None:
        self._given = given
        #: ``flags``: SGLang's, as far as they have been made canonical
        self.is_dry_run, self.flags = cli.take_dry_run(given.arguments)
        self.status = 0

    def run(self) -> Obstacle | None:
        """Serve until shutdown, or return why that is impossible."""
        with tempfile.TemporaryFile("w+", encoding="utf-8") as report:
            fcntl.fcntl(report, fcntl.F_SETFL, os.O_APPEND)  # the preparation writes to it too
            os.environ[drop_in.STATUS_ENVIRONMENT] = f"/proc/{os.getpid()}/fd/{report.fileno()}"
            try:
                if obstacle := self._launch(report.fileno()):
                    return obstacle
            except SystemExit as refusal:
                self.status = refusal.code if isinstance(refusal.code, int) else 1
            except Exception as error:
                traceback.print_exc()
                drop_in.report_refusal(f"SGLang-Kevlar has failed with {type(error).__name__}")
                self.status = 1
            report.seek(0)
            return failure_at_start([json.loads(line) for line in report], self.status)

    def _launch(self, status_fd: int) -> Obstacle | None:
        if self._given.is_serve:
            self.flags = serve_command.flags_or_cookbook(self.flags)
        self.flags = given_flags.with_canonical_names(self.flags)
        if obstacle := obstacle_in(self.flags):
            return obstacle
        _, on_one_node = cli.separate(self.flags, _NODE_FLAGS)
        if self.is_dry_run:
            self.status = launch_server.run([*on_one_node, cli.DRY_RUN])
        else:
            self.status = launcher.run(on_one_node, Internal(status_fd=status_fd))
        return None


def _become_sglang(given: SglangCommand, flags: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """``environment``: the process's before the attempt."""
    os.environ.clear()
    os.environ.update(environment)
    os.environ[command.REPLACE] = "0"
    if any(map(api_keys.from_environment, api_keys.SERVER_KEYS)):  # SGLang's command would ignore our variables
        cli.exec_stock_server(["serve", *flags] if given.is_serve else flags)
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, *given.original])


def _has_own_flags(arguments: Sequence[str]) -> bool:
    """Whether the command has a flag that SGLang would reject, so that only our server can run it."""
    return not given_flags.ours().isdisjoint(word.partition("=")[0] for word in arguments)


def run(original: Sequence[str]) -> int:
    """Serve until shutdown. Returns the exit status."""
    signals.exit_on_signal()
    given = SglangCommand.parse(original)
    environment = dict(os.environ)
    os.environ[drop_in.ENVIRONMENT] = "1"
    if not os.environ.get(FLEET_ENVIRONMENT, "").strip():
        os.environ[FLEET_ENVIRONMENT] = "on"
    if _has_own_flags(given.arguments):
        return (serve_command.run if given.is_serve else launch_server.run)(given.arguments)
    attempt = _Attempt(given)
    if (obstacle := attempt.run()) is None:
        return attempt.status
    command.warn_of_no_failover("server", *obstacle)
    if attempt.is_dry_run:
        print("A dry run cannot tell whether SGLang's own server would start.", file=sys.stderr)
        return 0
    _become_sglang(given, attempt.flags, environment)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
