"""Starts one worker group for frontends on other hosts. It first fetches the flags from a frontend."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from typing import NamedTuple

import msgspec
import zmq

from sglang_kevlar.cluster import hosts, join_config, lookup, query
from sglang_kevlar.cluster.protocol import (
    AskMessage,
    BadFrameError,
    OverMessage,
    RefusedMessage,
    Setup,
    SetupMessage,
    decode,
    to_group,
)
from sglang_kevlar.config import flag_errors, given_flags, keys, secret_flags
from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.plan import EXIT_CONFIG, JoinArgs, KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.runtime.launcher import engine_environment, main, signals
from sglang_kevlar.runtime.launcher.commands import GATEWAY, Commands, engine_commands, split_internal
from sglang_kevlar.runtime.launcher.output import log
from sglang_kevlar.runtime.processes import run_dir as rundir
from sglang_kevlar.runtime.processes.process import PARENT_ENV

#: the first and the longest delay before all frontends are queried again, in seconds
BACKOFF_BASE_S, BACKOFF_CAP_S = 0.5, 10.0
#: the time between two log lines while no frontend responds
LOG_INTERVAL_S = 30.0


class JoinRefusedError(Exception):
    """The frontend refuses this group, and a retry would not help. The message is for the operator."""


def ask(frontends: Sequence[str], key: keys.ClusterKey | None, waits: bool = True) -> Setup:
    """Wait for a frontend to respond, and return the flags of the one with the fewest groups.

    During a rollout, some frontends may have other flags than the existing groups, and wait for the first group with
    theirs. Raises JoinRefusedError. Unless it ``waits``, it asks once, and may raise `query.NoReplyError`.
    """
    backoff = Backoff(BACKOFF_BASE_S, BACKOFF_CAP_S)
    logged_at = -LOG_INTERVAL_S
    names = lookup.Names(frontends)

    def ask_one(address: str) -> Setup | JoinRefusedError | str:
        try:
            return _setup(query.ask(context, address, key, AskMessage(session=query.session())))
        except JoinRefusedError as refusal:
            return refusal
        except query.NoReplyError as problem:
            return f"{address}: {problem}"

    with zmq.Context() as context, ThreadPoolExecutor(MAX_FRONTENDS) as pool:
        while True:
            addresses = names.resolve()
            replies: list[Setup | JoinRefusedError | str] = [
                f"{name}: {error}" for name, error in names.unresolved().items()
            ]
            replies += pool.map(ask_one, addresses)
            if setups := [reply for reply in replies if isinstance(reply, Setup)]:
                return _choose(setups)
            if refusals := [reply for reply in replies if isinstance(reply, JoinRefusedError)]:
                raise refusals[0]
            if not waits:
                raise query.NoReplyError("; ".join(map(str, replies)))
            if clock.monotonic() - logged_at >= LOG_INTERVAL_S:
                logged_at = clock.monotonic()
                log(f"waiting for a frontend ({'; '.join(map(str, replies))})")
            time.sleep(backoff.failed(0.0))


def _choose(setups: list[Setup]) -> Setup:
    """The flags of the frontend with the fewest groups, and the commits that most groups serve."""
    by_groups = sorted(setups, key=lambda setup: setup.joined_groups)
    commits = {reference: commit for setup in by_groups for reference, commit in setup.commits.items()}
    return msgspec.structs.replace(by_groups[0], commits=commits)


def has_drawn_seed(argv: Sequence[str]) -> bool:
    """A frontend appends its seed to the operator's flags. So the flag occurs only once if the operator gave none."""
    return [word.partition("=")[0] for word in argv].count("--random-seed") == 1


def _setup(frame: bytes) -> Setup:
    try:
        message = decode(to_group, frame)
    except BadFrameError as problem:
        raise JoinRefusedError(f"the frontend speaks another protocol: {problem}") from problem
    if isinstance(message, SetupMessage):
        there, here = message.setup.upstream, version("sglang")
        if there != here:
            raise JoinRefusedError(f"it runs SGLang {there}, and this group {here}")
        return message.setup
    if isinstance(message, RefusedMessage) and message.retry_s is None:
        raise JoinRefusedError(message.reason)
    raise query.NoReplyError(
        message.reason if isinstance(message, RefusedMessage | OverMessage) else "it sent an unexpected reply"
    )


class GroupLaunch(NamedTuple):
    """This host's flags, completed by those of a frontend."""

    flags: join_config.JoinFlags
    kevlar: KevlarArgs
    upstream_argv: list[str]
    commits: dict[str, str]

    def join_args(self, launch_id: str) -> JoinArgs:
        flags, host = self.flags, self.kevlar.host_label or hosts.label()
        return JoinArgs(
            frontends=flags.frontends,
            name=flags.name or f"{host[:48]}-{launch_id}",
            host=host,
            standby=flags.standby,
            node=flags.node,
            cloud_notices=flags.cloud_notices,
            spare=flags.spare,
            commits=self.commits,
            has_drawn_seed=has_drawn_seed(self.upstream_argv),
        )


def configure(argv: Sequence[str], waits: bool = True) -> GroupLaunch | None:
    """Check the flags, and `ask` for the others. Returns None after it has printed why the group cannot join."""
    in_file = given_flags.in_file(given_flags.with_canonical_names(argv))
    flags, upstream_argv = join_config.split_args(argv, in_file)
    upstream_argv = given_flags.with_canonical_names(upstream_argv)
    flag_errors.exit_on_mistake(upstream_argv, needs_model=False)
    try:
        setup = ask(flags.frontends, keys.load(flags.given.get("cluster_key_file")), waits)
        kevlar = flags.settings(setup.kevlar)
    except JoinRefusedError as refusal:
        problem = f"the frontend refuses this group: {refusal}"
    except msgspec.ValidationError as error:
        problem = f"the frontend sends settings that this version does not know: {error}"
    else:
        upstream_argv = [*setup.argv, *upstream_argv, *([] if flags.node is None else flags.node.flags())]
        return GroupLaunch(flags, kevlar, upstream_argv, setup.commits)
    print(f"sglang-kevlar: error: {problem}", file=sys.stderr, flush=True)
    return None


def run(argv: Sequence[str]) -> int:
    """``launch_worker_group`` with these arguments. Returns the exit status."""
    if "--version" in argv:
        print(main.version_text())
        return 0
    signals.exit_on_signal()
    owned, argv = split_internal(argv)
    os.environ.pop(PARENT_ENV, None)
    try:
        group = configure(argv)
    except KeyboardInterrupt:
        return 130
    if group is None:
        return EXIT_CONFIG
    engine_environment.prepare(group.upstream_argv)
    # A multi-node group has its gateway on the first node.
    follows = group.flags.node is not None and group.flags.node.rank > 0
    internal = msgspec.structs.replace(owned, front=GATEWAY, groups_only=follows, follows=follows)

    def commands(run_dir: rundir.RunDir) -> Commands:
        return engine_commands(run_dir, group.kevlar, internal, group.upstream_argv, group.join_args(run_dir.launch_id))

    return main.launch(group.kevlar, internal, commands)


if __name__ == "__main__":
    sys.exit(run(secret_flags.restored(sys.argv[1:])))
