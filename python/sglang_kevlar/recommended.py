"""``python -m sglang_kevlar.recommended [MODEL]``: which of SGLang's recommended launch commands are supported.

``recommended.json`` holds the commands for current models, and what ``--dry-run`` finds for each on mocked GPUs,
so that this report needs neither SGLang nor the models. ``test/kevlar_testing/recommended_commands.py`` writes that
part, from stand-ins for the models' configurations and estimates of their sizes. No command has run on a GPU.
"""

from __future__ import annotations

import argparse
import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Sequence
from importlib import resources
from typing import Any, Literal

import msgspec

from sglang_kevlar.config import group_count, support_matrix
from sglang_kevlar.config.support_table import KINDS, SERVED
from sglang_kevlar.kv.replication import support
from sglang_kevlar.upstream.releases import DEFAULT

#: Models whose architecture was tested through a kill with a tiny, randomly initialized model, and the draft algorithms
#: that it had. The test runs on a CPU, with stand-ins for the CUDA kernels.
TESTED_DRAFTS: dict[str, tuple[str, ...]] = {
    "DaisyRose-27B": ("DSPARK",),
    "DeepSeek-V4-Pro-0813": ("DSPARK",),
    "DeepSeek-V4.1-Flash-1017": ("DSPARK",),
    "ERNIE-5.5-Flash-Preview": ("DSPARK",),
    "Flint-40B": (),
    "GLM-5.3": ("EAGLE",),
    "GLM-5.3-Flash": ("EAGLE",),
    "GigaChat4": ("DFLASH", "EAGLE"),
    "Granite-4.2-30b": (),
    "Hy4": ("DFLY",),
    "K2-Horizon-375B": (),
    "Kimi-K3": ("DSPARK",),
    "Kimi-K3.1-Pro": ("DFLASH",),
    "Ling-3.1-flash": ("NEXTN",),
    "Ling-3.2-air": (),
    "MiniMax-M3.1-Flash": ("DSPARK",),
    "Muse-Spark-Open": ("DFLASH",),
    "Nemotron-3.5-Super-VL": ("EAGLE",),
    "Qwen3.8-27B": ("DSPARK",),
    "Qwen3.8-Flash-Next": ("NEXTN",),
}
#: The failover test of each of these models.
RAN: dict[str, str] = dict.fromkeys(TESTED_DRAFTS, "test/e2e/test_recommended_architectures.py")

#: The report describes one host with this many GPUs.
HOST_GPUS = 8

_WIDTH = 100
_HEADING = f"Expected on one host with {HOST_GPUS} GPUs. No command has run on a GPU."
_LEGEND = """\
tested      A tiny model of the architecture survived a kill on a CPU, with stand-ins for CUDA kernels.
untested    The command may start, but a part of it never ran.
self-check  Replication is on only if its check at startup passes.
outage      The weights are estimated not to fit on fewer GPUs.
*           On larger GPUs, the replica restarts in a smaller layout."""

Outcome = Literal["ran here with a tiny model", "may start, never ran", "refused"]
OUTCOMES: tuple[Outcome, ...] = ("ran here with a tiny model", "may start, never ran", "refused")


class Command(msgspec.Struct, frozen=True, omit_defaults=True):
    """A recommended command, and what the preparation of a launch has made of it on `HOST_GPUS` mocked GPUs."""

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
    #: Whether a replica can restart in a smaller layout after the loss of a GPU, by the estimated size of its weights.
    shrinks: Literal["yes", "on larger GPUs", "no"] = "no"
    #: The error with which the default SGLang release refuses the command. Empty if none is known.
    sglang_refusal: str = ""
    #: The GPU for which SGLang recommends these flags.
    hardware: str = "H200"
    #: The model's name in SGLang's registry, which has all of the command's flags. Empty if only the cookbook has them.
    recipe: str = ""
    #: The layout after the loss of a GPU, on the larger GPUs if ``shrinks`` says so.
    smaller_layout: str = ""
    #: Why the launch recomputes all resumed requests, whatever the pool. Empty if it does not.
    why_no_kv_reuse: str = ""
    #: The pools, flags and architecture by which a rank decides on KV cache replication. None if they are unknown.
    setup: support.Setup | None = None

    @property
    def has_one_replica(self) -> bool:
        return group_count.groups_that_fit(group_count.GroupNeeds(ranks=self.gpus), HOST_GPUS) == 1

    @property
    def has_tested_architecture(self) -> bool:
        """With the command's draft algorithm, if it has one."""
        algorithm = self.server_args.get("speculative_algorithm")
        return self.model in RAN and (algorithm is None or algorithm in TESTED_DRAFTS.get(self.model, ()))

    def replication(self) -> support.Decision:
        """What the ranks decide at startup. A lone replica replicates to its own host's memory."""
        if self.why_no_kv_reuse or self.setup is None:
            return support.Decision(self.why_no_kv_reuse or "its KV pool is unknown", ran_end_to_end=False)
        return support.decide(self.setup)

    def replication_obstacles(self) -> list[str]:
        """What turns KV cache replication off, however many replicas there are."""
        return [refusal] if (refusal := self.replication().refusal) else []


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
        return "refused", f"by SGLang {DEFAULT} itself ({command.sglang_refusal})"
    given: Callable[[str], Any] = command.server_args.get
    if refused := support_matrix.refusals(given, {}, support_matrix.fields_of(DEFAULT)):
        return "refused", "; ".join(refused)
    rows = [row for row in SERVED if (row.applies or bool)(given(row.field))]
    if command.has_tested_architecture:  # that test covers the draft algorithm
        rows = [row for row in rows if row.field != "speculative_algorithm"]
    untested = [support_matrix.option(row.field) for row in rows if not row.ran]
    if not command.has_tested_architecture:
        untested.insert(0, "its architecture with this draft algorithm" if command.model in RAN else "its architecture")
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
    one_replica: int
    #: Those of ``one_replica`` that cannot restart on fewer GPUs of any size.
    outage: int
    #: Those of ``replicated`` whose kind of KV pool ran end to end without stand-ins. Others rest on the self-check.
    end_to_end: int


