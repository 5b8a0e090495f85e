"""Parses the flags of SGLang-Kevlar and validates their combination. `config.flag_table` declares them.

SGLang is imported only for --help-all, so that the launcher stays small. SGLang parses its own flags later, in
`runtime.launcher.prepare`.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal, NoReturn, get_args, get_origin

import msgspec

from sglang_kevlar.config import address_flags, api_keys, command_help, deleted_settings, drop_in, secret_flags
from sglang_kevlar.config.flag_table import FLAGS, KEY_ENVIRONMENT, VARIABLES, fleet_from_environment, from_environment
from sglang_kevlar.config.plan import KevlarArgs

GROUP_TITLE = "SGLang-Kevlar"
PROG = "python -m sglang_kevlar.launch_server"
#: Each command that starts a server takes this flag out before it parses the others.
DRY_RUN = "--dry-run"
DRY_RUN_HELP = "Check the flags, say what would start, and exit. Fails if the launch would certainly be refused."

HELP = command_help.CommandHelp(
    usage=f"{PROG} --model-path MODEL [flags]\n       sglang-kevlar serve {{MODEL | --demo}} [flags]",
    description="Serve a model on several replicas (worker groups). When a replica crashes or hangs, its in-flight "
    "requests resume on another. SGLang's flags apply.",
    common_flags={
        "--model-path MODEL": "A local directory or a Hugging Face model ID.",
        "--worker-groups N": "Number of replicas on this host. Default: as many as fit, at most 2.",
        "--tp-size N": "GPUs per replica (tensor parallelism). Default: 1.",
        "--host ADDRESS": "Address to listen on. Default: 127.0.0.1.",
        "--port PORT": "Default: 30000.",
        "--api-key KEY": "Key that clients must send.",
        "--admin-api-key KEY": "Key for weight updates and the other admin routes.",
        "--served-model-name NAME": "The model's name in the API.",
        "--context-length N": "Maximum tokens per request. Default: the model's.",
        "--mem-fraction-static F": "Fraction of GPU memory for weights and KV cache.",
        "--reasoning-parser NAME": "Parser for the model's reasoning.",
        "--tool-call-parser NAME": "Parser for the model's tool calls.",
        "--enable-metrics": "Serve Prometheus metrics at /metrics.",
        "--siblings HOST:PORT,...": "Identical servers that cover for each other.",
        "--listen HOST:PORT": "Address at which replicas on other hosts join.",
        "--config FILE": "Read flags from a YAML file.",
        "--stock": "Run SGLang's own server, without failover.",
        DRY_RUN: "Check the flags, say what would start, and exit.",
    },
    example=[
        f"{PROG} --model-path Qwen/Qwen3-8B \\",
        "    --worker-groups 2 --reasoning-parser qwen3 --tool-call-parser qwen",
    ],
    other_flags="all flags of SGLang-Kevlar and of SGLang",
)


def option(field: str) -> str:
    return "--" + field.replace("_", "-")


def engine_flags(arguments: Mapping[str, Any]) -> list[str]:
    """Convert an engine's keyword arguments, SGLang's and ours, to the flags that its processes are started with.

    SGLang's arguments may instead be passed as one object, ``server_args``.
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
            flags.append(f"{flag}={value}")  # one word, because a value such as a key may start with a dash
        elif value:
            flags += [flag, *map(str, value)]
    return flags


def add_settings(group: argparse._ArgumentGroup, names: Collection[str], defaults: bool = True) -> None:
    """Add the flags for these fields of ``KevlarArgs``.

    With ``defaults=False``, the parsed namespace contains only the flags that were given.
    """
    for field in msgspec.structs.fields(KevlarArgs):
        if field.name not in names:
            continue
        flag = FLAGS[field.name]
        default = field.default if defaults else argparse.SUPPRESS
        if field.default is False:
            group.add_argument(option(field.name), action="store_true", default=default, help=flag.help)
            continue
        if field.default == ():
            text = flag.help + (f" Default: {flag.default_text}." if flag.default_text and defaults else "")
            group.add_argument(
                option(field.name), type=flag.parse_item, nargs="+", default=default, metavar=flag.metavar, help=text
            )
            continue
        annotation, _ = get_args(field.type)
        kind = type(field.default)
        if field.default is None:
            kind = next((each for each in (float, int) if each in get_args(annotation)), str)
        literal = next((each for each in (annotation, *get_args(annotation)) if get_origin(each) is Literal), None)
        default_text = flag.default_text or (f"{field.default:g}" if type(field.default) is float else field.default)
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
        help="Run SGLang's own server with the remaining flags, without SGLang-Kevlar.",
    )
    add_dry_run(group)


