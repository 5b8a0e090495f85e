"""Where a request goes, whatever the reason: `place` filters the groups, computes one cost, and picks the cheapest.

The caller passes the groups that may run the request at all: they have its weights, support its context, and are not
reserved for another request. `FILTERS` then narrow these to the preferred ones, and `Cost` has the terms of the cost.
Nothing here changes any state or reads a clock.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from operator import attrgetter
from random import Random
from typing import NamedTuple

import msgspec

from sglang_kevlar.core.group_load import GroupLoad, PdRole
from sglang_kevlar.core.journal import RESERVE_NEW_TOKENS
from sglang_kevlar.core.prefill_time import tail_cost
from sglang_kevlar.core.settings import FailoverSettings, Policy
from sglang_kevlar.core.traffic import Traffic
from sglang_kevlar.core.weights_identity import Match, WeightsIdentity

#: Costs are equal if they differ by less than this share of the prefill that no group's cache saves.
TIE_SHARE = 0.1
#: The share of its later turns that an evicted token is taken to lose. Chosen with ``benchmark/placement``.
EVICTED_TURNS_SHARE = 0.25
#: How many prefills of a conversation it costs if routers keep it on different groups. Chosen likewise.
SPLIT_PREFILLS = 6
#: a prime, for the rendezvous hash
HASH_MODULUS = (1 << 61) - 1
#: A group that is this many times slower than others gets only the requests for which they have no capacity.
VERY_SLOW_FACTOR = 3.0
#: A group starts a request soon if it is not full, and the prefills ahead take less time than this.
SOON_S = 2.0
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
    #: those on which its response has begun
    weights: WeightsIdentity | None = None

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
    traffic: Traffic
    random: Random
    now: float


class Choice(NamedTuple):
    load: GroupLoad
    #: whether another group was as good, so that this one uses its turn
    takes_turn: bool = False
    #: None if the filters have left only this group
    comparison: Comparison | None = None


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


class Cost(msgspec.Struct, gc=False):
    """The delay that a request would suffer and cause on a group, in seconds.

    Time before a first token counts `Traffic.ttft_weight` times.
    """

    #: for a place on a full group, and for the prefills ahead
    wait_s: float
    #: the prefill that no group's cache saves, for the request and for the streams that it holds up
    prefill_s: float
    #: the later turns of other conversations, which have to recompute what that prefill evicts
    eviction_s: float
    #: its own decode steps, and what it adds to those of the others
    decode_s: float
    #: all that follows from prefilling a prefix that another group has cached
    miss_s: float
    #: other routers send the conversation's turns to another group
    split_s: float

    def __str__(self) -> str:
        return " ".join(f"{name}={seconds:.3f}" for name, seconds in msgspec.structs.asdict(self).items())


class Comparison:
    """The costs of one request on several groups.

    One request rarely gains enough to pay for a copy of its prefix. So the prefix earns a *credit*: the delay that its
    requests have accepted to stay with their cache. The credit is deducted from ``miss_s`` and ``split_s``, so a prefix
    is copied once the lack of a copy has cost as much as the copy does. A conversation earns it over its turns.
    """

    def __init__(self, demand: Demand, groups: Sequence[GroupLoad], rules: Rules) -> None:
        self._demand = demand
        self._traffic = rules.traffic
        prompt = list(demand.blocks)  # an array would make a new integer for each look-up
        self._cached_blocks = {load: load.lifecycle.prompts.matched(prompt) for load in groups}
        #: A holder stands in for the worker whose KV it has, so its store counts as that worker's cache would.
        self._orphaned_blocks = {load: load.orphaned_blocks(prompt) for load in groups if load.orphans}
        self._longest = max([*self._cached_blocks.values(), *self._orphaned_blocks.values()])
        #: the longest prefix that any group has cached: its length, and its blocks
        self.cached_tokens = demand.tokens_in(self._longest)
        self.prefix = prompt[: self._longest]
        self.credit_s = rules.traffic.credit_s(self.prefix)
        self.costs: dict[GroupLoad, Cost] = {}
        self.totals_s: dict[GroupLoad, float] = {}
        self._add_costs(groups, rules.now)

    def _add_costs(self, groups: Sequence[GroupLoad], now: float) -> None:
        """The loop runs for each of up to a thousand groups, so it avoids calls."""
        demand = self._demand
        traffic = self._traffic
        tokens = demand.tokens
        ttft_weight = traffic.ttft_weight
        eviction_weight = ttft_weight * EVICTED_TURNS_SHARE * traffic.later_turns
        mean_turnover = sum([load.turnover for load in groups]) / len(groups)
        usual_steps = traffic.output_tokens.value
        has_short_limit = 0 < demand.output_tokens < min(usual_steps, RESERVE_NEW_TOKENS)
        steps = demand.output_tokens if has_short_limit else usual_steps
        new_work = tail_cost(demand.context_tokens - self.cached_tokens, demand.context_tokens)
        homes, own_work = self._homes(groups)
        split_work = ttft_weight * SPLIT_PREFILLS * traffic.foreign_share * own_work

        for load, work in self._prefill_work().items():
            speed = load.speed
            # The requests of other clients are assumed to be like this one.
            foreign = load.lifecycle.foreign_requests
            others = load.requests + foreign
            batch_tokens = load.tokens + (foreign + 1) * tokens
            ahead_s = load.prefills_end_at - now if load.prefills_end_at > now else 0.0
            new_s = (new_work if new_work < work else work) * speed.prefill_token_s

            wait_s = ttft_weight * (load.excess(tokens) * usual_steps * speed.step_s + ahead_s)
            prefill_s = (ttft_weight + others) * new_s
            eviction_s = eviction_weight * load.turnover * new_s
            # A step reads the context of every request in its batch. The others have half of their output left.
            batch_s = steps * speed.step_token_s * (batch_tokens + others * tokens / 2)
            fixed_s = steps * speed.step_fixed_s
            miss_s = 0.0
            if work > new_work:
                # The copy evicts here, and the original still takes space elsewhere.
                weight = ttft_weight + others + eviction_weight * (load.turnover + mean_turnover)
                # It delays later arrivals too, of which about as many queue behind it as are ahead of it.
                miss_s = (work - new_work) * (weight * speed.prefill_token_s + ttft_weight * ahead_s / work)
            split_s = 0.0 if load in homes else split_work * speed.prefill_token_s

            unpaid_s = miss_s + split_s - self.credit_s
            total_s = wait_s + prefill_s + eviction_s + batch_s + (unpaid_s if unpaid_s > 0 else 0.0)
            # A slow group keeps a share of the requests, because only they can show its speed.
            self.totals_s[load] = fixed_s + total_s * load.slowness
            self.costs[load] = Cost(wait_s, prefill_s, eviction_s, fixed_s + batch_s, miss_s, split_s)

    def _prefill_work(self) -> dict[GroupLoad, float]:
        """The `tail_cost` on each group. Most groups have cached equally much, so it is computed once for those."""
        demand = self._demand
        by_blocks: dict[int, float] = {}
        work = {}
        holders = _only(demand.kv_holder, [*self._cached_blocks])
        for load, blocks in self._cached_blocks.items():
            if load.stored.blocks or load.orphans or load in holders:
                work[load] = prefill_work(demand, load, blocks)
                continue
            if blocks not in by_blocks:
                by_blocks[blocks] = prefill_work(demand, load, blocks)
            work[load] = by_blocks[blocks]
        return work

    def _homes(self, groups: Sequence[GroupLoad]) -> tuple[Sequence[GroupLoad], float]:
        """The groups that all routers prefer for this conversation, and the `tail_cost` of the conversation's own
        tokens. No group if there is nothing to agree on.

        A rendezvous hash names the home. A lost worker's holder takes its place for the conversation's next turn.
        Later turns may go to either, or the holder would keep the load of two workers.
        """
        demand = self._demand
        needs_no_cache = demand.brings_kv or groups[0].lifecycle.known.worker_type == "decode"
        if needs_no_cache or not self._traffic.foreign_share:
            return (), 0.0
        position = self._traffic.first_own_block(demand.blocks, self._longest)
        if position >= len(demand.blocks):
            return (), 0.0
        key = demand.blocks[position]
        scores = [key * load.hash_seed % HASH_MODULUS for load in groups]
        home = groups[scores.index(max(scores))]
        own_work = tail_cost(demand.context_tokens - demand.tokens_in(position), demand.context_tokens)
        if (holder := self._holder_beside(home, position)) is None:
            return [home], own_work
        has_arrived = self._cached_blocks[holder] > position
        return [holder, home] if has_arrived else [holder], own_work

    def _holder_beside(self, home: GroupLoad, position: int) -> GroupLoad | None:
        """The holder of the lost worker on which the conversation ran, if it has room.

        If this router has not seen the conversation there, another one may have. So a holder also takes that worker's
        place in the hash. ``position``: that of the hash's key among the prompt's blocks.
        """
        key = self._demand.blocks[position]
        home_score = key * home.hash_seed % HASH_MODULUS
        evidence: dict[GroupLoad, tuple[int, int]] = {}
        for holder, blocks in self._orphaned_blocks.items():
            score = max(key * orphan.hash_seed % HASH_MODULUS for orphan in holder.orphans)
            ran_there = blocks > max(position, self._cached_blocks[home])
            has_moved_on = self._longest > max(position, blocks, self._cached_blocks[holder])
            if (ran_there or score > home_score) and not has_moved_on:
                evidence[holder] = max(position, blocks), score
        best = max(evidence, key=evidence.__getitem__, default=None)
        return best if best is not None and _has_room(self._demand, best, self._traffic) else None

    def credit_after(self, chosen: GroupLoad) -> float:
        """The prefix's credit once the request has gone to ``chosen``. A copy uses it up."""
        if self._cached_blocks[chosen] < self._longest:
            return 0.0
        paid = self.costs[chosen]
        if paid.wait_s:  # a burst, whose next requests even out the load without any copy
            return self.credit_s
        paid_s = paid.miss_s + paid.split_s
        elsewhere_s = [
            cost.prefill_s + cost.eviction_s + cost.decode_s
            for cost in self.costs.values()
            if cost.miss_s + cost.split_s > paid_s
        ]
        if not elsewhere_s:
            return self.credit_s
        # Some group is always less busy by chance, so the best one would earn every prefix a copy.
        accepted_s = paid.prefill_s + paid.eviction_s + paid.decode_s - statistics.median_low(elsewhere_s)
        return self.credit_s + accepted_s / (1 - self._traffic.foreign_share)


