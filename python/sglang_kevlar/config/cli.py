"""Parses the flags of SGLang-Kevlar, and checks whether they go together. `flag_table` says what each means.

SGLang is imported only for --help, so that the launcher stays small. SGLang parses its own flags itself, in
``runtime.launcher.prepare``.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, NoReturn, get_args, get_origin

import msgspec

from sglang_kevlar.config import address_flags
from sglang_kevlar.config.flag_table import FLAGS, KEY_ENVIRONMENT
from sglang_kevlar.config.plan import KevlarArgs

GROUP_TITLE = "SGLang-Kevlar"
PROG = "python -m sglang_kevlar.launch_server"


def option(field: str) -> str:
    return "--" + field.replace("_", "-")


def engine_flags(arguments: Mapping[str, Any]) -> list[str]:
    """The flags for the keyword arguments of an engine: SGLang's and ours. All processes get their arguments so.

    SGLang's may be in one, ``server_args``.
    """
    from sglang_kevlar.upstream.server_args_flags import flags_of, flags_of_keywords

    flags, others = flags_of_keywords(arguments)
    if (server_args := others.pop("server_args", None)) is not None:
        flags = flags_of(server_args)
    return [*to_flags(others), *flags]


def to_flags(settings: Mapping[str, Any]) -> list[str]:
    """The flags for these fields of ``KevlarArgs``."""
    flags: list[str] = []
    for name, value in settings.items():
        flag = option(name)
        if value is None or value is False:
            continue
        if value is True:
            flags.append(flag)
        elif not isinstance(value, list | tuple):
            flags.append(f"{flag}={value}")  # which may begin with a dash, as a key does now and then
        elif value:
            flags += [flag, *map(str, value)]
    return flags


def add_settings(group: argparse._ArgumentGroup, names: Collection[str], defaults: bool = True) -> None:
    """Add the flags for these fields of ``KevlarArgs``.
    Without ``defaults`` the result has only flags that were given."""
    for field in msgspec.structs.fields(KevlarArgs):
        if field.name not in names:
            continue
        flag = FLAGS[field.name]
        default = field.default if defaults else argparse.SUPPRESS
        if field.default is False:
            group.add_argument(option(field.name), action="store_true", default=default, help=flag.help)
            continue
        if field.default == ():
            text = flag.help + (f" Default: {flag.otherwise}." if flag.otherwise and defaults else "")
            group.add_argument(
                option(field.name), type=flag.each, nargs="+", default=default, metavar=flag.metavar, help=text
            )
            continue
        kind = type(field.default)
        if field.default is None:
            kind = float if float in get_args(field.type) else str
        literal = next((each for each in (field.type, *get_args(field.type)) if get_origin(each) is Literal), None)
        default_text = flag.otherwise or (f"{field.default:g}" if type(field.default) is float else field.default)
        shown = "" if field.default is None else f" Default: {default_text}."
        group.add_argument(
            option(field.name),
            type=kind,
            choices=get_args(literal) or None,
            default=default,
            metavar=flag.metavar or (None if literal else {int: "N", float: "SECONDS", str: "PATH"}[kind]),
            help=flag.help + (shown if defaults else ""),
        )


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Add all our flags to ``parser``, in a group of their own."""
    group = parser.add_argument_group(GROUP_TITLE, "Worker groups and failover.")
    add_settings(group, KevlarArgs.__struct_fields__)
    group.add_argument(
        "--stock",
        action="store_true",
        help="Run SGLang's own server with the remaining flags and nothing of SGLang-Kevlar.",
    )


#: how many values an option takes that takes several
_SEVERAL = 2


def options(names: Collection[str]) -> dict[str, int]:
    """The option of each of these fields of ``KevlarArgs``, with how many values it takes: 0, 1 or ``_SEVERAL``."""
    fields = [field for field in msgspec.structs.fields(KevlarArgs) if field.name in names]
    return {option(f.name): 0 if f.default is False else _SEVERAL if f.default == () else 1 for f in fields}


def separate(argv: Sequence[str], options: Mapping[str, int]) -> tuple[list[str], list[str]]:
    """Split ``argv`` into our options and theirs. Only complete names of options count.

    argparse's own ``parse_known_args`` would drop a ``--``, and guess which values belong to options that it does not
    know.
    """
    ours: list[str] = []
    theirs: list[str] = []
    index = 0
    while index < len(argv):
        token = argv[index]
        if token == "--":
            theirs += argv[index:]
            break
        values = options.get(token.partition("=")[0])
        if values is None:
            theirs.append(token)
        else:
            ours.append(token)
            if values and "=" not in token and index + 1 < len(argv):
                index += 1
                ours.append(argv[index])
                while values == _SEVERAL and index + 1 < len(argv) and not argv[index + 1].startswith("-"):
                    index += 1
                    ours.append(argv[index])
        index += 1
    return ours, theirs


#: fields of ``KevlarArgs`` for which `runtime.launcher.prepare` chooses a value if the operator gave none
DECIDED_AT_START = ("worker_groups", "hold_timeout")


def left_open(argv: Sequence[str]) -> list[str]:
    """The fields in ``DECIDED_AT_START`` that this command line does not set."""
    given = {token.partition("=")[0] for token in separate(argv, options(DECIDED_AT_START))[0]}
    return [name for name in DECIDED_AT_START if option(name) not in given]


def refuse(problem: str) -> NoReturn:
    """End this process for a wrong command line. The name before the message is right whatever command was typed."""
    print(f"sglang-kevlar: error: {problem}", file=sys.stderr, flush=True)
    raise SystemExit(2)


