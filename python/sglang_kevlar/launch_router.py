"""``python -m sglang_kevlar.launch_router --worker-urls URL ...``: a frontend for unmodified SGLang servers.

It replaces ``python -m sglang_router.launch_router``, and takes the same flags. When a worker crashes, its requests
resume on another worker.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from sglang_kevlar.config import cli, command_help, flag_errors, given_flags, secret_flags
from sglang_kevlar.config.flag_table import FLAGS
from sglang_kevlar.config.installation import EXIT_CONFIG
from sglang_kevlar.config.start_summary import summary
from sglang_kevlar.install_engine import pins
from sglang_kevlar.router import RouterArgs, launch_router, parse_router_args
from sglang_kevlar.router.arguments import parsed
from sglang_kevlar.router.launch import ALWAYS, split, surprises, why_standalone
from sglang_kevlar.router.translation import report, translate
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.launcher import output, signals

__all__ = ["RouterArgs", "launch_router", "parse_router_args", "run"]

_PROG = "python -m sglang_kevlar.launch_router"

HELP = command_help.CommandHelp(
    usage=f"{_PROG} [--worker-urls URL ...] [flags]\n       sglang-kevlar router [--worker-urls URL ...] [flags]",
    description="Route requests to unmodified SGLang servers. When one crashes, its requests resume on another. The "
    "router needs no GPU and loads no weights. Without SGLang in its environment it runs in relay mode, for any model. "
    "With SGLang it runs in token mode, and takes the model's files and settings from the servers.",
    common_flags={
        "--worker-urls URL ...": "The servers, as http(s)://HOST:PORT. Without this flag, the router waits for POST "
        "/workers.",
        "--host ADDRESS": "Address to listen on. Default: 127.0.0.1.",
        "--port PORT": "Default: 30000.",
        "--api-key KEY": "Required from clients, and sent to the servers.",
        "--worker-api-key KEY": "Sent to the servers instead of --api-key.",
        "--model-id NAME": "Route only to servers with this served model name.",
        "--policy POLICY": "cache_aware (default), session_aware, manual, power_of_two, round_robin or random.",
        "--router-mode MODE": "token or relay, instead of the automatic choice.",
        "--hold-tool-calls": "Relay mode: send a tool call only when it is complete, so that it survives every crash.",
        "--hold-structured-output": "Relay mode: send structured output (JSON schema, regex) only when it is complete.",
        "--tokenizer-path FOLDER": "Token mode: the model's files without weights, if the servers' folder is not on "
        "this host.",
        "--chat-template FILE": "Token mode: a copy of the servers' template.",
        "--moved-answers exact": "End a response with an error if no other server can resume it exactly.",
        "--check": "Print how each given flag of sglang-router is handled, and exit.",
        cli.DRY_RUN: "Check the flags, say what would start, and exit.",
    },
    example=["sglang-kevlar router --worker-urls http://a:30000 http://b:30000 --port 8000"],
    other_flags="the other flags, including those of sglang-router",
)

#: Flags that would make this launch a server rather than a router.
_SERVER_FLAGS = ("--worker-groups", "--stock", "--listen", "--peers", "--frontend-name")


def run(argv: Sequence[str]) -> int:
    """Serve with these flags until shutdown. Returns the exit status."""
    signals.exit_on_signal()  # this comes before the other imports, which take a while
    if command_help.is_requested(argv):
        HELP.print(argv, _print_all_flags)
        return 0
    is_dry_run, argv = cli.take_dry_run(argv)
    if list(argv) == ["--check"]:
        print(report())
        return 0
    theirs, others = split([token for token in argv if token != "--check"])
    given = given_flags.given(others)
    for flag in _SERVER_FLAGS:
        if flag in given:
            cli.refuse(f"{flag}: a router does not take this flag; use {cli.PROG} with --worker-urls")
    values = parsed(theirs)
    translation = translate(values)
    if "--check" in argv:
        print(report(translation.notes), flush=True)
    if translation.problem:
        cli.refuse(translation.problem)
    flags = [*ALWAYS, *translation.argv, *others]
    why_relayed = why_standalone(cli.split_args(flags, given_flags.in_file(flags))[0].router_mode)
    if not why_relayed and "--version" not in given:
        engine_required.exit_without_engine()
    if "--check" in argv and not is_dry_run:
        _check(flags, why_relayed)
        return 0
    for line in surprises(translation):
        output.log(line)
    if is_dry_run:
        return _dry_run(flags, why_relayed)
    if why_relayed and "--version" not in given:
        return _run_standalone(flags, why_relayed)
    from sglang_kevlar.features import launcher

    return launcher.run(flags)


def _print_all_flags() -> None:
    parser = cli.FlagParser(_PROG, "[--worker-urls URL ...] [flags]")
    group = parser.add_argument_group(cli.GROUP_TITLE, "Flags for both relay mode and token mode.")
    names = [name for name, flag in FLAGS.items() if flag.relay_mode and cli.option(name) not in _SERVER_FLAGS]
    cli.add_settings(group, names)
    cli.add_dry_run(group)
    print(parser.format_help())
    print(f"sglang-router\n{report()}\n")
    print(f"The flags of `{cli.PROG} --help-all` apply too, unless they concern worker groups.")


def _check(flags: Sequence[str], why_relayed: str) -> None:
    """Exit with a message if a flag is invalid. Print the workers whose release differs from the router's."""
    if why_relayed:
        from sglang_kevlar.router.relay.standalone import flags as standalone_flags

        if (settings := standalone_flags.parse(flags)).ignored:
            print(settings.ignored_note)
        return
    from sglang_kevlar.router.workers import release

    kevlar, upstream_flags = cli.split_args(flags, given_flags.in_file(flags))
    flag_errors.exit_on_mistake(upstream_flags, needs_model=False)
    if (own := pins.installed_version()) is not None:
        for line in release.check(own, kevlar, given_flags.key(upstream_flags, "api_key")):
            print(line)


