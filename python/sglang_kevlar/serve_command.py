"""``sglang-kevlar serve MODEL [flags]``, which takes the same arguments as ``sglang serve``."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence

from sglang_kevlar.config import cli, command_help, flag_errors
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.launcher import signals


def launch_flags(argv: Sequence[str]) -> list[str]:
    """Translate the arguments into flags of ``launch_server``. ``--demo`` stays as it is."""
    flags: list[str] = []
    rest = iter(argv)
    for token in rest:
        name, equals, value = token.partition("=")
        if name != "--model-type":
            flags.append(token)
            continue
        kind = value if equals else next(rest, "")
        if kind not in ("auto", "llm", "kevlar"):
            cli.refuse(f"--model-type {kind}: only auto, llm and kevlar are served here; sglang serve has the others")
    if flags and not flags[0].startswith("-"):
        flags.insert(0, "--model-path")
    return flags


def flags_or_cookbook(argv: Sequence[str]) -> list[str]:
    flags = launch_flags(argv)
    is_bare_model = len(flags) == 2 and flags[0] == "--model-path" and "--model-path" not in argv
    return _with_cookbook(flags) if is_bare_model else flags


def _with_cookbook(flags: list[str]) -> list[str]:
    """A model without flags gets the flags of SGLang's cookbook for the GPUs at hand, as with ``sglang serve``."""
    if engine_required.problem():
        return flags
    from sglang_kevlar.upstream.adapter import cookbook

    if (command := cookbook.command_for(flags[1])) is None:
        return flags
    arguments, variables = command
    for name, value in variables.items():
        os.environ.setdefault(name, value)
    shown = shlex.join([*(f"{name}={os.environ[name]}" for name in variables), *arguments])
    print(
        f"sglang-kevlar: using the flags of SGLang's cookbook for this model and these GPUs: {shown}\n"
        "sglang-kevlar: these flags describe one worker group. With any flag of your own, the cookbook is not used.",
        file=sys.stderr,
    )
    return launch_flags(arguments)


def run(argv: Sequence[str]) -> int:
    """Serve until shutdown. Returns the exit status."""
    signals.exit_on_signal()  # this comes before the other imports, which take a while
    from sglang_kevlar import demo, launch_server

    is_dry_run, given = cli.take_dry_run(argv)
    flags = flags_or_cookbook(given)
    if is_dry_run:
        print(shlex.join(["sglang-kevlar", "serve", *flags]), flush=True)
        if "--demo" in flags:  # a dry run downloads no weights
            flags = [*demo.BUILT_IN, *(flag for flag in flags if flag != "--demo")]
        return launch_server.run([*flags, cli.DRY_RUN])
    if "--demo" in flags:
        flags.remove("--demo")
        if "--version" not in flags and not command_help.is_requested(flags):
            engine_required.exit_without_engine()
            if "--stock" not in flags:  # report a wrong flag before a model is downloaded
                flag_errors.exit_on_mistake(cli.split_args(flags)[1], needs_model=False)
            # The user's own flags come last, so they take precedence.
            flags = [*demo.flags(), *flags]
    return launch_server.run(flags)
