"""Counts the load of each group, remembers where prompts and routing keys went, and asks `core.placement`."""

from __future__ import annotations

import hashlib
import heapq
import logging
import math
import statistics
from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from random import Random

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import ASSUMED_CAPACITY_TOKENS, GroupLoad, PdRole, Speed
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.placement import (
    Cause,
    Choice,
    Demand,
    Rules,
    is_current,
    is_fast,
    place,
    prefill_tokens,
    prefill_work,
)
from sglang_kevlar.core.prefill_time import tail_cost
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.traffic import Traffic
from sglang_kevlar.core.weights_name import WeightsName

logger = logging.getLogger(__name__)

#: the policies that follow routing keys
KEYED_POLICIES = frozenset({"manual", "session_aware"})
#: how many routing keys are remembered
MAX_ROUTING_KEYS = 1 << 18
#: The groups' turnovers decay in steps of this size, so that most requests touch only their own group.
TURNOVER_STEP = 1 / 64
#: Hardware that has had no request for this long is measured again, or one bad sample could keep it idle for ever.
SPEED_LIFETIME_S = 300.0
#: The log has the costs of the chosen group, and of so many of the next best.
LOGGED_ALTERNATIVES = 3
#: A request that may generate fewer tokens than this finishes on its prefill group.
MIN_DECODE_TOKENS = 16


