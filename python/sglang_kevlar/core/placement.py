"""Where a request goes, whatever the reason: `place` filters the groups, computes one cost, and picks the cheapest.

The caller passes the groups that may run the request at all: they have its weights, support its context, and are not
reserved for another request. `FILTERS` then narrow these to the preferred ones, and `delay_s` is the cost. Nothing here
changes any state or reads a clock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from random import Random
from typing import NamedTuple

from sglang_kevlar.core.group_load import GroupLoad, PdRole
from sglang_kevlar.core.journal import RESERVE_NEW_TOKENS
from sglang_kevlar.core.settings import FailoverSettings, Policy

#: Costs are equal if they differ by less than this share of the prefill that no group's cache saves.
TIE_SHARE = 0.1
#: Of the prompts that branch off at one prefix, one in so many is placed as if all groups had that prefix. Otherwise
#: a system prompt would draw all sessions to the first group that has cached it, where they would evict each other.
BRANCHES_PER_COPY = 4
#: A group that is this many times slower than others gets only the requests for which they have no capacity.
VERY_SLOW_FACTOR = 3.0
#: for those of --cache-threshold and --balance-* that are not given, if another one is
CACHE_THRESHOLD, BALANCE_ABS_THRESHOLD, BALANCE_REL_THRESHOLD = 0.3, 16, 1.5


class Cause(Enum):
    ARRIVAL = auto()
    #: The request's group is lost, drained or stalled.
    FAILOVER = auto()
    #: Its group has failed or refused the request.
    RETRY = auto()
    #: It waits in its group's queue, and has not run there.
    QUEUE_MOVE = auto()
    #: It waits there, because its group has retracted or preempted it.
    RETRACTION = auto()
    #: Its group stays in service, but is slow, or cannot resume this stream.
    RELIEF = auto()
    #: Its prefill group is done with it, and `kv.disaggregation` copies its KV to a decode group.
    HANDOFF = auto()


class Demand(NamedTuple):
    """What placement knows of a request."""

    cause: Cause
    #: its prompt, and the output that it already has
    context_tokens: int = 1
    #: the further output that counts as load; 0 if the request has no limit
    output_tokens: int = RESERVE_NEW_TOKENS
    blocks: Sequence[int] = ()
    adapter: str | None = None
    role: PdRole | None = None
    needs_exact_group: bool = False
    #: the group of its routing key, or the one that a drain has found for it
    preferred_group: int | None = None
    #: the group whose store has a replica of its whole context
    kv_holder: int | None = None
    #: the groups that have kept it waiting, and probably would again
    tried_groups: Collection[int] = ()
    #: whether its KV is copied to whichever group gets it
    brings_kv: bool = False

    @property
    def tokens(self) -> int:
        return self.context_tokens + self.output_tokens

    def tokens_in(self, blocks: int) -> int:
        """A router without a tokenizer cuts blocks from text, so their size in tokens varies."""
        return blocks and blocks * (self.context_tokens // len(self.blocks))


class Rules(NamedTuple):
    """The flags, and what `RequestRouter` remembers between placements."""

    args: FailoverSettings
    policy: Policy
    roles: Mapping[int, PdRole]
    #: the group that had the last turn
    turn: int
    #: for the last block of a cached prefix: how many prompts have branched off there
    branches: Mapping[int, int]
    random: Random
    now: float


class Choice(NamedTuple):
    load: GroupLoad
    #: whether another group was as good, so that this one uses its turn
    takes_turn: bool = False
    #: the block after which the prompt leaves the longest prefix that any group has cached
    branch: int | None = None


def place(demand: Demand, groups: Sequence[GroupLoad], rules: Rules) -> Iterator[Choice]:
    """The groups for a request, the best first. Most callers need only that one."""
    while groups:
        preferred = groups
        for keep in FILTERS[demand.cause]:
            if len(preferred) > 1:
                preferred = keep(demand, preferred, rules) or preferred
        yield from _by_cost(demand, preferred, rules)
        passed = set(preferred)
        groups = [load for load in groups if load not in passed]


# ---- the cost --------------------------------------------------------------------------------------------------------


def delay_s(demand: Demand, load: GroupLoad, prefill_tokens: float, now: float) -> float:
    """The delay that the request would suffer on a group, plus the delay that it would cause there."""
    speed, foreign = load.speed, load.lifecycle.foreign_requests
    # The requests of other clients are assumed to be like this one.
    tokens = demand.context_tokens + demand.output_tokens
    others, others_tokens = load.requests + foreign, load.tokens + foreign * tokens
    prefill_s = prefill_tokens * speed.prefill_token_s
    prefill_ahead_s = load.prefills_end_at - now if load.prefills_end_at > now else 0.0
    # A decode step reads the context of every request in its batch. The others have half of their output left.
    steps = demand.output_tokens or RESERVE_NEW_TOKENS
    slower_steps_s = steps * speed.step_token_s * (others_tokens + others * tokens / 2)
    # A full group has to finish some of its requests first.
    queue_s = load.excess(tokens) * RESERVE_NEW_TOKENS * speed.step_s
    held_up_s = others * prefill_s
    return (queue_s + prefill_ahead_s + prefill_s + held_up_s + slower_steps_s) * load.slowness


def prefill_tokens(demand: Demand, load: GroupLoad, cached_blocks: int) -> float:
    """The work before the request's next token on a group that has ``cached_blocks`` of its prompt in the KV pool."""
    if demand.brings_kv:
        return 0
    cached = stored = cached_blocks and demand.tokens_in(cached_blocks)
    if demand.kv_holder == load.lifecycle.group:
        stored = demand.context_tokens
    elif load.stored.blocks:
        stored = max(cached, demand.tokens_in(load.stored.matched(demand.blocks)))
    return demand.context_tokens - stored + load.promotion_share * (stored - cached)