def gpu_counts(model: str = "") -> GpuCounts:
    accepted = [command for command in commands(model) if judge(command)[0] != "refused"]
    replicable = [command for command in accepted if not command.replication_obstacles()]
    single = [command for command in accepted if command.has_one_replica]
    return GpuCounts(
        replicated=len(replicable),
        one_replica=len(single),
        outage=sum(command.shrinks == "no" for command in single),
        end_to_end=sum(command.replication().ran_end_to_end for command in replicable),
    )


def _replication(command: Command) -> str:
    decision = command.replication()
    if decision.refusal:
        return f"no KV cache replication ({decision.refusal})"
    where = " to its own host's memory" if command.has_one_replica else ""
    return f"KV cache replication{where}{'' if decision.ran_end_to_end else ', if its self-check passes'}"


def _after_loss(command: Command) -> str:
    if command.shrinks == "yes":
        return f"restarts in a smaller layout after a lost GPU, by estimate {command.smaller_layout}"
    loss = "a lost GPU is an outage" if command.has_one_replica else "a lost GPU leaves one replica"
    return loss if command.shrinks == "no" else f"{loss}, except on larger GPUs"


def _details(command: Command) -> str:
    outcome, why = judge(command)
    facts = [f"{outcome}: not tested with {why}" if outcome == "may start, never ran" else f"{outcome}: {why}"]
    if outcome != "refused":
        replicas = "one replica" if command.has_one_replica else "two replicas"
        facts += [f"{replicas} of {command.gpus} x {command.hardware}", _replication(command), _after_loss(command)]
    wrapper = textwrap.TextWrapper(_WIDTH, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False)
    return "\n".join([f"{command.model} ({command.mode})", *map(wrapper.fill, facts)])


def _row(command: Command) -> tuple[str, ...]:
    outcome, _why = judge(command)
    if outcome == "refused":
        return command.model, command.mode, "refused", "-", "-", "-"
    tested = "untested" if outcome == "may start, never ran" else "tested"
    replicas = "1" if command.has_one_replica else "2"
    decision = command.replication()
    replication = "yes" if decision.ran_end_to_end else "self-check"
    if decision.refusal:
        replication = "no"
    loss = "outage" if command.has_one_replica else "one replica"
    after_loss = {"yes": "smaller layout", "on larger GPUs": f"{loss}*", "no": loss}[command.shrinks]
    return command.model, command.mode, tested, replicas, replication, after_loss


def _table() -> str:
    rows = [("MODEL", "MODE", "SUPPORT", "REPLICAS", "KV REPLICATION", "LOST GPU"), *map(_row, commands())]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def _totals() -> str:
    tested, untested, refused = (counts()[outcome] for outcome in OUTCOMES)
    on_gpus = gpu_counts()
    return (
        f"{len(commands())} commands: {tested} tested, {untested} untested, {refused} refused. "
        f"{on_gpus.replicated} get KV cache replication, and {on_gpus.one_replica} a single replica.\n"
        "For the details of a model: python -m sglang_kevlar.recommended MODEL"
    )


def report(model: str = "") -> str:
    """A table of all commands, or the details of the commands for ``model``."""
    sections = list(map(_details, commands(model))) if model else [_table(), _LEGEND, _totals()]
    return "\n\n".join([_HEADING, *sections]) + "\n"


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m sglang_kevlar.recommended",
        description="Report which of SGLang's recommended launch commands for current models SGLang-Kevlar supports.",
    )
    parser.add_argument(
        "model", nargs="?", default="", metavar="MODEL", help="Show the details for this full or partial model name."
    )
    model = parser.parse_args(argv).model
    if not commands(model):
        known = ", ".join(dict.fromkeys(command.model for command in commands()))
        print(f"{model}: no recommended command found; known models: {known}", file=sys.stderr)
        return 1
    print(report(model), end="")
    return 0


if __name__ == "__main__":
    sys.exit(main())