def _dry_run(flags: Sequence[str], why_relayed: str) -> int:
    """Returns the exit status, or exits with 2 for an invalid flag."""
    from sglang_kevlar.config.checks import LaunchRefusedError
    from sglang_kevlar.features import preflight
    from sglang_kevlar.router.workers import tls
    from sglang_kevlar.router.workers.discovery.kubernetes_api import why_not_in_cluster

    kevlar, upstream_flags = cli.split_args(flags, given_flags.in_file(flags))
    try:
        if why_relayed:
            _check(flags, why_relayed)
            preflight.check_frontend(kevlar, upstream_flags)
            tls.use(kevlar)
            if problem := tls.problem(kevlar):
                raise LaunchRefusedError(problem)
        else:
            from sglang_kevlar.features import dry_run

            dry_run.check_router(flags)
            _check(flags, why_relayed)  # asks the workers, with the certificates that have just been checked
    except LaunchRefusedError as refusal:
        print(f"sglang-kevlar: error: {refusal}", file=sys.stderr)
        return EXIT_CONFIG
    if kevlar.service_discovery and (problem := why_not_in_cluster()):
        print(f"A dry run cannot tell whether this command would start in its pod. Here: {problem}.", file=sys.stderr)
        return 0
    mode = f"relay mode ({why_relayed})" if why_relayed else "token mode"
    print(f"This command starts, in {mode}, {summary(kevlar, [], None)}.", file=sys.stderr)
    print("A dry run cannot tell whether the router will find its workers, and can serve their model.", file=sys.stderr)
    return 0


def _run_standalone(flags: Sequence[str], why_relayed: str) -> int:
    from sglang_kevlar.router.relay.standalone import flags as standalone_flags

    settings = standalone_flags.parse(flags)
    from sglang_kevlar.router.relay.standalone import main  # after the flags, so that a mistake is reported at once

    with output.copied(settings.kevlar.log_dir):
        try:
            main.serve(settings, why_relayed)
        except main.StartError as error:
            print(f"sglang-kevlar: error: {error}", file=sys.stderr)
            return EXIT_CONFIG
    return 0


if __name__ == "__main__":
    sys.exit(run(secret_flags.restored(sys.argv[1:])))
