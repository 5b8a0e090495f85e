"""Derives for an external worker what our own schedulers report (`core.queue_report`). Nothing here reads a clock.

The worker says how many requests wait, but not which. A stream that gets nothing while the worker decodes, and while
its queue is not empty, has been retracted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from sglang_kevlar.core.queue_report import RankReport, new_token_ratio_after
from sglang_kevlar.router.workers.silence import RankLoad

#: A worker reports every 15 decode steps, so fewer steps than this may all be from before the previous poll.
FRESH_DECODE_STEPS = 30


@dataclass(eq=False, slots=True)
class Watch:
    """One try of a request that generates. See `silence.RequestPoll` for the fields."""

    rid: str
    outputs: Callable[[], int]
    is_streamed: bool
    rank: int | None


class QueueSigns:
    """The queue of one epoch of a worker."""

    def __init__(self, pool_tokens: int) -> None:
        """``pool_tokens``: the KV pool of one DP rank; 0 if that is unknown."""
        self._pool_tokens = pool_tokens
        #: each try's outputs at the last poll, and the first poll that saw so many
        self._outputs: dict[Watch, tuple[int, float]] = {}
        self._retracted: list[Watch] = []
        #: by DP rank: its decode steps at the last poll, and when it was last seen idle
        self._steps: dict[int, float] = {}
        self._idle_steps: dict[int, float] = {}
        self._timestamps: list[float] = []
        #: The wire ids of the streamed tries without any output, although every rank has decoded since the previous
        #: poll saw them. They are not in prefill, because SGLang decodes only when no prefill can run.
        self.passed_over: set[str] = set()
        #: our requests at the last poll, and around the time of the last report
        self._ours = self._ours_in_report = 0

    def update(self, loads: Sequence[RankLoad], watches: Collection[Watch], now: float) -> dict[int, RankReport]:
        """Take one poll. Returns the report of each DP rank."""
        steps = {load.dp_rank: load.decode_moments[0] for load in loads if load.decode_moments}
        decoded = [count - self._steps.get(rank, count) >= FRESH_DECODE_STEPS for rank, count in steps.items()]
        has_decoded = any(decoded)
        earlier = self._outputs if has_decoded and sum(decoded) == len(loads) else {}
        self.passed_over = {each.rid for each in watches if each in earlier and each.is_streamed and not each.outputs()}
        before, self._outputs, self._steps = self._outputs, {}, steps
        silent, advanced = [], 0
        for watch in watches:
            outputs, (last, since) = watch.outputs(), before.get(watch, (0, now))
            self._outputs[watch] = outputs, since if outputs == last else now
            advanced += outputs > last
            has_decoded |= outputs - 1 > last > 0  # one output may have been on its way before a long prefill
            if outputs == last > 0:
                silent.append(watch)
        # A parser may hold back the output of a running request, unless the others account for all that run.
        if sum(load.num_running_reqs for load in loads) > advanced:
            silent = [watch for watch in silent if watch.is_streamed]
        self._retracted = silent[: sum(load.num_waiting_reqs for load in loads)] if has_decoded else []
        return {load.dp_rank: self._report(load) for load in loads}

    def count_foreign(self, loads: Sequence[RankLoad], ours: int) -> int:
        """The requests of other clients. ``ours``: how many we have there now.

        A report was written at some time after the last poll that did not have it, and still counts what has ended.
        """
        if (timestamps := [load.timestamp for load in loads]) != self._timestamps:
            self._timestamps, self._ours_in_report = timestamps, max(ours, self._ours)
        self._ours = ours
        return max(0, sum(load.requests for load in loads) - max(ours, self._ours_in_report))

    def retracted(self) -> dict[str, float]:
        """The wire ids of the streams that wait, each with the time since which it has had no output."""
        still = (watch for watch in self._retracted if watch.outputs() == self._outputs[watch][0])
        return {watch.rid: self._outputs[watch][1] for watch in still}

    def _report(self, load: RankLoad) -> RankReport:
        steps = self._steps.get(load.dp_rank, 0.0)
        if not load.requests:
            self._idle_steps[load.dp_rank] = steps
        return RankReport(
            load.num_running_reqs,
            load.num_waiting_reqs,
            self._pool_tokens - load.num_used_tokens if self._pool_tokens else None,
            new_token_ratio_after(steps - self._idle_steps.get(load.dp_rank, 0.0)),
            is_prefilling=load.prefill_backlog > 0 and not load.num_waiting_reqs,
        )
