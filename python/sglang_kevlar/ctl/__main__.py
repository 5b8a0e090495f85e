"""``python -m sglang_kevlar.ctl COMMAND``."""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import sys
from collections.abc import Sequence
from typing import Any

from sglang_kevlar import shadow_sizing
from sglang_kevlar.config import api_keys
from sglang_kevlar.config.flag_values import url
from sglang_kevlar.config.plan import DRAIN_GRACE_S, WEIGHTS_GRACE_S
from sglang_kevlar.ctl import tables
from sglang_kevlar.ctl.maintenance import Maintenance
from sglang_kevlar.ctl.server import CommandError, CorruptionFoundError, Server

API_KEY = api_keys.KEY_ENVIRONMENTS["api_key"]
ADMIN_API_KEY = api_keys.KEY_ENVIRONMENTS["admin_api_key"]
_DEFAULT_TIMEOUT_S = 600.0
_EXIT_STATUS = """exit status:
  0  success
  1  the server rejected the command, or the command timed out
  2  invalid command line
  3  --url is unreachable, or is not an SGLang-Kevlar server
  4  the API key is missing or wrong
  5  an audit has found corruption
"""


def _parser() -> argparse.ArgumentParser:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument(
        "--url",
        type=url,
        default="http://127.0.0.1:30000",
        help="Server URL, or its --admin-port. Default: %(default)s.",
    )
    common.add_argument(
        "--api-key",
        metavar="KEY",
        help=f"The server's --api-key. Prefer {API_KEY}: other users of this host can read the command line.",
    )
    common.add_argument("--admin-api-key", metavar="KEY", help=f"The server's --admin-api-key, or {ADMIN_API_KEY}.")
    common.add_argument("--json", action="store_true", help="Print machine-readable JSON.")
    timeouts = _timeout_flags(DRAIN_GRACE_S, "Seconds that in-flight requests may keep running before they migrate.")
    parser = argparse.ArgumentParser(
        prog="python -m sglang_kevlar.ctl",
        description="Inspect and maintain a running server.",
        epilog=_EXIT_STATUS,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    commands.add_parser("status", parents=[common], help="List worker groups: state, requests, KV cache replication.")
    commands.add_parser(
        "failovers",
        parents=[common],
        help="List failovers and drains: requests migrated, tokens of KV recomputed and reused, time stalled.",
    )
    audit = commands.add_parser(
        "audit", parents=[common], help="Test all groups now for silent corruption of their KV cache and weights."
    )
    _add_seconds(audit, "--timeout", _DEFAULT_TIMEOUT_S, "Seconds to wait for the results.")
    drain = commands.add_parser(
        "drain", parents=[common, timeouts], help="Stop routing requests to a group, and wait until it is empty."
    )
    undrain = commands.add_parser(
        "undrain", parents=[common], help="Resume routing requests to a drained or outdated group, without a restart."
    )
    restart = commands.add_parser(
        "restart", parents=[common, timeouts], help="Drain a group, restart it, and wait until it is ready."
    )
    drain.add_argument("group", type=_group)
    undrain.add_argument("group", type=_group)
    target = restart.add_mutually_exclusive_group(required=True)
    target.add_argument("group", type=_group, nargs="?")
    target.add_argument(
        "--all", action="store_true", help="Rolling restart of all groups. Stops if a group does not become ready."
    )
    for command, force_help in (
        (drain, "Drain the group even if no other group is serving."),
        (restart, "Restart without draining, even if no other group is serving."),
    ):
        command.add_argument("--force", action="store_true", help=force_help)
    weights_grace_help = (
        "Seconds that a request may keep running on a group that is due for the update, if no other group has the "
        "old weights. The request then fails with an error."
    )
    weights = commands.add_parser(
        "weights",
        parents=[common, _timeout_flags(WEIGHTS_GRACE_S, weights_grace_help)],
        help="Rolling weight update: load new weights from disk into one group at a time.",
    )
    weights.add_argument(
        "model_path", type=_absolute_path, help="Directory of the weights. Every group reads the same path."
    )
    version = "The weight_version that responses report. Default: the last component of the path."
    weights.add_argument("--version", metavar="NAME", help=version)
    weights.add_argument("--load-format", metavar="FORMAT", help="Format of the weights. Default: as at startup.")
    weights.set_defaults(force=False)
    _add_device_commands(commands, common)
    _add_feature_commands(commands, common)
    commands.add_parser(
        "sizing", add_help=False, help="Estimate the memory and bandwidth of KV cache replication (shadow_sizing)."
    )
    return parser


def _add_feature_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    commands.add_parser("features", parents=[common], help="List the optional features of each group, and their state.")
    for name, text in (
        ("disable", "Turn an optional feature off in all groups, at once."),
        ("enable", "Turn an optional feature on again. It takes effect in each group at its next `restart`."),
    ):
        commands.add_parser(name, parents=[common], help=text).add_argument("feature", help="Feature name, or all.")


def _add_device_commands(commands: Any, common: argparse.ArgumentParser) -> None:
    commands.add_parser("devices", parents=[common], help="List GPUs and their state, and each group's TP/PP sizes.")
    quarantine = commands.add_parser(
        "quarantine", parents=[common], help="Stop using a GPU or a node. Its group restarts without it."
    )
    quarantine.add_argument("--reason", default="", help="A note that `devices` and `status` show.")
    release = commands.add_parser("release", parents=[common], help="Use a quarantined GPU again if it passes a test.")
    for command in (quarantine, release):
        command.add_argument("device", help="A GPU's UUID, INDEX or HOST:INDEX, or a HOST for all of its GPUs.")
    commands.add_parser(
        "restore",
        parents=[common],
        help="After a GPU repair, restart groups with all of their configured GPUs, even if no other group is serving.",
    )


def _timeout_flags(grace: float, grace_help: str) -> argparse.ArgumentParser:
    """Return a parent parser with --grace and --timeout. ``grace_help`` is the help text of --grace.

    A command with its own default needs its own parent, because argparse shares a parent's actions between commands.
    """
    timeouts = argparse.ArgumentParser(add_help=False)
    _add_seconds(timeouts, "--grace", grace, grace_help)
    _add_seconds(timeouts, "--timeout", _DEFAULT_TIMEOUT_S, "Seconds to wait for each step, such as a group's restart.")
    return timeouts


def _add_seconds(parser: argparse.ArgumentParser, flag: str, default: float, text: str) -> None:
    parser.add_argument(flag, type=seconds, default=default, metavar="S", help=f"{text} Default: {default:g}.")


def _absolute_path(path: str) -> str:
    """Make a local directory absolute, because the server has a different working directory."""
    return os.path.abspath(path) if os.path.isdir(path) else path


def _group(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise argparse.ArgumentTypeError(f"must be the number of a group, got {text!r}")
    return int(text)


def seconds(text: str) -> float:
    # argparse puts this function's name into its error for a value that is not a number.
    value = float(text)
    if not (math.isfinite(value) and 0 <= value <= 86_400):
        raise argparse.ArgumentTypeError("must be 0 to 86400")
    return value


def run(args: argparse.Namespace) -> None:
    """Raises CommandError."""
    server = Server(
        args.url,
        args.api_key or api_keys.from_environment("api_key"),
        args.admin_api_key or api_keys.from_environment("admin_api_key"),
    )
    if args.command == "status":
        status = server.status()
        _show(args.json, status, tables.format_groups(status))
        return
    if args.command == "failovers":
        status = server.status()
        failovers = status.get("failovers", [])
        closing = tables.format_last_hang(failovers) + tables.format_last_stall(status)
        _show(args.json, failovers, tables.format_failovers(failovers) + closing)
        return
    if args.command == "audit":
        _audit(server, args.timeout, args.json)
        return
    if args.command in ("features", "enable", "disable"):
        if args.command != "features":
            server.switch_feature(args.feature, args.command)
        features = server.status().get("features", [])
        _show(args.json, features, tables.format_features(features))
        return
    if args.command in ("devices", "quarantine", "release", "restore"):
        _show(args.json, *_devices(server, args))
        return
    timeouts = (args.grace, args.timeout, args.force) if args.command != "undrain" else (0.0, 0.0)
    maintenance = Maintenance(server, lambda text: print(text, file=sys.stderr, flush=True), *timeouts)
    result: Any
    if args.command == "restart":
        result = maintenance.restart_all() if args.all else [maintenance.restart(args.group)]
        text = tables.restarts(result)
    elif args.command == "weights":
        result = maintenance.roll_weights(args.model_path, args.version, args.load_format)
        text = f"all groups have the weights of {args.model_path}, after {result['seconds']:.1f} s"
    elif args.command == "drain":
        maintenance.drain(args.group)
        result, text = {"group": args.group, "action": "drain"}, f"group {args.group} is drained and empty"
    else:
        maintenance.undrain(args.group)
        result, text = {"group": args.group, "action": "undrain"}, f"group {args.group} accepts requests again"
    _show(args.json, result, text)


def _devices(server: Server, args: argparse.Namespace) -> tuple[Any, str]:
    if args.command == "devices":
        status = server.status()
        return {name: status.get(name, []) for name in ("devices", "layouts")}, tables.format_devices(status)
    if args.command == "restore":
        reply = server.order_devices("restore")
        return reply, tables.format_names("restarting worker group", reply["groups"])
    reply = server.order_devices(args.device, args.command, reason=vars(args).get("reason", ""))
    return reply, tables.format_names(f"{args.command} ordered for", reply["devices"])


def _audit(server: Server, timeout: float, as_json: bool) -> None:
    audits = server.audit(timeout)
    _show(as_json, audits, tables.format_audits(audits))
    results = {audit["result"] for audit in audits}
    if "corrupt" in results:
        raise CorruptionFoundError("an audit has found corruption; `ctl status` shows whether it is repaired")
    if "healthy" not in results:
        raise CommandError("all audits were inconclusive")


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
    except BrokenPipeError:  # as in `ctl status | head -1`
        with contextlib.suppress(BrokenPipeError):
            sys.stdout.close()  # or Python flushes it again at exit
        return 141
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