def _by_cost(demand: Demand, groups: Sequence[GroupLoad], rules: Rules) -> Iterator[Choice]:
    if len(groups) == 1:
        yield Choice(groups[0], takes_turn=rules.policy == "round_robin")
        return
    is_new = demand.cause is Cause.ARRIVAL
    if is_new and (_has_thresholds(rules.args) or rules.policy not in _FOLLOW_PREFIXES):
        demand = demand._replace(blocks=())  # the filters have had the last word on prefixes
    prompt = list(demand.blocks)  # an array would make a new integer for each look-up
    cached = {load: load.lifecycle.prompts.matched(prompt) for load in groups}
    longest = max(cached.values())
    branch = demand.blocks[longest - 1] if is_new and 0 < longest < len(demand.blocks) else None
    spreads = branch is not None and (rules.branches.get(branch, 0) + 1) % BRANCHES_PER_COPY == 0
    costs, now = {}, rules.now
    for load, blocks in cached.items():
        costs[load] = delay_s(demand, load, prefill_tokens(demand, load, longest if spreads else blocks), now)
    best = min(groups, key=costs.__getitem__)
    least_prefill_s = (demand.context_tokens - demand.tokens_in(longest)) * best.speed.prefill_token_s
    limit = costs[best] + TIE_SHARE * least_prefill_s
    tied = [load for load, cost in costs.items() if cost <= limit]
    first = _next_in_turn([load for load in tied if spreads and cached[load] < longest] or tied, rules)
    yield Choice(first, len(tied) > 1, branch)
    yield from (Choice(load) for load in sorted(groups, key=costs.__getitem__) if load is not first)


def _next_in_turn(groups: Sequence[GroupLoad], rules: Rules) -> GroupLoad:
    by_group, turn = {load.lifecycle.group: load for load in groups}, rules.turn
    return by_group[min([group for group in by_group if group > turn] or by_group)]


# ---- the filters: each is a preference, and is skipped if it would leave no group ------------------------------------

Groups = Sequence[GroupLoad]