def add_dry_run(group: argparse._ArgumentGroup) -> None:
    """For the help alone."""
    group.add_argument(DRY_RUN, action="store_true", default=argparse.SUPPRESS, help=DRY_RUN_HELP)


def take_dry_run(argv: Sequence[str]) -> tuple[bool, list[str]]:
    """Whether ``argv`` asks for a dry run, and its other words. The help and the version take precedence."""
    others = [word for word in argv if word != DRY_RUN]
    only_prints = "--version" in argv or command_help.is_requested(argv)
    return DRY_RUN in argv and not only_prints, others


#: In the result of `options`: the option takes one or more values.
_SEVERAL = 2


def options(names: Collection[str]) -> dict[str, int]:
    """The option for each of these fields of ``KevlarArgs``, and how many values it takes: 0, 1 or ``_SEVERAL``."""
    fields = [field for field in msgspec.structs.fields(KevlarArgs) if field.name in names]
    return {option(f.name): 0 if f.default is False else _SEVERAL if f.default == () else 1 for f in fields}


def own_options() -> dict[str, int]:
    """The `options` that SGLang must not get: all of ours, including deleted ones."""
    return options(KevlarArgs.__struct_fields__) | deleted_settings.OPTIONS


def separate(argv: Sequence[str], options: Mapping[str, int]) -> tuple[list[str], list[str]]:
    """Split ``argv`` into ``options`` and everything else. Abbreviated options do not match.

    argparse's ``parse_known_args`` would drop a ``--``, and would guess which values belong to unknown options.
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


#: Fields of ``KevlarArgs`` for which `runtime.launcher.prepare` chooses a value if the operator gave none.
DECIDED_AT_START = ("worker_groups", "hold_timeout")


def left_open(argv: Sequence[str]) -> list[str]:
    """The fields in ``DECIDED_AT_START`` that this command line does not set."""
    given = {token.partition("=")[0] for token in separate(argv, options(DECIDED_AT_START))[0]}
    return [name for name in DECIDED_AT_START if option(name) not in given]


def refuse(problem: str) -> NoReturn:
    """Exit with status 2 for an invalid command line. The message prefix is the same for every command."""
    drop_in.report_refusal(problem)
    raise SystemExit(2)


class FlagParser(argparse.ArgumentParser):
    """A parser for a subset of the flags. It reports an error in one line, without the usage text."""

    def __init__(self, prog: str, usage: str = "") -> None:
        super().__init__(prog, usage=f"{prog} {usage}", add_help=False, allow_abbrev=False)

    def error(self, message: str) -> NoReturn:
        refuse(message)


def parse_settings(parser: FlagParser, ours: Sequence[str]) -> dict[str, Any]:
    """The value of each of the parser's flags. Deleted settings among ``ours`` are dropped with a warning."""
    deleted, current = separate(ours, deleted_settings.OPTIONS)
    deleted_settings.warn_of_flags(deleted)
    values = vars(parser.parse_args(deleted_settings.without_deleted_values(current)))
    if "disable_features" in values:
        values["disable_features"] = deleted_settings.without_deleted_features(values["disable_features"])
    return values


def split_args(argv: Sequence[str], in_file: Sequence[str] = ()) -> tuple[KevlarArgs, list[str]]:
    """Parse and validate our flags. Returns them, and the remaining arguments (SGLang's) in their original order.

    ``in_file``: flags from the --config file. Only ours are read from it, and ``argv`` overrides them.

    Fields that are `left_open` get their default for now, and are decided later. ``--help`` and ``--help-all`` print
    the help, and exit with 0. ``--stock`` replaces this process with SGLang's own server. An invalid value exits with 2
    and a message that names the flag, as argparse does.
    """
    known = own_options() | {"--stock": False}
    ours, theirs = separate(argv, known)
    if command_help.is_requested(theirs):
        HELP.print(theirs, _print_all_flags)
        raise SystemExit(0)
    parser = FlagParser(PROG)
    add_flags(parser)
    ours = [*separate(in_file, known)[0], *ours]
    values = parse_settings(parser, ours)
    if values.pop("stock"):
        _warn_of_dropped_flags(ours)
        exec_stock_server(theirs)
    values |= {name: tuple(value) for name, value in values.items() if isinstance(value, list)}
    try:
        values |= {field: from_environment(field) for field in VARIABLES if values.get(field) is None}
    except ValueError as error:
        parser.error(str(error))
    args = api_keys.with_worker_keys(KevlarArgs(**values))
    if "worker_groups" in left_open([*in_file, *argv]):
        args = msgspec.structs.replace(args, worker_groups=max(args.worker_groups, args.standby_groups + 1))
    if problem := _problem(args):
        parser.error(problem)
    return args, theirs


