"""``python -m sglang_kevlar.ctl COMMAND``."""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
from collections.abc import Sequence
from typing import Any

from sglang_kevlar import shadow_sizing
from sglang_kevlar.config.flag_table import url
from sglang_kevlar.config.plan import DRAIN_GRACE, WEIGHTS_GRACE
from sglang_kevlar.ctl import tables
from sglang_kevlar.ctl.maintenance import Moves
from sglang_kevlar.ctl.server import CommandError, Server

API_KEY, ADMIN_API_KEY = "SGLANG_KEVLAR_API_KEY", "SGLANG_KEVLAR_ADMIN_API_KEY"
_EXIT_STATUS = """exit status:
  0  done
  1  the server refuses it, or it did not come to its end in time
  2  the command line is wrong
  3  nobody answers at --url, or not SGLang-Kevlar
  4  the key is missing or wrong
"""


def _parser() -> argparse.ArgumentParser:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--url", type=url, default="http://127.0.0.1:30000", help="The server, or its --admin-port.")
    common.add_argument(
        "--api-key",
        metavar="KEY",
        help=f"The server's --api-key. Other users of this host can read it here, but not in {API_KEY}.",
    )
    common.add_argument("--admin-api-key", metavar="KEY", help=f"The server's --admin-api-key, or {ADMIN_API_KEY}.")
    common.add_argument("--json", action="store_true", help="Print JSON, for programs.")
    waits = _waits(DRAIN_GRACE, "Requests may end where they are for this many seconds; then they are moved.")
    parser = argparse.ArgumentParser(
        prog="python -m sglang_kevlar.ctl",
        description="A running server from a terminal.",
        epilog=_EXIT_STATUS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    commands.add_parser("status", parents=[common], help="Groups: state, epoch, pids, requests, shadow, weights, host.")
    commands.add_parser("failovers", parents=[common], help="Which groups were lost or emptied, and what it cost.")
    drain = commands.add_parser(
        "drain", parents=[common, waits], help="Give a group no new requests, and return when it runs none."
    )
    undrain = commands.add_parser("undrain", parents=[common], help="Give it requests again. Nothing was restarted.")
    restart = commands.add_parser(
        "restart", parents=[common, waits], help="Empty a group, start it anew, and return when it serves."
    )
    drain.add_argument("group", type=_group)
    undrain.add_argument("group", type=_group)
    which = restart.add_mutually_exclusive_group(required=True)
    which.add_argument("group", type=_group, nargs="?")
    which.add_argument(
        "--all", action="store_true", help="Restart all groups, one after the other, until one does not come back."
    )
    for command, what in (
        (drain, "Even if no other group serves."),
        (restart, "Even if no other group serves, and without emptying it."),
    ):
        command.add_argument("--force", action="store_true", help=what)
    why_refused = (
        "Requests that cannot move to a group with their weights may run for this many seconds more; then they are "
        "refused."
    )
    weights = commands.add_parser(
        "weights",
        parents=[common, _waits(WEIGHTS_GRACE, why_refused)],
        help="Load other weights from disk into all groups, one after the other.",
    )
    weights.add_argument("model_path", type=_whole, help="Folder of the weights, the same for every group.")
    version = "The weight_version of answers that are made with them. Default: the last part of the path."
    weights.add_argument("--version", metavar="NAME", help=version)
    weights.add_argument("--load-format", metavar="FORMAT", help="Format of the weights. Default: as at the start.")
    weights.set_defaults(force=False)
    commands.add_parser("sizing", add_help=False, help="Memory and bandwidth that a shadow takes (shadow_sizing).")
    return parser


def _waits(grace: float, meaning: str) -> argparse.ArgumentParser:
    """How long a move may take. ``meaning``: that of --grace.

    Each command needs a parent of its own: commands share the flags of a common one.
    """
    waits = argparse.ArgumentParser(add_help=False)
    waits.add_argument(
        "--grace",
        type=seconds,
        default=grace,
        metavar="S",
        help=f"{meaning} Default: {grace:g}.",
    )
    waits.add_argument(
        "--timeout",
        type=seconds,
        default=600.0,
        metavar="S",
        help="Longest wait for each step, in seconds. Default: 600.",
    )
    return waits


def _whole(path: str) -> str:
    """The server looks for folders from another place than whoever types this."""
    return os.path.abspath(path) if os.path.isdir(path) else path


def _group(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise argparse.ArgumentTypeError(f"must be the number of a group, got {text!r}")
    return int(text)


def seconds(text: str) -> float:
    # argparse names this function when the text is no number.
    value = float(text)
    if not (math.isfinite(value) and 0 <= value <= 86_400):
        raise argparse.ArgumentTypeError("must be 0 to 86400")
    return value


def run(args: argparse.Namespace) -> None:
    """Raises CommandError."""
    server = Server(
        args.url,
        args.api_key or os.environ.get(API_KEY),
        args.admin_api_key or os.environ.get(ADMIN_API_KEY),
    )
    if args.command == "status":
        status = server.status()
        _show(args.json, status, tables.of_groups(status))
        return
    if args.command == "failovers":
        failovers = server.status().get("failovers", [])
        _show(args.json, failovers, tables.of_failovers(failovers))
        return
    waits = (args.grace, args.timeout, args.force) if args.command != "undrain" else (0.0, 0.0)
    moves = Moves(server, lambda text: print(text, file=sys.stderr, flush=True), *waits)
    result: Any
    if args.command == "restart":
        result = moves.restart_all() if args.all else [moves.restart(args.group)]
        text = f"restarted: {', '.join(str(each['group']) for each in result)}"
    elif args.command == "weights":
        result = moves.roll_weights(args.model_path, args.version, args.load_format)
        text = f"all groups have the weights of {args.model_path}, after {result['seconds']:.1f} s"
    elif args.command == "drain":
        moves.drain(args.group)
        result, text = {"group": args.group, "action": "drain"}, f"group {args.group} is drained and empty"
    else:
        moves.undrain(args.group)
        result, text = {"group": args.group, "action": "undrain"}, f"group {args.group} takes requests again"
    _show(args.json, result, text)


def _show(as_json: bool, value: Any, text: str) -> None:
    print(json.dumps(value, indent=2) if as_json else text, flush=True)


def main(argv: Sequence[str]) -> int:
    if argv[:1] == ["sizing"]:
        shadow_sizing.main(list(argv[1:]))
        return 0
    args = _parser().parse_args(argv)
    try:
        run(args)
    except CommandError as failure:
        print(f"ctl: {failure}", file=sys.stderr)
        return failure.exit_status
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