def _has_room(demand: Demand, holder: GroupLoad, traffic: Traffic) -> bool:
    """Whether a lost worker's holder can run the request beside those that other routers send it at the same moment.

    No report shows those yet, so they are taken to be like ours. A queue alone is no lack of room: it may be the burst
    of resumes, which need no prefill.
    """
    foreign_per_own = traffic.foreign_share / (1 - traffic.foreign_share)
    lacks_kv = holder.excess(demand.tokens + int(foreign_per_own * holder.tokens)) > 0
    lacks_place = 0 < holder.places < (1 + foreign_per_own) * holder.requests + 1
    queues_for_kv = holder.lifecycle.is_kv_full and holder.lifecycle.queued_requests > 0
    return not (lacks_kv or lacks_place or queues_for_kv)


def miss_factor(traffic: Traffic, target: GroupLoad) -> float:
    """For how many times its own duration a request should wait to avoid a cache miss. See `Cost.miss_s`."""
    return 1 + 2 * EVICTED_TURNS_SHARE * traffic.later_turns * target.turnover


def prefill_tokens(demand: Demand, load: GroupLoad, cached_blocks: int) -> float:
    """The work before the request's next token on a group that has ``cached_blocks`` of its prompt in the KV pool."""
    computed, promoted = _missing_tokens(demand, load, cached_blocks)
    return computed + load.promotion_share * promoted


