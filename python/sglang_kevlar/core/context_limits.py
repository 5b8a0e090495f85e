"""How long a context each group supports, and which groups fit a request.

Groups differ if they have other GPUs, other flags or a smaller layout. A request goes where its prompt and its output
fit. If no serving group is large enough, the request is held while such a group is starting or drained. Otherwise it
goes to the largest groups, which refuse its prompt or end its output early, as SGLang with their KV pool does.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_limits import UNLIMITED, GroupLimits
from sglang_kevlar.core.group_load import GroupLoad

#: A request without an output limit of its own prefers the groups on which it can generate this many more tokens.
OPEN_ENDED_OUTPUT_TOKENS = 4096
#: A group that is down is expected back for this long, or for --hold-timeout if that is longer.
MIN_RETURN_S = 60.0
#: A scheduler ends a response at most this far before its limit, to keep some pages free.
MAX_POOL_RESERVE_TOKENS = 1024


class ContextNeed(NamedTuple):
    """The context of a request, in tokens. The two differ if its length is only an estimate."""

    #: a group with less would refuse the request, or end it early
    least: int
    preferred: int


def context_need(prompt_tokens: int, output_tokens: int, max_new_tokens: int | None, full_tokens: int) -> ContextNeed:
    """``output_tokens``: generated so far. ``full_tokens``: the longest context of any group so far."""
    # Some endpoints replace a missing limit by all that is left of the context.
    if max_new_tokens is None or prompt_tokens + max_new_tokens >= full_tokens:
        return ContextNeed(prompt_tokens + output_tokens, prompt_tokens + output_tokens + OPEN_ENDED_OUTPUT_TOKENS)
    return ContextNeed(prompt_tokens + max_new_tokens, prompt_tokens + max_new_tokens)


class ContextLimits:
    """The limits of all groups together."""

    def __init__(self) -> None:
        #: of the largest group that serves or is due to; while there is none, of the last one
        self.present = UNLIMITED
        #: of the largest group in the configured layout so far
        self.full = UNLIMITED
        #: the longest prompts of the groups that serve or are due to, in order; empty if they are all equal
        self.steps: tuple[int, ...] = ()

    def on_ready(self, group: KnownGroup) -> None:
        if group.worker_type != "prefill" and group.lifecycle.reduced is None:
            self.full = max({group.limits, self.full} - {UNLIMITED}, default=UNLIMITED)

    def update(self, groups: Iterable[KnownGroup], now: float, hold_timeout_s: float) -> None:
        lost_after = now - max(MIN_RETURN_S, hold_timeout_s)
        due = [group for group in groups if group.worker_type != "prefill" and _is_due(group, lost_after)]
        limits = {group.limits for group in due} - {UNLIMITED}
        self.present = max(limits, default=self.present)
        steps = sorted({each.max_req_input_len for each in limits})
        self.steps = tuple(steps) if len(steps) > 1 else ()

    def is_short(self, limits: GroupLimits) -> bool:
        """Whether a group with these limits may end a response that the largest group so far would not."""
        return limits.max_req_input_len < self.full.max_req_input_len

    def max_model_len(self, context_tokens: int) -> int:
        """The context length to publish. ``context_tokens``: the model's, which holds until the groups shrink."""
        return min(context_tokens, self.present.max_req_len) if self.is_short(self.present) else context_tokens

    def has_cut_short(self, limits: GroupLimits, prompt_tokens: int, output_tokens: int, max_new: int | None) -> bool:
        """Whether a response that has ended by its length would have continued in a larger group."""
        is_near_limit = prompt_tokens + output_tokens + MAX_POOL_RESERVE_TOKENS >= limits.max_req_len
        return self.is_short(limits) and is_near_limit and (max_new is None or output_tokens < max_new)

    def size_class(self, need: ContextNeed) -> tuple[int, int]:
        """Requests of the same class have the same `candidates`."""
        return bisect_left(self.steps, need.least), bisect_left(self.steps, need.preferred)

    def candidates(self, need: ContextNeed, serving: dict[int, GroupLoad]) -> dict[int, GroupLoad]:
        """The groups for a request that runs nowhere. Empty if the request has to wait for a larger group."""
        largest = max((load.lifecycle.max_context_tokens for load in serving.values()), default=0)
        if largest < need.least <= self.present.max_req_input_len:
            return {}
        return with_context(min(need.preferred, largest), serving)


def with_context(tokens: int, loads: dict[int, GroupLoad]) -> dict[int, GroupLoad]:
    return {group: load for group, load in loads.items() if load.lifecycle.max_context_tokens >= tokens}


def _is_due(group: KnownGroup, lost_after: float) -> bool:
    """Whether the group serves, or is expected to: it starts, is drained, or has just failed."""
    lifecycle = group.lifecycle
    if lifecycle.is_over:
        return not lifecycle.stays_down and group.lost_at > lost_after
    return lifecycle.serves or (group.role == "active" and not lifecycle.is_leaving)
