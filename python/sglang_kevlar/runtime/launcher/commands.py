"""The command lines of a server's processes, and the settings that only our own programs give to a launcher."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence

import msgspec

from sglang_kevlar.config.plan import JoinArgs, KevlarArgs
from sglang_kevlar.runtime.processes import run_dir as rundir

FRONTEND = "frontend"
_PYTHON = [sys.executable, "-m"]
#: takes the place of the frontend in a launch whose frontends are on other hosts
GATEWAY = "gateway"
#: returns the command line of a role: "prepare", "frontend", "frontend1" and so on, "gateway" or "supervisor" (with the
#: number of its group)
Commands = Callable[[str, int], list[str]]


class Internal(msgspec.Struct, frozen=True, kw_only=True):
    """Settings that only our own programs give to the launcher, such as `sglang_kevlar.Engine`."""

    #: whether the caller is the frontend itself
    groups_only: bool = False
    #: whether this is a later node of a group, whose supervisor gets its orders from the first node
    follows: bool = False
    #: pid of the process with which the launcher has to end
    owner_pid: int | None = None
    #: which process stands between the groups and their clients
    front: str = FRONTEND
    #: pipe that gets ``{"status": "prepared", "run_dir", "launch_id"}``, and then ``"ready"``, or ``"failed"`` with a
    #: cause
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
    ``left_open``: fields of ``kevlar`` still to be decided (`config.left_open`). ``sockets``: those at which clients
    wait already (`HeldPorts.listen`)."""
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
