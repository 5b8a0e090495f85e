"""Chooses the group for a request, by --policy.

By default that is the group that has the prompt's prefix cached, unless it is full or much busier than another.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Literal

from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.weights_name import CHANGING, WeightsName

#: the policies that follow routing keys
KEYED_POLICIES = frozenset({"manual", "session_aware"})
#: how many routing keys are remembered
MAX_ROUTING_KEYS = 1 << 18
#: as in sglang-router; otherwise one short system prompt would send all requests to one worker
DEFAULT_CACHE_THRESHOLD = 0.3
#: for comparing a worker that does not report the size of its KV cache
ASSUMED_CAPACITY_TOKENS = 500_000
#: A group that is this many times slower than others gets only the requests for which they have no capacity.
VERY_SLOW_FACTOR = 3.0

#: A request that may generate fewer tokens than this finishes on its prefill group.
MIN_DECODE_TOKENS = 16

#: What a group prefers to do under PD disaggregation. Every group can do both.
PdRole = Literal["prefill", "decode"]


@dataclass
class GroupLoad:
    """What is in flight on one group. The frontend counts it itself, so it is never out of date."""

    lifecycle: GroupLifecycle
    #: how many tokens of KV the group can hold (SGLang's max_total_num_tokens)
    capacity_tokens: int
    #: how many requests the group runs at once (--max-running-requests); 0 if that is unknown
    places: int = 0
    requests: int = 0
    tokens: int = 0
    #: how many of this frontend's requests have ended on it
    ended_requests: int = 0
    #: ``requests`` at the last polls, because a group's load report is as old as that
    recent_requests: deque[int] = field(default_factory=lambda: deque(maxlen=4))

    @property
    def prompts(self) -> PrefixIndex:
        return self.lifecycle.prompts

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
    def kv_share(self) -> float:
        return self.tokens / (self.capacity_tokens or ASSUMED_CAPACITY_TOKENS)

    def has_kv_for(self, tokens: int) -> bool:
        """Whether the group can hold ``tokens`` more without evicting KV that it uses."""
        return self.tokens + tokens <= self.capacity_tokens

    def fits(self, tokens: int) -> bool:
        """Whether the group can run a request of ``tokens`` at once."""
        return self.has_place and self.has_kv_for(tokens)

    def takes(self, tokens: int) -> bool:
        """An idle group takes any request: one that is larger than every group would wait for ever otherwise."""
        return self.requests == 0 or self.fits(tokens)


class RequestRouter:
    """Chooses among the groups that serve. The caller adds a group when it is ready, and removes it when it is gone."""

    def __init__(self, args: FailoverSettings, rng: Random | None = None, is_prefill: bool = False) -> None:
        """``rng``: the source of random choices. ``is_prefill``: choose among external prefill workers, and not among
        all other groups."""
        self._args = args
        self._policy = (args.prefill_policy if is_prefill else args.decode_policy) or args.policy
        if is_prefill and self._policy == "session_aware":
            self._policy = "cache_aware"  # no routing key comes here, but a session's prompts share their prefix
        self._is_prefill = is_prefill
        self._random = rng or Random()
        self._loads: dict[int, GroupLoad] = {}
        #: The mean tokens of this frontend's requests. Those of other clients are assumed to be alike.
        self._mean_tokens = 1.0
        #: the last choice of round robin
        self._last = -1
        #: the group of each routing key; the one used last comes last
        self._keys: OrderedDict[str, int] = OrderedDict()
        #: see `kv.disaggregation.roles`; a group without a role does both
        self.roles: dict[int, PdRole] = {}
        #: the largest KV pool of all groups so far
        self._largest_pool_tokens = 0

    @property
    def groups(self) -> dict[int, GroupLoad]:
        """The groups that serve."""
        return {group: load for group, load in self._loads.items() if self._serves(load.lifecycle)}

    def requests_on(self, group: int) -> int:
        """How many of this frontend's requests a group has, whether or not it gets new ones."""
        load = self._loads.get(group)
        return 0 if load is None else load.requests

    def is_full(self, group: int) -> bool:
        return self._loads[group].is_full

    def any_serves(self) -> bool:
        return any(self._serves(load.lifecycle) for load in self._loads.values())

    def _serves(self, lifecycle: GroupLifecycle) -> bool:
        return lifecycle.serves and (lifecycle.known.worker_type == "prefill") == self._is_prefill

    def add(self, lifecycle: GroupLifecycle, capacity_tokens: int, places: int = 0) -> None:
        assert lifecycle.group not in self._loads, f"{lifecycle} is added twice"
        self._loads[lifecycle.group] = GroupLoad(lifecycle, capacity_tokens, places)
        self._largest_pool_tokens = max(self._largest_pool_tokens, capacity_tokens)

    def remove(self, group: int) -> None:
        del self._loads[group]

    def transfer_affinity(self, group: int, preferred_group: int) -> None:
        """Route the prefixes of a lost group to ``preferred_group``, which has the replica of its KV."""
        lost = self._loads[group]
        if (inherits := self.with_weights(lost.lifecycle.weights).get(preferred_group)) is not None:
            inherits.prompts.add(lost.prompts.blocks)

    def with_weights(self, weights: WeightsName, role: PdRole | None = None) -> dict[int, GroupLoad]:
        """The groups that serve ``weights``, and do the work of ``role`` if one is given.

        All serving groups have the same weights, except during a rolling update (`weights.rolling_plan`)."""
        loads = self._loads.items()
        groups = {
            group: load for group, load in loads if self._serves(load.lifecycle) and load.lifecycle.weights == weights
        }
        return fit_for(role, groups, self.roles) if role is not None and self.roles else groups

    def choose(
        self,
        blocks: Sequence[int],
        tokens: int = 0,
        spread: bool = False,
        weights: WeightsName = CHANGING,
        role: PdRole | None = None,
        exact: bool = False,
        among: Collection[GroupLifecycle] | None = None,
    ) -> int | None:
        """The group for a prompt of these blocks (`block_hashes`), or None if no group serves ``weights``.

        ``tokens``: how much KV the request may need. In a group without that capacity it would wait, or evict others.
        ``spread``: ignore prefixes and take the least busy group. Migrated requests need that, or all requests of a
        lost group would land on one other group. ``exact``: prefer groups that can resume every request exactly.
        ``among``: the only candidates, if not all groups are.
        """
        groups = self.with_weights(weights)
        if among is not None:
            groups = {group: load for group, load in groups.items() if load.lifecycle in among}
        if role is not None and self.roles:
            groups = fit_for(role, groups, self.roles)
        if exact:
            better = {
                group: load for group, load in groups.items() if load.lifecycle.known.exact and load.takes(tokens)
            }
            groups = better or groups
        return self._by_policy(groups, blocks, tokens, spread)

    def _by_policy(self, groups: dict[int, GroupLoad], blocks: Sequence[int], tokens: int, spread: bool) -> int | None:
        if len(groups) < 2:
            return next(iter(groups), None)
        groups = without_slow(groups, may_try=not spread)
        if any(load.lifecycle.foreign_requests for load in groups.values()):
            ours = sum(load.requests for load in groups.values())
            self._mean_tokens = sum(load.tokens for load in groups.values()) / ours if ours else 1.0
        least = min(groups, key=self._busy)
        if spread or len(groups) == 1:
            return least
        if (chosen := self._without_prefix(groups)) is not None:
            return chosen
        best, matched = least, 0
        for group, load in groups.items():
            if (hits := load.prompts.matched(blocks)) > matched:
                best, matched = group, hits
        if matched <= self._cache_threshold * len(blocks):
            return least
        if best != least and (self._much_busier(best, least) or self._only_fits(least, best, tokens)):
            return least
        return best

    @property
    def _cache_threshold(self) -> float:
        if (given := self._args.cache_threshold) is not None:
            return given
        return DEFAULT_CACHE_THRESHOLD

    def _without_prefix(self, groups: Collection[int]) -> int | None:
        """The choice of a policy that does not look at prompts; None if this one does."""
        if self._policy == "round_robin":
            self._last = min((group for group in groups if group > self._last), default=min(groups))
            return self._last
        if self._policy == "random":
            return self._random.choice([*groups])
        if self._policy in ("power_of_two", "session_aware"):
            return self._less_busy_of_two(groups)
        return None

    def _less_busy_of_two(self, groups: Collection[int]) -> int:
        return min(self._random.sample([*groups], min(2, len(groups))), key=self._busy)

    def for_unparsed(self, key: str | None) -> int | None:
        """The group for a request of which only the routing key is known; None: any that is little busy."""
        if (group := self.of_key(key)) is not None:
            return group
        return self._without_prefix(without_slow(groups)) if (groups := self.groups) else None

    def of_key(self, key: str | None) -> int | None:
        """The group to which all requests with this routing key go (manual, session_aware), while it serves."""
        if key is None or self._policy not in KEYED_POLICIES or not (groups := self.groups):
            return None
        group = self._keys.pop(key, -1)
        if group not in without_slow(groups, may_try=False):
            groups = without_slow(groups)
            group = self._random.choice([*groups]) if self._policy == "manual" else self._less_busy_of_two(groups)
        self._keys[key] = group
        if len(self._keys) > MAX_ROUTING_KEYS:
            self._keys.popitem(last=False)
        return group

    def started(self, group: int, tokens: int, blocks: Sequence[int]) -> None:
        load = self._loads[group]
        load.requests += 1
        load.tokens += tokens
        load.lifecycle.needs_speed_trial = False
        # A decode worker gets the KV of all prompts from prefill workers.
        if load.lifecycle.known.worker_type != "decode":
            load.prompts.remember(blocks)

    def finished(self, group: int, epoch: int, tokens: int, has_ended: bool = False) -> None:
        """The request has left the group.
        Nothing is counted if the group is gone, or has come back as another epoch."""
        load = self._loads.get(group)
        if load is None or load.lifecycle.epoch != epoch:
            return
        load.requests -= 1
        load.ended_requests += has_ended
        load.tokens -= tokens
        assert load.requests >= 0 and load.tokens >= 0, f"load of group {group} below zero"

    def forget_prefixes(self, group: int) -> None:
        """Stop routing by this group's prefixes, because it gets other weights or is cordoned."""
        self._loads[group].prompts.blocks.clear()

    def has_capacity(self, tokens: int, weights: WeightsName = CHANGING, role: PdRole | None = None) -> bool:
        """Whether a group with ``weights`` can run a request of ``tokens`` at once."""
        return any(load.takes(tokens) for load in self.with_weights(weights, role).values())

    def _busy(self, group: int) -> tuple[float, float, int, int]:
        """A group with a free place comes first, and then the one with the smallest share of its KV in use."""
        load = self._loads[group]
        tokens = load.tokens + load.lifecycle.foreign_requests * self._mean_tokens
        crowding = 0.0 if load.has_place else load.all_requests / load.places
        capacity: float = load.capacity_tokens
        if (reduced := load.lifecycle.reduced) is not None:  # with --max-total-tokens, its pool has not shrunk
            capacity = min(capacity, reduced.share * self._largest_pool_tokens)
        return (crowding, tokens / (capacity or ASSUMED_CAPACITY_TOKENS), load.all_requests, group)

    def _only_fits(self, group: int, other: int, tokens: int) -> bool:
        return self._loads[group].fits(tokens) and not self._loads[other].fits(tokens)

    def _much_busier(self, group: int, least: int) -> bool:
        return much_busier(self._loads[group].all_requests, self._loads[least].all_requests, self._args)


