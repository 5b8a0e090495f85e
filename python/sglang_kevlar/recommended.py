"""``python -m sglang_kevlar.recommended [MODEL]``: which of SGLang's recommended launch commands are supported.

``recommended.json`` holds the commands for current models, reduced to the flags that may affect support. SGLang's own
hardware checks run later and are not considered. What a command gets on GPUs is derived from SGLang's source and from
the models' sizes; none of the commands has run on a GPU.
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
from sglang_kevlar.config.support_table import KINDS, SERVED, TESTED_SPECULATION
from sglang_kevlar.upstream.releases import SUPPORTED

#: Models whose architecture was tested with a tiny, randomly initialized model, and the failover test that did so.
RAN: dict[str, str] = {
    "Granite-4.2-30b": "test/e2e/test_architectures.py",
    "Qwen3.8-27B": "test/e2e/test_qwen3_5.py",
}

#: The report describes one host with this many GPUs.
HOST_GPUS = 8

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
    #: GPUs of one replica: the fewest that SGLang recommends for an H200, B200 or B300.
    gpus: int = 1
    #: What the model's cache holds besides full-attention KV. Sparse attention includes compressed KV.
    cache_features: tuple[Literal["sparse attention", "recurrent states", "sliding windows"], ...] = ()
    #: Whether the weights fit a smaller layout after the loss of a GPU, by their published or estimated size.
    shrinks: Literal["yes", "on larger GPUs", "no"] = "no"
    #: The error with which the newest supported SGLang release refuses the command. Empty if none is known.
    sglang_refusal: str = ""

    @property
    def has_one_replica(self) -> bool:
        return 2 * self.gpus > HOST_GPUS

    def replication_obstacles(self) -> list[str]:
        """What turns KV cache replication off, however many replicas there are."""
        obstacles: list[str] = [*self.cache_features]
        if (algorithm := self.server_args.get("speculative_algorithm")) not in (None, *TESTED_SPECULATION):
            obstacles.append(algorithm)
        return obstacles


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
    if command.sglang_refusal:
        return "refused", f"by SGLang {SUPPORTED[-1]} itself ({command.sglang_refusal})"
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


class GpuCounts(msgspec.Struct, frozen=True):
    """What the commands that are not refused get on one host with `HOST_GPUS` GPUs, as numbers of commands."""

    replicated: int
    #: Includes ``replicated``.
    replicated_with_second_host: int
    one_replica: int
    #: Those of ``one_replica`` that cannot restart on fewer GPUs of any size.
    outage: int


def gpu_counts(model: str = "") -> GpuCounts:
    accepted = [command for command in commands(model) if judge(command)[0] != "refused"]
    replicable = [command for command in accepted if not command.replication_obstacles()]
    single = [command for command in accepted if command.has_one_replica]
    return GpuCounts(
        replicated=sum(not command.has_one_replica for command in replicable),
        replicated_with_second_host=len(replicable),
        one_replica=len(single),
        outage=sum(command.shrinks == "no" for command in single),
    )


def _gpu_outlook(command: Command) -> str:
    """What the command gets on one host with `HOST_GPUS` GPUs."""
    if obstacles := command.replication_obstacles():
        replication = f"no KV cache replication ({', '.join(obstacles)})"
    else:
        replication = "KV cache replication" + (" with a second host" if command.has_one_replica else "")
    if not command.has_one_replica:
        return f"two replicas; {replication}"
    after_loss = {
        "yes": "restarts in a smaller layout after a lost GPU",
        "on larger GPUs": "a lost GPU is an outage, except on larger GPUs",
        "no": "a lost GPU is an outage",
    }[command.shrinks]
    return f"one replica; {replication}; {after_loss}"


def report(model: str = "") -> str:
    """One line per command, then the total for each outcome."""
    lines = []
    for command in commands(model):
        outcome, why = judge(command)
        outlook = "" if outcome == "refused" else f". Expected on {HOST_GPUS} GPUs: {_gpu_outlook(command)}"
        lines.append(f"{command.model} ({command.mode}): {outcome}: {why}{outlook}")
    found, on_gpus = counts(model), gpu_counts(model)
    lines.append(
        f"{len(lines)} commands: {', '.join(f'{found[outcome]} {outcome}' for outcome in OUTCOMES)}. "
        f"Expected on {HOST_GPUS} GPUs: {on_gpus.replicated} with KV cache replication "
        f"({on_gpus.replicated_with_second_host} with a second host), {on_gpus.one_replica} with one replica, "
        f"{on_gpus.outage} for which a lost GPU is an outage"
    )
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