class RequestRouter:
    """The caller adds a group when it is ready, and removes it when it is gone."""

    def __init__(self, args: FailoverSettings, rng: Random | None = None, is_prefill: bool = False) -> None:
        """``rng``: the source of random choices. ``is_prefill``: choose among external prefill workers, and not among
        all other groups."""
        self._args = args
        self.policy = (args.prefill_policy if is_prefill else args.decode_policy) or args.policy
        if is_prefill and self.policy == "session_aware":
            self.policy = "cache_aware"  # no routing key comes here, but a session's prompts share their prefix
        self._is_prefill = is_prefill
        self._random = rng or Random()
        self._loads: dict[int, GroupLoad] = {}
        #: those of borrowed groups, which never count as serving (`core.borrowing`)
        self._borrowed: dict[int, GroupLoad] = {}
        self._turn = -1
        self.traffic = Traffic()
        #: `Traffic.turnovers` when the groups' turnovers last decayed
        self._decayed_at = 0.0
        #: The one used last comes last.
        self._keys: OrderedDict[str, int] = OrderedDict()
        #: by `GroupLifecycle.hardware`
        self.speeds: defaultdict[str, Speed] = defaultdict(Speed)
        #: see `kv.disaggregation.roles`; a group without a role does both
        self.roles: dict[int, PdRole] = {}

    @property
    def groups(self) -> dict[int, GroupLoad]:
        """The groups that serve."""
        return dict(self._serving())

    def load_of(self, group: int) -> GroupLoad:
        """Of a group that was added, whether or not it gets new requests."""
        return self._loads.get(group) or self._borrowed[group]

    def _find(self, group: int) -> GroupLoad | None:
        return self._loads.get(group) or self._borrowed.get(group)

    def requests_on(self, group: int) -> int:
        return 0 if (load := self._find(group)) is None else load.requests

    def any_serves(self, weights: WeightsName | None = None) -> bool:
        return any(self._serving(weights))

    def _serving(self, weights: WeightsName | None = None) -> Iterator[tuple[int, GroupLoad]]:
        for group, load in self._loads.items():
            lifecycle = load.lifecycle
            is_of_kind = (lifecycle.known.worker_type == "prefill") == self._is_prefill
            if is_of_kind and lifecycle.state == "serving" and (weights is None or lifecycle.weights == weights):
                yield group, load

    def add(self, lifecycle: GroupLifecycle, capacity_tokens: int, places: int = 0, adapter_slots: int = 0) -> None:
        loads = self._borrowed if lifecycle.known.is_borrowed else self._loads
        assert lifecycle.group not in loads, f"{lifecycle} is added twice"
        load = loads[lifecycle.group] = GroupLoad(lifecycle, capacity_tokens, places, adapter_slots=adapter_slots)
        load.speed = self.speeds[lifecycle.hardware]
        load.stored = lifecycle.known.stored
        load.hash_seed = int.from_bytes(hashlib.sha256(lifecycle.known.key.encode()).digest()[:8])
        if capacity_tokens:
            load.lifecycle.prompts.capacity_tokens = load.stored.capacity_tokens = capacity_tokens

    def remove(self, group: int) -> None:
        loads = self._borrowed if group in self._borrowed else self._loads
        del loads[group]

    def with_weights(self, weights: WeightsName) -> dict[int, GroupLoad]:
        """All serving groups have the same weights, except during a rolling update (`weights.rolling_plan`)."""
        return dict(self._serving(weights))

    def in_role(self, entry: Entry, groups: dict[int, GroupLoad]) -> dict[int, GroupLoad]:
        """The groups that have the role that the request needs next, or no role. If there are none, all groups."""
        role = role_for(entry)
        return {group: load for group, load in groups.items() if self.roles.get(group, role) == role} or groups

    def _rules(self) -> Rules:
        return Rules(self._args, self.policy, self.roles, self._turn, self.traffic, self._random, clock.monotonic())

    def ranking(self, demand: Demand, groups: Iterable[GroupLoad]) -> Iterator[GroupLoad]:
        for choice in place(demand, [*groups], self._rules()):
            _log(demand, choice)
            yield choice.load

    def choose(self, demand: Demand, groups: Iterable[GroupLoad]) -> int | None:
        """The first of the `ranking`, for a request that does go there."""
        if (choice := next(place(demand, [*groups], self._rules()), None)) is None:
            return None
        if choice.takes_turn and demand.cause is Cause.ARRIVAL:
            self._turn = choice.load.lifecycle.group
        _log(demand, choice)
        if (comparison := choice.comparison) is not None:
            self.traffic.prompt_tokens.add(demand.context_tokens)
            self.traffic.cached_tokens.add(comparison.cached_tokens)
            if comparison.prefix:
                self.traffic.set_credit(comparison.prefix, comparison.credit_after(choice.load))
        if self.traffic.foreign_share:
            self.traffic.add_prompt(demand.blocks)
        return choice.load.lifecycle.group

    def for_unparsed(self, key: str | None) -> int | None:
        """The group for a request of which only the routing key is known."""
        group = self.of_key(key)
        return self.choose(Demand(Cause.ARRIVAL), self.groups.values()) if group is None else group

    def of_key(self, key: str | None) -> int | None:
        """The group to which all requests with this routing key go (manual, session_aware), while it serves."""
        if key is None or self.policy not in KEYED_POLICIES or not (groups := [*self.groups.values()]):
            return None
        group, rules = self._keys.pop(key, -1), self._rules()
        current = is_current(Demand(Cause.FAILOVER), groups, rules) or groups
        load = self._loads.get(group)
        is_outdated = load is not None and load.lifecycle.known.is_outdated and load not in current
        if is_outdated or load not in is_fast(Demand(Cause.FAILOVER), groups, rules):
            rules = rules._replace(policy="random" if self.policy == "manual" else self.policy)
            group = next(place(Demand(Cause.ARRIVAL), groups, rules)).load.lifecycle.group
        self._keys[key] = group
        if len(self._keys) > MAX_ROUTING_KEYS:
            self._keys.popitem(last=False)
        return group

    def started(self, group: int, demand: Demand, replicated_to: int | None = None) -> float:
        """Count a request that is sent to a group. Returns the tokens that it has to prefill there, by estimate."""
        load = self.load_of(group)
        cached_blocks = load.lifecycle.prompts.matched(demand.blocks)
        tokens = prefill_tokens(demand, load, cached_blocks)
        load.add(demand.tokens, demand.adapter)
        load.lifecycle.needs_speed_trial = False
        load.speed.used_at = now = clock.monotonic()
        if load.lifecycle.known.worker_type != "decode":  # a decode worker gets the KV of prompts from prefill workers
            prefill_s = prefill_work(demand, load, cached_blocks) * load.speed.prefill_token_s
            load.prefills_end_at = max(load.prefills_end_at, now) + prefill_s
            self.traffic.ttft_s.add(load.prefills_end_at - now)
            self.traffic.decode_s.add(self.traffic.output_tokens.value * load.speed.step_s)
            self.remember(load, demand.blocks)
        if replicated_to is not None and (holder := self._find(replicated_to)) is not None:
            holder.stored.remember(demand.blocks)
        return tokens

    def remember(self, load: GroupLoad, blocks: Sequence[int]) -> None:
        """Note that a group caches a prompt, and evicts others for it."""
        replaced_share = load.lifecycle.prompts.remember(blocks) / (load.capacity_tokens or ASSUMED_CAPACITY_TOKENS)
        load.turnover += replaced_share
        self.traffic.turnovers += replaced_share / max(1, len(self._loads))
        if self.traffic.turnovers - self._decayed_at >= TURNOVER_STEP:
            decay = math.exp(self._decayed_at - self.traffic.turnovers)
            self._decayed_at = self.traffic.turnovers
            for each in self._loads.values():
                each.turnover *= decay

    def finished(
        self,
        group: int,
        epoch: int,
        tokens: int,
        adapter: str | None = None,
        unused_tokens: int = 0,
        has_ended: bool = False,
    ) -> None:
        """The request has left the group, with ``unused_tokens`` of its prefill not done.
        Nothing is counted if the group is gone, or has come back as another epoch."""
        load = self._find(group)
        if load is None or load.lifecycle.epoch != epoch:
            return
        load.requests -= 1
        load.ended_requests += has_ended
        load.tokens -= tokens
        users = load.adapters.pop(adapter, 0)
        if users > 1:
            load.adapters[adapter] = users - 1
        unused_s = tail_cost(unused_tokens, tokens) * load.speed.prefill_token_s
        load.prefills_end_at = load.prefills_end_at - unused_s if load.requests else 0
        assert load.requests >= 0 and load.tokens >= 0, f"load of group {group} below zero"

    def forget_prefixes(self, group: int) -> None:
        """Stop routing by this group's prefixes, because it gets other weights or is cordoned."""
        self._loads[group].lifecycle.prompts.blocks = OrderedDict()  # an `OrphanedKv` keeps the old ones
        self._loads[group].stored.blocks.clear()

    def sample_requests(self) -> None:
        """Call this at a fixed interval, for `Traffic.foreign_share`."""
        own = sum(load.requests for load in self._loads.values())
        foreign = sum(load.lifecycle.foreign_requests for load in self._loads.values())
        if own or foreign:
            self.traffic.own_requests.add(own)
            self.traffic.foreign_requests.add(foreign)

    def update_speeds(self) -> None:
        """Follow the speed of each kind of hardware. That of an external worker is known only after a poll.

        Hardware without a measurement counts as the fastest, so that it gets the requests that measure it.
        """
        now = clock.monotonic()
        measured: defaultdict[str, list[float]] = defaultdict(list)
        for load in self._loads.values():
            load.speed = self.speeds[load.lifecycle.hardware]
            if load.all_requests:
                load.speed.used_at = now
            measured[load.lifecycle.hardware] += filter(None, [load.lifecycle.prefill_time.token_s])
        self.speeds = defaultdict(Speed, {hardware: self.speeds[hardware] for hardware in measured})
        for hardware, speed in self.speeds.items():
            if speed.used_at is not None and now - speed.used_at > SPEED_LIFETIME_S:
                speed.steps.clear()
                measured[hardware].clear()
        token_s = {hardware: statistics.median(samples) for hardware, samples in measured.items() if samples}
        fastest_token_s = min(token_s.values(), default=None)
        with_steps = [speed for speed in self.speeds.values() if speed.steps]
        fastest = min(with_steps or self.speeds.values(), key=lambda speed: speed.step_s, default=Speed())
        for hardware, speed in self.speeds.items():
            speed.prefill_token_s = token_s.get(hardware) or fastest_token_s or speed.prefill_token_s
            if not speed.steps:
                speed.assume_steps_of(fastest)


def _log(demand: Demand, choice: Choice) -> None:
    comparison = choice.comparison
    if comparison is None or not logger.isEnabledFor(logging.DEBUG):
        return
    totals_s = comparison.totals_s
    others = (load for load in totals_s if load is not choice.load)
    shown = [choice.load, *heapq.nsmallest(LOGGED_ALTERNATIVES, others, key=totals_s.__getitem__)]
    costs = (f"group {load.lifecycle.group} costs {totals_s[load]:.3f} s ({comparison.costs[load]})" for load in shown)
    logger.debug(
        "Placement (%s) of %d tokens, %d of them cached with a credit of %.3f s: %s",
        demand.cause.name.lower(),
        demand.context_tokens,
        comparison.cached_tokens,
        comparison.credit_s,
        "; ".join(costs),
    )


def role_for(entry: Entry) -> PdRole:
    """Whether the request needs a prefill group or a decode group next."""
    return "decode" if entry.delivered and is_worth_handoff(entry) else "prefill"


def is_worth_handoff(entry: Entry) -> bool:
    """Whether the response may be long enough for a handoff to pay."""
    # 0: the request has no limit of its own.
    return not entry.max_new_tokens or entry.max_new_tokens - len(entry.delivered) >= MIN_DECODE_TOKENS