def much_busier(busy: int, idle: int, args: FailoverSettings) -> bool:
    """Whether one group or rank has so many more requests than another that a cached prefix does not count."""
    return busy - idle > args.balance_abs_threshold and busy > args.balance_rel_threshold * idle


def without_slow(groups: dict[int, GroupLoad], may_try: bool = True) -> dict[int, GroupLoad]:
    """The candidates for a request. A slow group's share of the requests shrinks with its speed, while others have
    capacity. ``may_try``: the request may serve to find out whether an idle group is still slow."""
    if not (slow := {group: load for group, load in groups.items() if load.lifecycle.is_slow}):
        return groups
    if may_try:
        for group, load in slow.items():
            if load.lifecycle.needs_speed_trial and not load.all_requests:
                return {group: load}
    fast = {group: load for group, load in groups.items() if group not in slow}
    # If these lack KV after all, `core.rebalance` moves what is queued to the slow group.
    if not (free := [load.all_requests for load in fast.values() if not load.is_full]):
        return groups
    return fast | {
        group: load
        for group, load in slow.items()
        if load.lifecycle.slowdown < VERY_SLOW_FACTOR and (load.all_requests + 1) * load.lifecycle.slowdown <= min(free)
    }


def fit_for(role: PdRole, groups: Mapping[int, GroupLoad], roles: Mapping[int, PdRole]) -> dict[int, GroupLoad]:
    """The groups that have this role or no role. If there are none, all groups."""
    fit = {group: load for group, load in groups.items() if roles.get(group, role) == role}
    return fit or dict(groups)


def role_for(entry: Entry) -> PdRole:
    """Whether the request needs a prefill group or a decode group next."""
    return "decode" if entry.delivered and is_worth_handoff(entry) else "prefill"


def is_worth_handoff(entry: Entry) -> bool:
    """Whether the response may be long enough for a handoff to pay."""
    # 0: the request has no limit of its own.
    return not entry.max_new_tokens or entry.max_new_tokens - len(entry.delivered) >= MIN_DECODE_TOKENS
