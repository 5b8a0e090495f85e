"""Records the sizes of a scheduler's batches, and keeps the limit that the frontend sets (`core.batch_limits`)."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.core.batch_sizes import BatchRecord, BatchRules, BatchSize
from sglang_kevlar.upstream.adapter import scheduler_api

#: the grid of the kernels for recurrent states
_PREFILL_UNIT = 64
#: With DeepSeek V4's bounded replay, a chunk also holds up to so many tokens of the cached prefix.
_REPLAYED_TOKENS = 128


class BatchRecorder:
    """Keeps a `BatchRecord` in the heartbeat page, where the frontend finds it after any kind of crash."""

    def __init__(self, write: Callable[[BatchRecord | None], None]) -> None:
        self._write = write
        #: the tokens of the prefills without a result, the oldest first
        self._prefills: deque[int] = deque()
        #: of the last decode step that was observed; a batch grows only after a prefill, and that step is observed
        self._requests = 0
        self._ran_well = BatchSize()
        #: False while no result can change the record, so that most decode steps cost nothing here
        self.awaits_result = False
        self._is_frozen = False

    @property
    def record(self) -> BatchRecord:
        return BatchRecord(BatchSize(max(self._prefills, default=0), self._requests), self._ran_well)

    def on_launch(self, batch: Any, is_prefill: bool) -> None:
        if self._is_frozen:
            return
        if is_prefill:
            self._prefills.append(int(batch.extend_num_tokens or 0))
        elif len(batch.reqs) != self._requests:
            self._requests = len(batch.reqs)
        else:
            return
        self._update()

    def on_result(self, batch: Any) -> None:
        if not batch.forward_mode.is_extend():
            self._ran_well = self._ran_well.largest(BatchSize(requests=len(batch.reqs)))
        elif self._prefills:
            self._ran_well = self._ran_well.largest(BatchSize(prefill_tokens=self._prefills.popleft()))
        self._update()

    def on_idle(self) -> None:
        if (self._prefills or self._requests) and not self._is_frozen:
            self._prefills.clear()
            self._requests = 0
            self._update()

    def on_crash(self, batch: Any, has_lost_peer: bool) -> None:
        """``batch``: that of the traceback, if any. It may have failed while it was formed, before its launch."""
        if batch is not None and batch.forward_mode is not None:
            self.on_launch(batch, batch.forward_mode.is_extend())
        self._is_frozen = True  # or the batches of the bisection would replace the record
        self.awaits_result = False
        if has_lost_peer:  # which is no evidence of load
            self._write(None)

    def on_too_large(self) -> None:
        """The bisection has shown that the batch was too large."""
        self._write(replace(self.record, is_too_large=True))

    def _update(self) -> None:
        self.awaits_result = bool(self._prefills) or self._requests > self._ran_well.requests
        self._write(self.record)


def batch_rules(scheduler: Any) -> BatchRules:
    unit = math.lcm(_PREFILL_UNIT, scheduler.page_size, scheduler.truncation_align_size or 1)
    is_chunked = scheduler.chunked_prefill_size is not None
    return BatchRules(unit, unit + _REPLAYED_TOKENS, is_chunked, get_parallel().attn_dp_size, get_parallel().pp_size)


@contextmanager
def limited(scheduler: Any, limit: BatchSize) -> Iterator[None]:
    """Lower the scheduler's settings while it chooses a prefill batch.

    SGLang also decides by these settings which prompts it accepts, and must keep using its own values for that.
    """
    settings: dict[str, Any] = {}
    if limit.prefill_tokens and scheduler.chunked_prefill_size is None:
        settings["max_prefill_tokens"] = min(scheduler.max_prefill_tokens, limit.prefill_tokens)
    elif limit.prefill_tokens:
        settings["chunked_prefill_size"] = min(scheduler.chunked_prefill_size, _chunk(scheduler, limit.prefill_tokens))
        settings["dynamic_chunk_sizer"] = None
    if limit.requests:
        allocatable = scheduler.get_num_allocatable_reqs

        def get_num_allocatable_reqs(running_bs: int, *args: Any, **kwargs: Any) -> int:
            return int(min(allocatable(running_bs, *args, **kwargs), limit.requests - running_bs))

        settings["get_num_allocatable_reqs"] = get_num_allocatable_reqs
    attributes = vars(scheduler)
    before = {name: attributes[name] for name in settings if name in attributes}
    attributes.update(settings)
    try:
        yield
    finally:
        for name in settings:
            del attributes[name]
        attributes.update(before)


def _chunk(scheduler: Any, limit: int) -> int:
    """The chunk size under a limit. With a smaller one, some prompts would wait for ever."""
    indivisible = (req for req in scheduler.waiting_queue if scheduler_api.is_indivisible(req))
    tokens = max((len(req.origin_input_ids) for req in indivisible), default=0)
    if scheduler.is_mixed_chunk:  # SGLang deducts a token for each running request
        tokens += len(scheduler.running_batch.reqs) + _REPLAYED_TOKENS
    unit = batch_rules(scheduler).prefill_unit
    return max(limit, (math.ceil(tokens / unit) + 1) * unit)