def prefill_work(demand: Demand, load: GroupLoad, cached_blocks: int) -> float:
    """`prefill_tokens` as a `tail_cost`. A promotion is a copy, so its time does not grow with the position."""
    computed, promoted = _missing_tokens(demand, load, cached_blocks)
    return tail_cost(computed, demand.context_tokens) + load.promotion_share * promoted


def _missing_tokens(demand: Demand, load: GroupLoad, cached_blocks: int) -> tuple[int, int]:
    """How many tokens of the context the group has to compute, and how many it promotes from its store."""
    if demand.brings_kv:
        return 0, 0
    cached = stored = cached_blocks and demand.tokens_in(cached_blocks)
    if demand.kv_holder == load.lifecycle.group:
        stored = demand.context_tokens
    elif load.stored.blocks or load.orphans:
        stored_blocks = max(load.stored.matched(demand.blocks), load.orphaned_blocks(demand.blocks))
        stored = max(cached, demand.tokens_in(stored_blocks))
    return demand.context_tokens - stored, stored - cached


def _by_cost(demand: Demand, groups: Sequence[GroupLoad], rules: Rules) -> Iterator[Choice]:
    if len(groups) == 1:
        yield Choice(groups[0], takes_turn=rules.policy == "round_robin")
        return
    is_new = demand.cause is Cause.ARRIVAL
    if is_new and (_has_thresholds(rules.args) or rules.policy not in _FOLLOW_PREFIXES):
        demand = demand._replace(blocks=())  # the filters have had the last word on prefixes
    comparison = Comparison(demand, groups, rules)
    totals_s = comparison.totals_s
    best = min(groups, key=totals_s.__getitem__)
    least_prefill_s = (demand.context_tokens - comparison.cached_tokens) * best.speed.prefill_token_s
    limit_s = totals_s[best] + TIE_SHARE * least_prefill_s
    tied = [load for load, total_s in totals_s.items() if total_s <= limit_s]
    first = _next_in_turn(tied, rules)
    yield Choice(first, len(tied) > 1, comparison)
    yield from (Choice(load) for load in sorted(groups, key=totals_s.__getitem__) if load is not first)


