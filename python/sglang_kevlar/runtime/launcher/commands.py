"""The command lines of a server's processes, and the launcher's internal settings."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence

import msgspec

from sglang_kevlar.config import api_keys
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs
from sglang_kevlar.runtime.processes import run_dir as rundir

FRONTEND = "frontend"
_PYTHON = [sys.executable, "-m"]
#: replaces the frontend in a launch whose frontends are on other hosts
GATEWAY = "gateway"
#: returns the command line of a role: "prepare", "frontend", "frontend1" and so on, "gateway" or "supervisor" (with the
#: number of its group)
Commands = Callable[[str, int], list[str]]


class Internal(msgspec.Struct, frozen=True, kw_only=True):
    """Launcher settings that only this package's own callers pass, such as `sglang_kevlar.Engine`."""

    #: whether the caller is the frontend itself
    groups_only: bool = False
    #: whether this is a follower node of a multi-node group, whose supervisor takes orders from the first node
    follows: bool = False
    #: pid of the owning process; the launcher exits when that process does
    owner_pid: int | None = None
    #: the role that connects the groups to their clients: `FRONTEND` or `GATEWAY`
    front: str = FRONTEND
    #: pipe that gets ``{"status": "prepared", "run_dir", "launch_id"}``, and then ``"ready"``, or ``"failed"`` with a
    #: cause, and with ``"has_given_up"`` after --give-up-after
    status_fd: int | None = None


def split_internal(argv: Sequence[str]) -> tuple[Internal, list[str]]:
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--groups-only", action="store_true")
    parser.add_argument("--owner-pid", type=int)
    parser.add_argument("--status-fd", type=int)
    internal, rest = parser.parse_known_args(argv)
    return Internal(**vars(internal)), rest


def engine_commands(
    run_dir: rundir.RunDir,
    kevlar: KevlarArgs,
    internal: Internal,
    upstream_argv: Sequence[str],
    join: JoinArgs | None = None,
    left_open: Sequence[str] = (),
    sockets: Sequence[int] = (),
) -> Commands:
    """The command lines of the real processes.

    ``left_open``: fields of ``kevlar`` that the preparation decides (`config.cli.left_open`). ``sockets``: descriptors
    that the launcher already listens on (`HeldPorts.listen`).
    """
    kevlar = api_keys.move_worker_keys_to_environment(kevlar)
    at = ["--run-dir", run_dir.path]
    if sockets:
        at += ["--sockets", *map(str, sockets)]

    def commands(role: str, group: int) -> list[str]:
        if role == "prepare":
            settings = ["--launch-id", run_dir.launch_id, "--kevlar", msgspec.json.encode(kevlar).decode()]
            settings += ["--left-open", *left_open]
            settings += ["--no-http"] if internal.groups_only else []
            settings += ["--join", msgspec.json.encode(join).decode()] if join is not None else []
            return [*_PYTHON, "sglang_kevlar.entrypoints.prepare", *at, *settings, "--", *upstream_argv]
        if role.startswith(FRONTEND):
            return [*_PYTHON, "sglang_kevlar.entrypoints.frontend", *at, "--number", role.removeprefix(FRONTEND) or "0"]
        if role == GATEWAY:
            return [*_PYTHON, "sglang_kevlar.cluster.gateway.main", *at]
        return [*_PYTHON, "sglang_kevlar.entrypoints.supervisor", *at, "--group", str(group)]

    return commands
