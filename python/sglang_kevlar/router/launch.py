"""Starts a router as sglang-router's own functions do, and finds its flags on a command line."""

from __future__ import annotations

import argparse
import dataclasses
import re
from collections.abc import Sequence
from typing import Any

from sglang_kevlar.config import flag_errors
from sglang_kevlar.router.arguments import RouterArgs, parsed
from sglang_kevlar.router.flags import FLAGS
from sglang_kevlar.router.translation import Translation, translate
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.launcher.output import copied, log

#: The processes of a router have no use for a GPU.
ALWAYS = ("--worker-groups", "0", "--device", "cpu")
_NAMES = frozenset(flag.name for flag in FLAGS)
_OPTION = re.compile(r"--?[A-Za-z]")


def parse_router_args(args: Sequence[str]) -> Any:
    """The `RouterArgs` of a command line."""
    return RouterArgs(**parsed(args))


def launch_router(args: Any) -> None:
    """Serve until a signal stops the router.

    ``args``: `RouterArgs`, or the result of a parser with its flags. Raises ValueError for settings that cannot work,
    and `runtime.launcher.embedded.ServerFailed`.
    """
    from sglang_kevlar.runtime.launcher import embedded

    if isinstance(args, argparse.Namespace):
        args = RouterArgs.from_cli_args(args)
    usual = RouterArgs()
    values = {field.name: getattr(args, field.name) for field in dataclasses.fields(args)}
    translation = translate({name: value for name, value in values.items() if value != getattr(usual, name)})
    if translation.problem:
        raise ValueError(translation.problem)
    for line in surprises(translation):
        log(line)
    argv = [*ALWAYS, *translation.argv]
    if not (why := why_standalone("auto")):
        embedded.serve(argv, "", None)
        return
    from sglang_kevlar.router.relay.standalone import flags, main

    try:
        settings = flags.parse(argv)
        with copied(settings.kevlar.log_dir):
            main.serve(settings, why)
    except SystemExit as error:
        raise embedded.ServerFailed("a setting is invalid; standard error names it") from error
    except main.StartError as error:
        raise embedded.ServerFailed(str(error)) from error


def why_standalone(mode: str) -> str:
    """Why the router runs without SGLang, as a clause; empty if it runs with it. ``mode``: --router-mode."""
    if mode == "relay":
        return "--router-mode relay was given"
    return "no supported SGLang release is installed here" if mode == "auto" and engine_required.problem() else ""


def surprises(translation: Translation) -> list[str]:
    """A log line for each flag that is not simply obeyed."""
    return [f"{note} ({note.support})" for note in translation.notes if note.support != "obeyed"]


def split(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """Split a command line into sglang-router's flags, including abbreviations, and all others."""
    theirs: list[str] = []
    others: list[str] = []
    side = others
    for place, token in enumerate(argv):
        if token == "--":
            others += argv[place:]
            break
        if _OPTION.match(token) and " " not in token:  # argparse takes a token with a space for a value
            side = theirs if _is_theirs(token.partition("=")[0]) else others
        # Whatever reads the file looks for the flag as a word of its own.
        side += token.split("=", 1) if token.startswith("--config=") else [token]
    return theirs, others


def _is_theirs(name: str) -> bool:
    begun = len(name) > 2 and any(each.startswith(name) for each in _NAMES)
    return name in _NAMES or (begun and not flag_errors.is_full_flag_name(name))
