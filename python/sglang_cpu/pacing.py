"""An opt-in mode in which a forward pass lasts as long as a model of a GPU takes, to test servers at full load.

The tiny model still computes its tokens. The rank then sleeps until the simulated pass would have ended, so that many
ranks fit on few cores, and throughput grows with the batch as on a GPU. All results of this mode are simulated.
"""

from __future__ import annotations

import dataclasses
import functools
import os
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

#: ``NAME=VALUE`` for fields of `Pace`, separated by commas; unset or empty turns the mode off
VARIABLE = "SGLANG_CPU_PACE"
#: the folder in which each rank counts its passes, for `count_passes`
REPORT_VARIABLE = "SGLANG_CPU_PACE_REPORTS"
_START_FILE = "earliest-start"


@dataclasses.dataclass(frozen=True)
class Pace:
    """A roofline model. The defaults are Llama 3.1 8B in bf16 on an A10, as in the KevlarFlow paper."""

    #: multiplies every duration, until real compute fits into a pass
    slowdown: float = 1.0
    parameters: float = 8.03e9
    weight_bytes: float = 16.06e9
    #: 32 layers, keys and values of 8 heads with 128 dimensions
    kv_bytes_per_token: float = 131_072
    #: for one query and one key: 32 layers, two products of 4,096 dimensions
    attention_flops_per_pair: float = 524_288
    #: half of the A10's peak, and four fifths of its memory bandwidth
    flops_per_s: float = 62.5e12
    bytes_per_s: float = 480e9
    #: kernel launches and collectives of one pass
    overhead_s: float = 0.002
    #: for one rank to load the whole model
    load_s: float = 30.0
    #: Pipeline stages divide these as SGLang would, however many layers the tiny model has.
    layers: float = 32
    #: what weights and KV may take of one GPU
    memory_bytes: float = 21e9
    #: The KV pool has this share of the tokens that fit beside the weights, or --max-total-tokens if that is less.
    #: By default there is no such limit.
    pool_scale: float = 1e6

    @classmethod
    def parse(cls, text: str) -> Pace:
        """Raises ValueError."""
        try:
            pairs = (each.partition("=") for each in text.split(",") if each.strip())
            pace = cls(**{name.strip(): float(value) for name, _, value in pairs})
            is_valid = all(0 < value < float("inf") for value in dataclasses.astuple(pace))
        except (TypeError, ValueError):
            is_valid = False
        if not is_valid:
            names = ", ".join(field.name for field in dataclasses.fields(cls))
            raise ValueError(f"{VARIABLE} is {text!r}: give positive numbers as in 'slowdown=4,load_s=15', for {names}")
        return pace

    def share(self, tp_size: int, pp_size: int, pp_rank: int) -> float:
        """The part of the model in one rank. The last stages get the layers that are left over."""
        each, left_over = divmod(self.layers, pp_size)
        return (each + (pp_rank >= pp_size - left_over)) / self.layers / tp_size

    def pool_tokens(self, share: float) -> int:
        free_bytes = self.memory_bytes - share * self.weight_bytes
        return int(self.pool_scale * free_bytes / (share * self.kv_bytes_per_token))

    def pass_s(self, rows: Iterable[tuple[int, int]], share: float = 1.0) -> float:
        """``rows``: the cached and the new tokens of each request. ``share``: the part of the model in this rank."""
        flops, read_bytes = 0.0, self.weight_bytes
        for cached, new in rows:
            flops += new * (2 * self.parameters + (cached + (new + 1) / 2) * self.attention_flops_per_pair)
            read_bytes += (cached + new) * self.kv_bytes_per_token
        return self.slowdown * (self.overhead_s + share * max(flops / self.flops_per_s, read_bytes / self.bytes_per_s))


def count_passes(folder: Path) -> tuple[int, int]:
    """The passes of all ranks that have reported to ``folder``, and how many of them overran."""
    counts = [text.split() for file in folder.glob("*.passes") if (text := file.read_text())]
    return sum(int(passes) for passes, _ in counts), sum(int(overruns) for _, overruns in counts)


def delay_starts(folder: Path, seconds: float) -> None:
    """Let no rank that reports to ``folder`` have its weights for so long, so that outages are equal."""
    (folder / _START_FILE).write_text(str(time.monotonic() + seconds))