def _next_in_turn(groups: Sequence[GroupLoad], rules: Rules) -> GroupLoad:
    turn = rules.turn
    return min([load for load in groups if load.lifecycle.group > turn] or groups, key=attrgetter("lifecycle.group"))


# ---- the filters: each is a preference, and is skipped if it would leave no group ------------------------------------

Groups = Sequence[GroupLoad]


def has_capacity(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    tokens, adapter = demand.tokens, demand.adapter
    return [load for load in groups if load.can_run(tokens, adapter)]


def is_current(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """An outdated worker gets only what no current one can start soon. If no worker can, all of them share the wait."""
    if not any(load.lifecycle.known.is_outdated for load in groups):
        return groups
    soon = _starting_soon(groups, rules)
    return [load for load in soon if not load.lifecycle.known.is_outdated] or soon


def is_sound(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """A group that has failed an audit gets only what no other can start soon. If most have, audits may be wrong."""
    sound = [load for load in groups if "corruption" not in load.lifecycle.known.marks]
    is_minority_marked = len(sound) < len(groups) <= 2 * len(sound)
    return _starting_soon(sound, rules) if is_minority_marked and rules.args.on_corruption != "report" else groups


def _starting_soon(groups: Groups, rules: Rules) -> Groups:
    free = [load for load in groups if not load.is_full and not load.lifecycle.suspicions]
    return [load for load in free if load.prefills_end_at - rules.now < SOON_S]


def has_equal_weights(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """A response that moves to unknown weights may change its model, and is marked."""
    if (weights := demand.weights) is None:
        return groups
    equal = [load for load in groups if weights.compare(load.lifecycle.identity) is Match.EQUAL]
    return groups if len(equal) == len(groups) else has_capacity(demand, equal, rules)


def is_preferred(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    return has_capacity(demand, _only(demand.preferred_group, groups), rules)


def holds_kv(demand: Demand, groups: Groups, rules: Rules) -> Groups:
    """This outranks the cost, because recomputed KV rounds differently, and may change the rest of a response."""
    holders = [load for load in _only(demand.kv_holder, groups) if not load.lifecycle.is_slow]
    holders = [load for load in holders if not load.orphans or _has_room(demand, load, rules.traffic)]
    return has_capacity(demand, holders, rules)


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
    blocks = demand.blocks
    cached = {load: max(load.lifecycle.prompts.matched(blocks), load.orphaned_blocks(blocks)) for load in groups}
    longest, fewest = max(cached.values()), min(load.all_requests for load in groups)
    if longest <= (CACHE_THRESHOLD if args.cache_threshold is None else args.cache_threshold) * len(blocks):
        return groups
    margin = BALANCE_ABS_THRESHOLD if args.balance_abs_threshold is None else args.balance_abs_threshold
    factor = BALANCE_REL_THRESHOLD if args.balance_rel_threshold is None else args.balance_rel_threshold
    most_requests = max(fewest + margin, factor * fewest)
    return [load for load in groups if cached[load] == longest and load.all_requests <= most_requests]


FILTERS: dict[Cause, tuple[Callable[[Demand, Groups, Rules], Groups], ...]] = {
    Cause.ARRIVAL: (
        is_sound,
        is_current,
        is_preferred,
        in_role,
        resumes_exactly,
        is_fast,
        by_policy,
        has_capacity,
        by_thresholds,
    ),
    Cause.FAILOVER: (
        is_sound,
        is_current,
        has_equal_weights,
        is_preferred,
        holds_kv,
        in_role,
        resumes_exactly,
        is_fast,
        has_capacity,
    ),
    Cause.RETRY: (is_sound, is_current, has_equal_weights, is_fast, has_capacity),
    # The callers of these check a group's capacity themselves, more exactly than `has_capacity` does.
    Cause.QUEUE_MOVE: (is_sound, is_current, has_equal_weights, is_fast, is_untried, holds_kv),
    Cause.RETRACTION: (is_sound, has_equal_weights, is_fast, holds_kv),
    Cause.RELIEF: (is_sound, is_current, has_equal_weights, holds_kv),
    Cause.HANDOFF: (is_fast,),
}
_FOLLOW_PREFIXES = ("cache_aware", "manual")


def _has_thresholds(args: FailoverSettings) -> bool:
    return (args.cache_threshold, args.balance_abs_threshold, args.balance_rel_threshold) != (None, None, None)


def _only(group: int | None, groups: Groups) -> Groups:
    return [] if group is None else [load for load in groups if load.lifecycle.group == group]
