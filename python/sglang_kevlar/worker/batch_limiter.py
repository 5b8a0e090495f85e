"""Records the sizes of a scheduler's batches, and keeps the limit that the frontend sets (`core.batch_limits`)."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import lru_cache, partial
from typing import Any, NamedTuple

from msgspec.structs import replace
from sglang.srt.managers.min_free_slots_delayer import MinFreeSlotsDelayer, resolve_min_free_slots
from sglang.srt.managers.scheduler_components.prefill_admission import AddReqResult
from sglang.srt.runtime_context import get_parallel, get_schedule

from sglang_kevlar.core.batch_sizes import BatchRules, BatchSize, LastBatches
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.whole_prompts import SplitRules

#: the grid of the kernels for recurrent states
_PREFILL_UNIT = 64
#: With DeepSeek V4's bounded replay, a chunk also holds up to so many tokens of the cached prefix.
_REPLAYED_TOKENS = 128


class BatchTracker:
    """Keeps a `LastBatches` in the heartbeat page, where the frontend finds it after any kind of crash."""

    def __init__(self, write: Callable[[LastBatches | None], None]) -> None:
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
    def record(self) -> LastBatches:
        return LastBatches(BatchSize(max(self._prefills, default=0), self._requests), self._ran_well)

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
    return BatchRules(
        prefill_unit=unit,
        min_prefill_tokens=unit + _REPLAYED_TOKENS,
        is_chunked=scheduler.chunked_prefill_size is not None,
        dp_ranks=get_parallel().attn_dp_size,
        stages=get_parallel().pp_size,
        launch_prefill_tokens=scheduler.chunked_prefill_size or scheduler.max_prefill_tokens,
    )


@contextmanager
def limited(scheduler: Any, limit: BatchSize) -> Iterator[None]:
    """Keep the limit while the scheduler chooses a prefill batch.

    SGLang's settings stay as they are at all other times, because it also decides by them which prompts it accepts.
    """
    with ExitStack() as stack:
        if limit.prefill_tokens:
            rules = batch_rules(scheduler)
            budget = _Budget(
                limit.prefill_tokens, rules.min_prefill_tokens, scheduler.is_mixed_chunk, SplitRules.of(scheduler)
            )
            stack.enter_context(scheduler_api.prefill_adder(scheduler, partial(_limited_adder, budget)))
        if limit.requests:
            stack.enter_context(_fewer_requests(scheduler, limit.requests))
        yield


class _Budget(NamedTuple):
    tokens: int
    #: With fewer, some prompts would wait for ever.
    min_tokens: int
    #: whether each running request takes a token of the prefill (--enable-mixed-chunk)
    is_mixed: bool
    split_rules: SplitRules


@lru_cache(maxsize=8)
def _limited_adder(budget: _Budget, base: type) -> type:
    """A subclass of SGLang's ``PrefillAdder``, which fills one prefill batch."""

    class LimitedAdder(base):  # type: ignore[misc, valid-type]
        """A prompt that may not be split gets the launch's chunk size, and then no other prompt shares that excess."""

        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options)
            decoded = len(self.running_batch.reqs) if budget.is_mixed else 0
            tokens = max(budget.tokens - decoded, budget.min_tokens)
            #: how many tokens of the launch's chunk the limit has taken away
            self._withheld = 0
            if self.rem_chunk_tokens is None:  # no prompt is split, and the first one may have any length
                self.rem_input_tokens: int = min(self.rem_input_tokens, tokens)
            else:
                self._withheld = max(0, self.rem_chunk_tokens - tokens)
                self.rem_chunk_tokens -= self._withheld

        def add_chunked_req(self, req: Any, *args: Any, **options: Any) -> Any:
            if not self._needs_launch_chunk(req):
                return super().add_chunked_req(req, *args, **options)
            with self._launch_chunk():  # the scheduling policy has planned this chunk from the limit
                return scheduler_api.add_full_chunk(self, super().add_chunked_req, req, *args, **options)

        def add_one_req(self, req: Any, *args: Any, **options: Any) -> Any:
            if not self._needs_launch_chunk(req) or self._fits(req):
                return super().add_one_req(req, *args, **options)
            if self.can_run_list:
                return scheduler_api.END_OF_BATCH  # so that the prompt begins the next
            with self._launch_chunk():
                result = super().add_one_req(req, *args, **options)
            # Where the result is more than a verdict, SGLang checks the budget itself before the next request.
            return self.budget_state() if result is AddReqResult.CONTINUE else result

        def _needs_launch_chunk(self, req: Any) -> bool:
            return self._withheld > 0 and not budget.split_rules.may_split(req)

        def _fits(self, req: Any) -> bool:
            cached = req.prefix_len
            tokens = self.ceil_paged_tokens(len(req.full_untruncated_fill_ids) - cached)
            return bool(tokens + min(cached, _REPLAYED_TOKENS) <= self.rem_chunk_tokens)

        @contextmanager
        def _launch_chunk(self) -> Iterator[None]:
            self.rem_chunk_tokens += self._withheld
            yield
            self.rem_chunk_tokens -= self._withheld

    return LimitedAdder


@contextmanager
def _fewer_requests(scheduler: Any, requests: int) -> Iterator[None]:
    allocatable = scheduler.get_num_allocatable_reqs
    delayer = scheduler.min_free_slots_delayer

    def get_num_allocatable_reqs(running_bs: int, *args: Any, **kwargs: Any) -> int:
        return int(min(allocatable(running_bs, *args, **kwargs), requests - running_bs))

    scheduler.get_num_allocatable_reqs = get_num_allocatable_reqs
    if delayer is not None and requests < scheduler.get_admission_cap():
        scheduler.min_free_slots_delayer = _delayer_for(delayer, requests, scheduler.spec_algorithm.is_dflash_family())
    try:
        yield
    finally:
        del scheduler.get_num_allocatable_reqs
        scheduler.min_free_slots_delayer = delayer


@lru_cache(maxsize=8)
def _delayer_for(_replaced: Any, requests: int, is_dflash_family: bool) -> Any:
    """SGLang admits requests only when several slots are free, and how many depends on the number of slots.

    A delayer may count the steps that it has waited, so it has to last as long as the one that it replaces.
    """
    slots = resolve_min_free_slots(get_schedule().min_free_slots_delay, requests, is_dflash_family=is_dflash_family)
    is_reached_while_busy = slots is not None and slots < requests
    return MinFreeSlotsDelayer(min_free_slots=slots) if is_reached_while_busy else None
