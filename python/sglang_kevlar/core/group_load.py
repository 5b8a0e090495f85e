"""What is in flight on one group, and how fast it is: the facts from which `core.placement` decides."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.prefill_time import DEFAULT_TOKENS_PER_S
from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.core.step_times import ReferenceSteps, Sample

#: for a worker that does not report the size of its KV cache
ASSUMED_CAPACITY_TOKENS = 500_000
#: for a group that does not report the time of a promotion
ASSUMED_PROMOTION_SHARE = 0.5
#: `Speed` follows so many of the latest samples of decode steps, and needs so many for a regression.
STEP_SAMPLES, MIN_STEP_SAMPLES = 128, 16
#: Until then, so many tokens of context in a batch are assumed to double the time of a step.
ASSUMED_DOUBLING_TOKENS = 200_000

#: What a group prefers to do under PD disaggregation. Every group can do both.
PdRole = Literal["prefill", "decode"]


@dataclass(slots=True)
class Speed:
    """Measured times. Groups with the same hardware share them, or noise would decide between equal groups."""

    prefill_token_s: float = 1 / DEFAULT_TOKENS_PER_S
    #: the mean decode step, its fixed time, and what one token of context in the batch adds to that
    step_s: float = 0.02
    step_fixed_s: float = step_s
    step_token_s: float = step_s / ASSUMED_DOUBLING_TOKENS
    #: when one of the groups last had a request (monotonic time)
    used_at: float | None = None
    steps: deque[Sample] = field(default_factory=lambda: deque(maxlen=STEP_SAMPLES))
    references: ReferenceSteps = field(default_factory=ReferenceSteps)

    def fit_steps(self) -> None:
        if not self.steps:
            return
        contexts = [(each.least_context + each.most_context) / 2 for each in self.steps]
        seconds = [each.step_s for each in self.steps]
        mean_context = statistics.fmean(contexts)
        self.step_s = statistics.fmean(seconds)
        if len(set(contexts)) >= MIN_STEP_SAMPLES:
            # Noise may give any slope, but context explains at most a whole step, and never shortens it.
            most = self.step_s / mean_context
            self.step_token_s = min(most, max(most / 100, statistics.linear_regression(contexts, seconds).slope))
        else:
            self.step_token_s = self.step_s / (ASSUMED_DOUBLING_TOKENS + mean_context)
        self.step_fixed_s = self.step_s - self.step_token_s * mean_context

    def assume_steps_of(self, other: Speed) -> None:
        self.step_s = other.step_s
        self.step_fixed_s = other.step_fixed_s
        self.step_token_s = other.step_token_s


class OrphanedKv(NamedTuple):
    """The KV of an external worker that no longer serves, in the store of its sibling."""

    #: what the worker had cached
    prompts: PrefixIndex
    #: the worker's `GroupLoad.hash_seed`
    hash_seed: int


@dataclass(eq=False, slots=True)
class GroupLoad:
    """The frontend counts this itself, so it is never out of date."""

    lifecycle: GroupLifecycle
    #: how many tokens of KV the group can hold (SGLang's max_total_num_tokens); 0 if that is unknown
    capacity_tokens: int
    #: how many requests the group runs at once (--max-running-requests); 0 if that is unknown
    places: int = 0
    requests: int = 0
    tokens: int = 0
    #: with how many LoRA adapters it runs requests at once, of which the base model is one; 0 if it has no limit
    adapter_slots: int = 0
    #: how many requests use each adapter that is in use
    adapters: dict[str | None, int] = field(default_factory=dict)
    #: how many of this frontend's requests have ended on it
    ended_requests: int = 0
    #: ``requests`` at the last polls, because a group's load report is as old as that
    recent_requests: deque[int] = field(default_factory=lambda: deque(maxlen=4))
    #: when the prefills that it was sent will be done, by estimate (monotonic time)
    prefills_end_at: float = 0.0
    #: How much of its KV pool it has replaced in the time in which an average group replaces all. It begins at 0, and
    #: is above 1 for a group that evicts its prompts sooner than the others.
    turnover: float = 0.0
    #: for the rendezvous hash; every router derives the same one for this group
    hash_seed: int = 0
    #: `KnownGroup.stored`
    stored: PrefixIndex = field(default_factory=PrefixIndex)
    #: what that store has of other workers (`router.workers.sibling_holders`)
    orphans: Sequence[OrphanedKv] = ()
    #: the time to promote a token from there; 0 if that is unknown
    promotion_token_s: float = 0.0
    speed: Speed = field(default_factory=Speed)

    @property
    def all_requests(self) -> int:
        """Including the requests of other frontends and clients."""
        return self.requests + self.lifecycle.foreign_requests

    @property
    def has_place(self) -> bool:
        return not self.places or self.all_requests < self.places

    @property
    def requests_without_place(self) -> int:
        return max(0, self.all_requests - self.places) if self.places else 0

    @property
    def is_full(self) -> bool:
        """Whether one more request would have to wait. Our count of tokens does not decide that alone, because it has
        a shared prefix once for each request."""
        lacks_kv = self.lifecycle.is_kv_full and self.tokens > self.capacity_tokens
        return not self.has_place or lacks_kv or self.lifecycle.queued_requests > 0

    @property
    def slowness(self) -> float:
        """How many times slower than its ``speed`` the group is. A smaller layout is slower before that is measured."""
        if (reduced := self.lifecycle.reduced) is None or self.speed.steps:
            return self.lifecycle.slowdown
        return self.lifecycle.slowdown / reduced.share

    @property
    def promotion_share(self) -> float:
        """The time to promote a token, over the time to prefill it. A rank promotes only if that is faster."""
        if not self.promotion_token_s:
            return ASSUMED_PROMOTION_SHARE
        return min(1.0, self.promotion_token_s / self.speed.prefill_token_s)

    def orphaned_blocks(self, blocks: Sequence[int]) -> int:
        """The length of the longest prefix of a prompt among the `orphans`."""
        return max((orphan.prompts.matched(blocks) for orphan in self.orphans), default=0)

    def add(self, tokens: int, adapter: str | None) -> None:
        self.requests += 1
        self.tokens += tokens
        # Not in place, because a drain plans with copies.
        self.adapters = self.adapters | {adapter: self.adapters.get(adapter, 0) + 1}

    def excess(self, tokens: int) -> float:
        """With one more request of ``tokens``: by what share the group would exceed its KV pool or its places."""
        share = (self.tokens + tokens) / (self.capacity_tokens or ASSUMED_CAPACITY_TOKENS)
        # This makes no call, because a placement asks it of each group twice.
        if self.places and (of_places := (self.requests + self.lifecycle.foreign_requests + 1) / self.places) > share:
            share = of_places
        return share - 1 if share > 1 else 0.0

    def can_run(self, tokens: int, adapter: str | None = None) -> bool:
        """Whether the group would run a request at once, by our count. An idle group would: a request that is larger
        than every group would wait for ever otherwise."""
        lacks_slot = 0 < self.adapter_slots <= len(self.adapters) and adapter not in self.adapters
        return not (lacks_slot or self.excess(tokens)) or not self.all_requests