def throttle(folder: Path, pid: int, factor: float) -> None:
    """Let the passes of one rank that reports to ``folder`` take ``factor`` times as long, as on a throttled GPU."""
    (folder / f"{pid}.throttle").write_text(str(factor))


class _Report:
    """One rank's counts. They are written after each pass, because the rank may be killed."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._file = os.open(folder / f"{os.getpid()}-{time.time_ns()}.passes", os.O_CREAT | os.O_WRONLY, 0o644)
        self._passes = self._overruns = 0
        self._throttle = folder / f"{os.getpid()}.throttle"

    def throttle_factor(self) -> float:
        return float(self._throttle.read_text() or 1) if self._throttle.exists() else 1.0

    def add(self, has_overrun: bool) -> None:
        self._passes += 1
        self._overruns += has_overrun
        os.pwrite(self._file, b"%d %d" % (self._passes, self._overruns), 0)


def _share(pace: Pace) -> float:
    from sglang.srt.runtime_context import get_parallel

    parallel = get_parallel()
    return pace.share(parallel.tp_size, parallel.pp_size, parallel.pp_rank)


def _rows(batch: Any) -> list[tuple[int, int]]:
    """``batch``: SGLang's ``ForwardBatch``."""
    if batch.forward_mode.is_extend() and batch.extend_seq_lens_cpu and batch.extend_prefix_lens_cpu:
        return [*zip(batch.extend_prefix_lens_cpu, batch.extend_seq_lens_cpu, strict=True)]
    lengths = batch.seq_lens.tolist()
    new = len(batch.input_ids) // max(1, len(lengths))  # several if drafts are verified
    return [(max(0, length - 1), new) for length in lengths]


@functools.cache
def apply() -> None:
    """Pace this rank if `VARIABLE` is set. Call it before the model is loaded. A second call does nothing."""
    if not (text := os.environ.get(VARIABLE, "").strip()):
        return
    from sglang.srt.model_executor.model_runner import ModelRunner
    from sglang.srt.model_loader.loader import DefaultModelLoader

    pace, folder = Pace.parse(text), os.environ.get(REPORT_VARIABLE)
    if folder and (start := Path(folder, _START_FILE)).exists():
        ModelRunner.load_model = _make_delayed(ModelRunner.load_model, float(start.read_text()))
    ModelRunner.forward = _make_forward(ModelRunner.forward, pace, _Report(Path(folder)) if folder else None)
    DefaultModelLoader.load_model = _make_load(DefaultModelLoader.load_model, pace)
    if pace.pool_scale != Pace.pool_scale:
        from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

        constrain = KVCacheConfigurator._apply_token_constraints
        KVCacheConfigurator._apply_token_constraints = lambda self, token_capacity: constrain(
            self, min(token_capacity, pace.pool_tokens(_share(pace)))
        )


def _make_forward(original: Callable[..., Any], pace: Pace, report: _Report | None) -> Callable[..., Any]:
    @functools.wraps(original)
    def forward(self: Any, forward_batch: Any, *arguments: Any, **named: Any) -> Any:
        if self.is_draft_worker:
            return original(self, forward_batch, *arguments, **named)
        factor = 1.0 if report is None else report.throttle_factor()
        end = time.monotonic() + factor * pace.pass_s(_rows(forward_batch), _share(pace))
        output = original(self, forward_batch, *arguments, **named)
        left_s = end - time.monotonic()
        if report is not None:
            report.add(has_overrun=left_s < 0)
        time.sleep(max(0.0, left_s))
        return output

    return forward


def _make_load(original: Callable[..., Any], pace: Pace) -> Callable[..., Any]:
    @functools.wraps(original)
    def load_model(self: Any, *, model_config: Any, **named: Any) -> Any:
        end = time.monotonic() + pace.slowdown * pace.load_s * _share(pace)
        model = original(self, model_config=model_config, **named)
        if not model_config.is_draft_model:
            time.sleep(max(0.0, end - time.monotonic()))
        return model

    return load_model


def _make_delayed(original: Callable[[Any], None], end: float) -> Callable[[Any], None]:
    @functools.wraps(original)
    def load_model(self: Any) -> None:
        original(self)
        time.sleep(max(0.0, end - time.monotonic()))

    return load_model