class FlagParser(argparse.ArgumentParser):
    """A parser for a part of the flags. It says what is wrong with them in one line, without its usage."""

    def __init__(self, prog: str, usage: str = "") -> None:
        super().__init__(prog, usage=f"{prog} {usage}", add_help=False, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        refuse(message)


def split_args(argv: Sequence[str], in_file: Sequence[str] = ()) -> tuple[KevlarArgs, list[str]]:
    """Parse and check our flags. Returns them with the other arguments, which are SGLang's, in their order.

    ``in_file``: further flags, of which only ours count, and less than those in ``argv``.
    Fields that are `left_open` get their default, and are decided later. ``-h`` and ``--help`` print the help of both
    and exit with 0. ``--stock`` turns this process into SGLang's own server. A wrong value exits with 2 and a message
    that names the flag, as with argparse.
    """
    known = options(KevlarArgs.__struct_fields__) | {"--stock": False}
    ours, theirs = separate(argv, known)
    if any(token in ("-h", "--help") for token in theirs):
        print_help()
        raise SystemExit(0)
    parser = FlagParser(PROG)
    add_flags(parser)
    values = vars(parser.parse_args([*separate(in_file, known)[0], *ours]))
    if values.pop("stock"):
        _become_stock(theirs)
    values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
    args = KevlarArgs(**values)
    if "worker_groups" in left_open([*in_file, *argv]):
        args = msgspec.structs.replace(args, worker_groups=max(args.worker_groups, args.standby_groups + 1))
    if problem := _problem(args):
        parser.error(problem)
    return args, theirs


def bad_value(values: Mapping[str, Any]) -> str | None:
    """What is wrong with the first bad one of these values, by field of ``KevlarArgs``; None if all are good."""
    for field, value in values.items():
        if message := FLAGS[field].check(value):
            return f"argument {option(field)}: {message}"
    return None


def _problem(args: KevlarArgs) -> str | None:
    if problem := bad_value(msgspec.structs.asdict(args)):
        return problem
    if args.spare_ranks and args.reform == "off":
        return "argument --spare-ranks: a spare has no place to take where a group restarts as a whole (--reform off)"
    if args.standby_groups >= max(1, args.worker_groups):
        return (
            f"argument --standby-groups: must be less than --worker-groups ({args.worker_groups}), "
            f"got {args.standby_groups}: at least one group has to serve"
        )
    if args.service_discovery and not (args.selector or args.prefill_selector or args.decode_selector):
        return "argument --service-discovery: needs --selector, or it would take all pods for servers"
    if args.service_discovery and not args.only_routes:
        return "argument --service-discovery: needs a router (python -m sglang_kevlar.launch_router)"
    if (args.client_cert_path is None) != (args.client_key_path is None):
        return "argument --client-cert-path: goes with --client-key-path"
    if args.published_weights is not None and (args.only_routes or args.peers is not None):
        return "argument --published-weights: needs worker groups that no other frontend has"
    if args.restart_backoff_max < args.restart_backoff:
        return (
            f"argument --restart-backoff-max: must not be less than --restart-backoff "
            f"({args.restart_backoff:g}), got {args.restart_backoff_max:g}"
        )
    if (args.peers is None) != (args.frontend_name is None):
        return "argument --peers: goes with --frontend-name, which says which of them this one is"
    if args.peers is not None and args.frontend_name is not None:
        service = address_flags.peer_service(args.peers)
        addresses = {args.frontend_name: service} if service else address_flags.peer_addresses(args.peers)
        if args.frontend_name not in addresses:
            return (
                f"argument --frontend-name: must be one of --peers ({', '.join(addresses)}), got {args.frontend_name}"
            )
        if args.listen is None or args.worker_groups > 0:
            return (
                "argument --peers: needs --listen and --worker-groups 0: the frontends share groups that join them all"
            )
        for at in addresses.values():
            if problem := key_problem(args.cluster_key_file, "--peers", at):
                return problem
    if args.listen is not None:
        return key_problem(args.cluster_key_file, "--listen", args.listen)
    return None


def key_problem(key_file: str | None, flag: str, at: str) -> str | None:
    """Why the address ``at`` needs a cluster key, or why the key cannot be used; None if all is well."""
    from sglang_kevlar.config import keys

    try:
        key = keys.load(key_file)
    except keys.ClusterKeyError as problem:
        return f"argument --cluster-key-file: {problem}"
    if key is None and not keys.is_loopback(address_flags.address(at)[0]):
        return (
            f"argument {flag}: {at} is not a loopback address, which needs a cluster key: --cluster-key-file, or the "
            f"environment variable {KEY_ENVIRONMENT}"
        )
    return None


def print_help() -> None:
    """Our flags under their own heading, at once, and then SGLang's complete help, which takes its import."""
    from sglang_kevlar.config import support_matrix

    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # who pipes this into `head` wants no traceback
    # These are two parsers, because otherwise our flags would come after 2,000 lines of SGLang's.
    ours = argparse.ArgumentParser(add_help=False, usage=f"{PROG} --model-path MODEL [flags]")
    add_flags(ours)
    print("\n".join([ours.format_help(), support_matrix.help_text(), "SGLang"]), flush=True)
    from sglang_cpu import torchvision_shim
    from sglang_kevlar.upstream import known_warnings

    known_warnings.silence()
    torchvision_shim.install()
    from sglang.srt.plugins import load_plugins
    from sglang.srt.server_args import ServerArgs

    load_plugins()
    theirs = argparse.ArgumentParser(usage=argparse.SUPPRESS)
    ServerArgs.add_cli_args(theirs)
    print(theirs.format_help(), end="")


def _become_stock(argv: list[str]) -> NoReturn:
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, "-m", "sglang_kevlar.runtime.stock", *argv])