def has_capacity(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    tokens, adapter = demand.tokens, demand.adapter
    return [load for load in groups if load.can_run(tokens, adapter)]


def is_preferred(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    return has_capacity(demand, _only(demand.preferred_group, groups), rules)


def holds_kv(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """This outranks the cost, because recomputed KV rounds differently, and may change the rest of a response."""
    return has_capacity(demand, [load for load in _only(demand.kv_holder, groups) if not load.lifecycle.is_slow], rules)


def in_role(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """A prefill waits for the prefill groups. A response that has begun resumes on any group with capacity."""
    if demand.role is None or not rules.roles:
        return groups
    fit = [load for load in groups if rules.roles.get(load.lifecycle.group, demand.role) == demand.role]
    return fit if demand.role == "prefill" else has_capacity(demand, fit, rules)


def resumes_exactly(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    if not demand.needs_exact_group:
        return groups
    return has_capacity(demand, [load for load in groups if load.lifecycle.known.exact], rules)


def is_fast(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """A slow group's share of the requests shrinks with its speed, while others have capacity."""
    if not (slow := [load for load in groups if load.lifecycle.slowdown > 1]):
        return groups
    # Only a request can show whether an idle group is still slow.
    due_for_trial = [load for load in slow if load.lifecycle.needs_speed_trial and not load.all_requests]
    if due_for_trial and demand.cause is Cause.ARRIVAL:
        return due_for_trial[:1]
    # If these lack KV after all, `core.rebalance` moves what is queued to the slow group.
    if not (free := [load.all_requests for load in groups if not (load.lifecycle.is_slow or load.is_full)]):
        return groups

    def has_its_share(load: GroupLoad) -> bool:
        slowdown = load.lifecycle.slowdown
        return slowdown >= VERY_SLOW_FACTOR or (load.all_requests + 1) * slowdown > min(free)

    return [load for load in groups if not (load.lifecycle.is_slow and has_its_share(load))]


def is_untried(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    return [load for load in groups if load.lifecycle.group not in demand.tried_groups]


def by_policy(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    if rules.policy == "round_robin":
        return [_next_in_turn(groups, rules)]
    if rules.policy in _FOLLOW_PREFIXES:
        return groups
    return rules.random.sample(groups, 1 if rules.policy == "random" else 2)


def by_thresholds(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """sglang-router's rule, if one of its flags is given: the longest prefix wins, unless its group is much busier."""
    if rules.policy not in _FOLLOW_PREFIXES or not _has_thresholds(args := rules.args):
        return groups
    cached = {load: load.lifecycle.prompts.matched(demand.blocks) for load in groups}
    longest, fewest = max(cached.values()), min(load.all_requests for load in groups)
    if longest <= (CACHE_THRESHOLD if args.cache_threshold is None else args.cache_threshold) * len(demand.blocks):
        return groups
    margin = BALANCE_ABS_THRESHOLD if args.balance_abs_threshold is None else args.balance_abs_threshold
    factor = BALANCE_REL_THRESHOLD if args.balance_rel_threshold is None else args.balance_rel_threshold
    most_requests = max(fewest + margin, factor * fewest)
    return [load for load in groups if cached[load] == longest and load.all_requests <= most_requests]


FILTERS: dict[Cause, tuple[Callable[[Demand, Groups, Rules], Groups], ...]] = {
    Cause.ARRIVAL: (is_preferred, in_role, resumes_exactly, is_fast, by_policy, has_capacity, by_thresholds),
    Cause.FAILOVER: (is_preferred, holds_kv, in_role, resumes_exactly, is_fast, has_capacity),
    Cause.RETRY: (is_fast, has_capacity),
    # The callers of these check a group's capacity themselves, more exactly than `has_capacity` does.
    Cause.QUEUE_MOVE: (is_fast, is_untried, holds_kv),
    Cause.RETRACTION: (is_fast, holds_kv),
    Cause.RELIEF: (holds_kv,),
    Cause.HANDOFF: (is_fast,),
}
_FOLLOW_PREFIXES = ("cache_aware", "manual")


def _has_thresholds(args: FailoverSettings) -> bool:
    return (args.cache_threshold, args.balance_abs_threshold, args.balance_rel_threshold) != (None, None, None)


def _only(group: int | None, groups: Groups) -> Groups:
    return [] if group is None else [load for load in groups if load.lifecycle.group == group]
