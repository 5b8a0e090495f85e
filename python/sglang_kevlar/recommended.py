"""``python -m sglang_kevlar.recommended [MODEL]``: which commands that SGLang recommends for current models start here.

``recommended.json`` has them, reduced to what may matter.
SGLang's own checks of the device come later, and are left out.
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
from sglang_kevlar.config.support_served import KINDS, SERVED
from sglang_kevlar.upstream.releases import SUPPORTED

#: Models of which a tiny one with random weights and the same architecture ran here, with the test that lost a worker
#: under it.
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
    #: what it is recommended for
    mode: str
    #: its flags that may matter here, as fields of SGLang's ``ServerArgs``
    server_args: dict[str, Any]


class _File(msgspec.Struct):
    credit: str
    commands: list[Command]


def commands(model: str = "") -> list[Command]:
    """Those for models whose name contains this one, in whatever case. A name on the Hugging Face hub will do."""
    data = resources.files("sglang_kevlar").joinpath("recommended.json").read_bytes()
    wanted = model.rpartition("/")[2].lower()
    return [one for one in msgspec.json.decode(data, type=_File).commands if wanted in one.model.lower()]


def judge(command: Command) -> tuple[Outcome, str]:
    """What becomes of it, and by which tests or why."""
    given: Callable[[str], Any] = command.server_args.get
    if refused := support_matrix.refusals(given, {}, support_matrix.fields_of(SUPPORTED[-1])):
        return "refused", "; ".join(refused)
    rows = [row for row in SERVED if (row.applies or bool)(given(row.field))]
    never = [support_matrix.option(row.field) for row in rows if not row.ran]
    if command.model not in RAN:
        never.insert(0, "its architecture")
    if never:
        return "may start, never ran", ", ".join(never)
    tests = [RAN[command.model], *(row.ran for row in rows)]
    if command.multimodal:
        tests.append(KINDS[0].ran)
    return "ran here with a tiny model", ", ".join(dict.fromkeys(tests))


def counts(model: str = "") -> Counter[Outcome]:
    return Counter(judge(command)[0] for command in commands(model))


def report(model: str = "") -> str:
    """A line for each command, and how many there are of each outcome."""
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
        description="Says which commands that SGLang recommends for current models start here.",
    )
    parser.add_argument("model", nargs="?", default="", metavar="MODEL", help="Name of a model, or a part of it.")
    model = parser.parse_args(argv).model
    if not commands(model):
        known = ", ".join(dict.fromkeys(command.model for command in commands()))
        print(f"{model}: no recommended command is known for it, but for {known}", file=sys.stderr)
        return 1
    print(report(model), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
