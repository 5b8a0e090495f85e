"""``python -m sglang_kevlar.recommended [MODEL]``: which of SGLang's recommended launch commands are supported.

``recommended.json`` holds the commands for current models, reduced to the flags that may affect support. SGLang's own
hardware checks run later and are not considered.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from importlib import resources
from typing import Any, Literal

import msgspec

from sglang_kevlar.config import support_matrix
from sglang_kevlar.config.support_table import KINDS, SERVED
from sglang_kevlar.upstream.releases import SUPPORTED

#: Models whose architecture was tested with a tiny, randomly initialized model, and the failover test that did so.
RAN: dict[str, str] = {
    "Granite-4.2-30b": "test/e2e/test_architectures.py",
    "Qwen3.8-27B": "test/e2e/test_qwen3_5.py",
}

Outcome = Literal["ran here with a tiny model", "may start, never ran", "refused"]
OUTCOMES: tuple[Outcome, ...] = ("ran here with a tiny model", "may start, never ran", "refused")


class Command(msgspec.Struct, frozen=True):
    """A recommended command."""

    model: str
    multimodal: bool
    #: The use case for which the command is recommended.
    mode: str
    #: The flags that may affect support, as fields of SGLang's ``ServerArgs``.
    server_args: dict[str, Any]


class _File(msgspec.Struct):
    credit: str
    commands: list[Command]


def commands(model: str = "") -> list[Command]:
    """The commands for models whose name contains ``model``, ignoring case. A Hugging Face model ID also works."""
    data = resources.files("sglang_kevlar").joinpath("recommended.json").read_bytes()
    wanted = model.rpartition("/")[2].lower()
    return [one for one in msgspec.json.decode(data, type=_File).commands if wanted in one.model.lower()]


def judge(command: Command) -> tuple[Outcome, str]:
    """The command's outcome, with the tests that cover it, the untested features, or the reasons for refusal."""
    given: Callable[[str], Any] = command.server_args.get
    if refused := support_matrix.refusals(given, {}, support_matrix.fields_of(SUPPORTED[-1])):
        return "refused", "; ".join(refused)
    rows = [row for row in SERVED if (row.applies or bool)(given(row.field))]
    untested = [support_matrix.option(row.field) for row in rows if not row.ran]
    if command.model not in RAN:
        untested.insert(0, "its architecture")
    if untested:
        return "may start, never ran", ", ".join(untested)
    tests = [RAN[command.model], *(row.ran for row in rows)]
    if command.multimodal:
        tests.append(KINDS[0].ran)
    return "ran here with a tiny model", ", ".join(dict.fromkeys(tests))


def counts(model: str = "") -> Counter[Outcome]:
    return Counter(judge(command)[0] for command in commands(model))


def report(model: str = "") -> str:
    """One line per command, then the total for each outcome."""
    lines = []
    for command in commands(model):
        outcome, why = judge(command)
        lines.append(f"{command.model} ({command.mode}): {outcome}: {why}")
    found = counts(model)
    lines.append(f"{len(lines)} commands: " + ", ".join(f"{found[outcome]} {outcome}" for outcome in OUTCOMES))
    return "\n".join(lines) + "\n"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m sglang_kevlar.recommended",
        description="Report which of SGLang's recommended launch commands for current models SGLang-Kevlar supports.",
    )
    parser.add_argument("model", nargs="?", default="", metavar="MODEL", help="Full or partial model name.")
    model = parser.parse_args(argv).model
    if not commands(model):
        known = ", ".join(dict.fromkeys(command.model for command in commands()))
        print(f"{model}: no recommended command found; known models: {known}", file=sys.stderr)
        return 1
    print(report(model), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