def bad_value(values: Mapping[str, Any]) -> str | None:
    """The error message for the first invalid value, or None. The keys are fields of ``KevlarArgs``."""
    for field, value in values.items():
        if value is not None and (message := FLAGS[field].check(value)):
            return f"argument {option(field)}: {message}"
    return None


def _problem(args: KevlarArgs) -> str | None:
    if problem := bad_value(msgspec.structs.asdict(args)):
        return problem
    if args.spare_ranks and args.reform == "off":
        return "argument --spare-ranks: cannot be used with --reform off, which restarts the whole group"
    if args.standby_groups >= max(1, args.worker_groups):
        return (
            f"argument --standby-groups: must be less than --worker-groups ({args.worker_groups}), "
            f"got {args.standby_groups}: at least one group has to serve"
        )
    if args.service_discovery and not (args.selector or args.prefill_selector or args.decode_selector):
        return "argument --service-discovery: needs --selector, or every pod would be treated as a worker"
    if args.service_discovery and not args.only_routes:
        return "argument --service-discovery: needs a router (python -m sglang_kevlar.launch_router)"
    if (args.client_cert_path is None) != (args.client_key_path is None):
        return "argument --client-cert-path: must be used together with --client-key-path"
    if args.published_weights is not None and (args.only_routes or args.peers is not None):
        return "argument --published-weights: cannot be used on a router or with --peers"
    if args.restart_backoff_max < args.restart_backoff:
        return (
            f"argument --restart-backoff-max: must not be less than --restart-backoff "
            f"({args.restart_backoff:g}), got {args.restart_backoff_max:g}"
        )
    if problem := _fleet_problem(args) or _peers_problem(args):
        return problem
    if args.listen is not None:
        return key_problem(args.cluster_key_file, "--listen", args.listen)
    return None


def _fleet_problem(args: KevlarArgs) -> str | None:
    try:
        if args.fleet is None:
            fleet_from_environment()
    except ValueError as error:
        return str(error)
    return None


def _peers_problem(args: KevlarArgs) -> str | None:
    if args.peers is None and args.frontend_name is None:
        return None
    if args.peers is None or args.frontend_name is None:
        return "argument --peers: must be used together with --frontend-name, which identifies this frontend"
    service = address_flags.peer_service(args.peers)
    addresses = {args.frontend_name: service} if service else address_flags.peer_addresses(args.peers)
    if args.frontend_name not in addresses:
        return f"argument --frontend-name: must be one of --peers ({', '.join(addresses)}), got {args.frontend_name}"
    if args.listen is None or args.worker_groups > 0:
        return "argument --peers: needs --listen and --worker-groups 0: peers share only remote worker groups"
    for at in addresses.values():
        if problem := key_problem(args.cluster_key_file, "--peers", at):
            return problem
    return None


def key_problem(key_file: str | None, flag: str, at: str) -> str | None:
    """An error message if the cluster key is unusable, or if address ``at`` needs a key and none is set."""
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


def _print_all_flags() -> None:
    """Print our flags immediately, then SGLang's complete help, which has to wait for SGLang's import."""
    from sglang_kevlar.config import support_matrix

    # Two parsers, because otherwise our flags would come after 2,000 lines of SGLang's.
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


def _warn_of_dropped_flags(ours: Sequence[str]) -> None:
    """Names them without their values, which may be keys."""
    known = options(KevlarArgs.__struct_fields__)
    names = dict.fromkeys(word.partition("=")[0] for word in ours)
    if dropped := [name for name in names if name in known]:
        print(f"sglang-kevlar: warning: --stock drops what SGLang does not have: {', '.join(dropped)}", file=sys.stderr)


def exec_stock_server(argv: Sequence[str]) -> NoReturn:
    """Become `runtime.stock`. ``argv``: its arguments, with SGLang's flags under their canonical names."""
    public, secrets = secret_flags.hidden(argv)
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(sys.executable, [sys.executable, "-m", "sglang_kevlar.runtime.stock", *public], os.environ | secrets)
