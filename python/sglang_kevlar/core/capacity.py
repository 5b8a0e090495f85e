"""Which requests a group would start at once: SGLang's rules of admission, applied to the group's last report."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Sequence
from functools import partial

from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.queue_report import RankReport

#: with how many prompts that begin alike a request's prompt is compared
COMPARED_PROMPTS = 16


class Capacity:
    """Valid for one step of the frontend. `add` each request that is sent to the group meanwhile."""

    def __init__(
        self, load: GroupLoad, requests: Sequence[InFlight], waiting: int, threshold: int | None, is_polled: bool
    ) -> None:
        """
        Args:
            load: the group.
            requests: this frontend's requests on it, except those that wait.
            waiting: how many wait. The caller knows whether they go before another request.
            threshold: `QueueRules.preemption_threshold`.
            is_polled: whether the group is an external worker.
        """
        self._load, self._waiting, self._threshold, self._is_polled = load, waiting, threshold, is_polled
        #: whether requests count with all their output, for which an external worker will reserve less once they run
        self.is_estimate = False
        lifecycle = load.lifecycle
        #: those that the report includes, and those that were sent too late for it
        self._running: list[InFlight] = []
        self._arriving = self._kept_places = 0
        late: list[InFlight] = []
        for each in requests:
            is_included = each.entry.started and each.attempt.sent_at <= lifecycle.reported_at
            (self._running if is_included else late).append(each)
        ranks = lifecycle.ranks.values() or [RankReport(0, 0, None)]
        # A request runs on one DP rank, which the group chooses by load.
        self._rank = max(ranks, key=lambda rank: (not rank.is_prefilling, rank.free_tokens or 0))
        self._pool_tokens = load.capacity_tokens // len(ranks)
        if (free_tokens := self._rank.free_tokens) is None:
            free_tokens = self._pool_tokens - sum(map(_context_tokens, self._running)) // len(ranks)
        #: less what arriving requests need
        self._free_tokens = free_tokens
        #: The requests of that rank, which are taken to be like ours.
        self._rank_requests = max(self._rank.running, len(self._running) / len(ranks))
        if is_polled and self._rank.free_tokens is not None:
            self._deduct_ended(sum(rank.running for rank in ranks))
        self._reserved_tokens = sum(map(self._reserved_for, self._running))
        #: the blocks of the latest prompts, by their first block
        self._prompts: defaultdict[int, deque[Sequence[int]]] = defaultdict(partial(deque, maxlen=COMPARED_PROMPTS))
        for each in self._running:
            self._note_prompt(each)
        for each in late:
            self.add(each, has_started=each.entry.had_token)

    def _deduct_ended(self, reported: int) -> None:
        """An external worker's report may be seconds old. The requests that have ended since have freed their share."""
        if (running := len(self._running) + self._load.lifecycle.foreign_requests) < reported:
            self._free_tokens += (self._pool_tokens - self._free_tokens) * (reported - running) // reported
            self._rank_requests *= running / reported

    def add(self, request: InFlight, has_started: bool = False) -> None:
        """``has_started``: whether the request already runs on this group."""
        self._free_tokens -= self._needed_by(request)
        # SGLang reserves a request's whole output only in the batch that admits the request. If a moved request does
        # not fit into that batch, our scheduler tries again with the next one.
        if has_started or not self._is_polled:
            self._free_tokens += int(self._output_tokens(request) - self._reserved_for(request))
        else:
            self.is_estimate = True
        self._arriving += 1
        self._note_prompt(request)

    def keep_for(self, request: InFlight) -> None:
        """As `add`, for a request that is not sent yet."""
        self.add(request)
        self._kept_places += 1

    def _note_prompt(self, request: InFlight) -> None:
        if blocks := request.blocks:
            self._prompts[blocks[0]].append(blocks)

    def would_start(self, request: InFlight) -> bool:
        """Whether the group would start the request with its next batch, if it were first in the queue."""
        load = self._load
        if (taken_places := load.all_requests - self._waiting + self._kept_places) <= 0:
            return True
        if self._rank.is_prefilling:
            return False
        freed_tokens = 0.0
        if 0 < load.places <= taken_places:
            if not (preempted := self._preempted_by(request)):
                return False
            freed_tokens = sum(map(self._reserved_for, preempted))
        return self.has_kv_for(request, freed_tokens)

    def has_kv_for(self, request: InFlight, freed_tokens: float = 0.0) -> bool:
        if not self._pool_tokens:  # an external worker that does not report its size
            return True
        return self._needed_by(request) + self._reserved_beside(request) < self._free_tokens + freed_tokens

    @property
    def spare_tokens(self) -> int:
        """The KV that is neither used nor reserved for the output of running requests."""
        reserved = self._reserved_tokens * self._rank_requests / len(self._running) if self._running else 0
        return max(0, int(self._free_tokens - reserved))

    def _preempted_by(self, request: InFlight) -> list[InFlight]:
        """SGLang preempts only for a place, and each arriving request takes one first."""
        if self._threshold is None:
            return []
        lower = [each for each in self._running if request.priority - each.priority > self._threshold]
        return lower[self._arriving :]

    def _needed_by(self, request: InFlight) -> int:
        return _context_tokens(request) - self._shared_tokens(request) + self._output_tokens(request)

    def _reserved_beside(self, request: InFlight) -> float:
        if not self._running:
            return self._rank_requests * self._reserved_for(request)
        reserved = self._reserved_tokens
        if request.ignores_eos:
            # SGLang knows when such requests end, and so counts the KV that they free for each other.
            exact = sorted([request, *(each for each in self._running if each.ignores_eos)], key=self._output_tokens)
            peak = freed = 0
            for at, each in enumerate(exact):
                peak = max(peak, self._output_tokens(each) * (len(exact) - at) - freed)
                freed += _context_tokens(each)
            reserved += peak - sum(map(self._output_tokens, exact))
        return reserved * self._rank_requests / len(self._running)

    def _reserved_for(self, request: InFlight) -> float:
        return self._output_tokens(request) * (1.0 if request.ignores_eos else self._rank.new_token_ratio)

    def _output_tokens(self, request: InFlight) -> int:
        limit = min(self._pool_tokens, self._load.lifecycle.max_context_tokens) - request.entry.prompt_tokens
        if request.max_new_tokens is not None:
            limit = min(limit, request.max_new_tokens)
        return max(0, min(limit - request.delivered_tokens, self._rank.max_reserved_tokens))

    def _shared_tokens(self, request: InFlight) -> int:
        """A cached prefix saves KV only if a running request holds it. Otherwise it counts as free."""
        blocks, shared = request.blocks, 0
        for other in self._prompts.get(blocks[0], ()) if blocks else ():
            length = min(len(blocks), len(other))
            if length > shared and blocks[shared] == other[shared]:
                shared = bisect_left(range(length), True, key=lambda at: blocks[at] != other[at])
        return BLOCK * shared


def _context_tokens(request: InFlight) -> int:
    return request.entry.prompt_tokens + request.delivered_tokens
