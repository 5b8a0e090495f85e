"""``python -m sglang_kevlar.launch_router --worker-urls URL ...``: a frontend for unmodified SGLang servers.

It replaces ``python -m sglang_router.launch_router``, and takes the same flags. When a worker crashes, its requests
resume on another worker.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from sglang_kevlar.config import cli, flag_errors, given_flags
from sglang_kevlar.config.installation import EXIT_CONFIG
from sglang_kevlar.install_engine import pins
from sglang_kevlar.router import RouterArgs, launch_router, parse_router_args
from sglang_kevlar.router.arguments import parsed
from sglang_kevlar.router.launch import ALWAYS, split, surprises, why_standalone
from sglang_kevlar.router.translation import report, translate
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.launcher import output, signals

__all__ = ["RouterArgs", "launch_router", "parse_router_args", "run"]

_HELP = """usage: python -m sglang_kevlar.launch_router [--worker-urls URL [URL ...]] [flags]

Routes requests to unmodified SGLang servers. When one crashes, its requests resume on another. The router needs
no GPU and loads no weights. Without SGLang in its environment it runs in relay mode, for any model. With SGLang it
runs in token mode, and takes the model's files and settings from the servers.

  --worker-urls URL ...    the servers: http://HOST:PORT or https://HOST:PORT. Others can join by POST /workers, and
                           without this flag the router waits for the first one
  --host ADDRESS           the address to listen on; 0.0.0.0 is all addresses. Default: 127.0.0.1.
  --port PORT              Default: 30000.
  --api-key KEY            required from clients, and sent to the servers
  --worker-api-key KEY     sent to the servers instead
  --model-id NAME          route only to servers with this served model name
  --policy POLICY          cache_aware (default), session_aware, manual, power_of_two, round_robin or random
  --router-mode MODE       token or relay, instead of the automatic choice
  --hold-tool-calls        relay mode: send a tool call only when it is complete, so that it survives every crash
  --hold-structured-output relay mode: the same for content under a JSON schema, regex or EBNF
  --tokenizer-path FOLDER  token mode: a copy of the model without weights, where the servers' folder is not on this
                           host; or its name on the Hugging Face hub
  --chat-template FILE     token mode: a copy of the servers' template
  --moved-answers exact    end a response with an error if no other server can resume it exactly
  --check                  print how each given flag of sglang-router is handled, and exit; alone: all its flags

Flags of sglang-router apply, and those of `python -m sglang_kevlar.launch_server` that do not concern worker groups.
"""

#: Flags that would make this launch a server rather than a router.
_SERVER_FLAGS = ("--worker-groups", "--stock", "--listen", "--peers", "--frontend-name")


def run(argv: Sequence[str]) -> int:
    """Serve with these flags until shutdown. Returns the exit status."""
    signals.exit_on_signal()  # this comes before the other imports, which take a while
    if {"-h", "--help"} & {*argv}:
        print(_HELP, end="")
        return 0
    if list(argv) == ["--check"]:
        print(report())
        return 0
    theirs, others = split([token for token in argv if token != "--check"])
    given = given_flags.given(others)
    for flag in _SERVER_FLAGS:
        if flag in given:
            cli.refuse(f"{flag}: a router has none; python -m sglang_kevlar.launch_server takes --worker-urls, too")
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
    if "--check" in argv:
        _check(flags, why_relayed)
        return 0
    for line in surprises(translation):
        output.log(line)
    if why_relayed and "--version" not in given:
        return _run_standalone(flags, why_relayed)
    from sglang_kevlar.features import launcher

    return launcher.run(flags)


def _check(flags: Sequence[str], why_relayed: str) -> None:
    """Exit with a message if a flag is invalid. Print the workers whose release differs from the router's."""
    if why_relayed:
        from sglang_kevlar.router.relay.standalone import flags as standalone_flags

        if (settings := standalone_flags.parse(flags)).ignored:
            print(settings.ignored_note)
        return
    from sglang_kevlar.router.workers import release

    kevlar, upstream_flags = cli.split_args(flags)
    flag_errors.exit_on_mistake(upstream_flags, needs_model=False)
    if (own := pins.installed_version()) is not None:
        for line in release.check(own, kevlar, given_flags.value(upstream_flags, "--api-key")):
            print(line)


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
    sys.exit(run(sys.argv[1:]))
