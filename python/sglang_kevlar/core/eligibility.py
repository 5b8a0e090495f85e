"""Which groups may run a request. `core.placement` chooses among them, and `core.waiting` says when."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass

from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import Absence
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.context_limits import ContextNeed, with_context
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.trials import SuspectTrials
from sglang_kevlar.core.weights_identity import Match, WeightsIdentity
from sglang_kevlar.core.weights_name import WeightsName

#: A request that this many groups have refused to resume tries no further one, and returns to its origin.
MAX_REFUSALS = 3

Loads = dict[int, GroupLoad]


@dataclass(eq=False, repr=False)
class Eligibility:
    """No method changes anything."""

    journal: Journal
    groups: ConnectedGroups
    trials: SuspectTrials

    # ---- for any request -----------------------------------------------------------------------------------------

    def is_served(self, request: InFlight) -> bool:
        """Whether a serving or a borrowed group has the weights for this request, and fits it."""
        needs_certain_weights = request.delivered_tokens or request.constraint is not None
        needs_certain_group = self.adapter_holders(request) is not None or self.needs_second_opinion(request)
        is_particular = needs_certain_weights or needs_certain_group
        if self.groups.limits.steps or is_particular:
            return bool(self._fitting(request))
        return self.groups.router.any_serves(self.weights_for(request.entry)) or bool(self.borrowable(request))

    def candidates(self, request: InFlight) -> Loads:
        """The groups by which the request `is_served`, except one that is kept for a suspect's trial."""
        return self._without_closed(self._fitting(request))

    def candidates_in_role(self, request: InFlight) -> Loads:
        return self.groups.router.in_role(request.entry, self.candidates(request))

    def borrowable(self, request: InFlight) -> Loads:
        """The borrowed groups that would run the request now; none while an own group is healthy and may run it."""
        groups = self.groups
        if not groups.is_borrowing() and not self.needs_second_opinion(request):
            return {}
        loads = {group: groups.router.load_of(group) for group in groups.borrowing.lenders_for(request)}
        weights = self.weights_for(request.entry)
        loads = {group: load for group, load in loads.items() if load.lifecycle.weights == weights}
        # A smaller group than the own one might end the response early.
        context_tokens = min(self._context_need(request).preferred, groups.limits.present.max_req_input_len)
        return with_context(context_tokens, _with_its_weights(request, loads))

    def needs_second_opinion(self, request: InFlight) -> bool:
        """Whether only a borrowed group may get this held request."""
        return (
            bool(request.entry.strikes) and self.trials.standing(request.entry.rid) is SuspectState.NEEDS_SECOND_OPINION
        )

    def weights_for(self, entry: Entry) -> WeightsName:
        """The name of the weights that a group must have to run this request."""
        return entry.weights if self.journal.serves(entry.weights) else self.journal.weights

    def lacks_weights(self, request: InFlight) -> bool:
        """Whether groups serve, but none with the weights on which this response began."""
        serving = self.groups.router.groups
        return bool(serving) and not _continuing(request, serving)

    def has_lost_adapter(self, request: InFlight) -> bool:
        """Whether a serving group has other files for the adapter on which this response began."""
        serving = (load.lifecycle for load in self.groups.router.groups.values())
        return any(request.compare_adapter(each) is Match.DIFFERENT for each in serving)

    def may_get_weights(self, request: InFlight) -> bool:
        """Whether a group has the weights on which this response began, or is due back and may have them then.

        Nothing says when an external worker returns, and a rollout replaces it for good.
        """
        needed = request.identity
        has_weights = any(_may_continue(request, needed, each.lifecycle) for each in self.groups.channels.values())
        return has_weights or self._is_any_due_back()

    def lacks_version(self, request: InFlight) -> bool:
        """Whether groups serve, but the request's constraint accepts none of them."""
        if request.constraint is None:
            return False
        serving = self.groups.router.with_weights(self.weights_for(request.entry))
        return bool(serving) and not any(_is_accepted(request, load.lifecycle) for load in serving.values())

    def may_get_version(self, request: InFlight) -> bool:
        """Whether a group that the request's constraint accepts is only suspect, or one is due back."""
        suspects = (each.lifecycle for each in self.groups.channels.values() if each.lifecycle.suspicions)
        return any(_may_serve(each) and _is_accepted(request, each) for each in suspects) or self._is_any_due_back()

    def _is_any_due_back(self) -> bool:
        away = (each.lifecycle for each in self.groups.worker_groups.all_known() if each.is_supervised)
        return any(not each.is_cordoned and not each.is_up_to_date for each in away)

    def must_start_again(self, request: InFlight) -> bool:
        """Whether a request that is on no group has tokens of weights that are gone, of which its client has none."""
        if not (request.entry.delivered and request.may_start_again):
            return False
        if not self.journal.serves(request.entry.weights):
            return _is_unbound(request)
        return self.lacks_weights(request)

    @staticmethod
    def may_begin_anew(request: InFlight) -> bool:
        """Whether a request that is on no group may get its whole response from other weights."""
        return _is_unbound(request) and (not request.entry.delivered or request.may_start_again)

    def adapter_holders(self, request: InFlight) -> frozenset[int] | None:
        """The external workers that have the request's adapters, and serve or are only suspect. No other group gets
        the request. None if any group may."""
        if request.adapter is None:
            return None
        lifecycles = (channel.lifecycle for channel in self.groups.channels.values())
        return self._holders_among(request.adapters, filter(_may_serve, lifecycles))

    def unloaded_adapter(self, request: InFlight) -> str | None:
        """An adapter of the request that is known to be gone, so that a wait would be in vain."""
        if request.adapter is None:
            return None
        return next((name for name in request.adapters if self._absence(name) is Absence.UNLOADED), None)

    def _holders_among(self, adapters: Iterable[str], lifecycles: Iterable[GroupLifecycle]) -> frozenset[int] | None:
        known = {each.group: each.adapters for each in lifecycles}
        of_all: frozenset[int] | None = None
        for name in adapters:
            holders = frozenset(self.groups.worker_groups.adapters.holders(name, known))
            if holders or self._absence(name) is not Absence.UNKNOWN:
                of_all = holders if of_all is None else of_all & holders
        return of_all

    def _absence(self, adapter: str) -> Absence:
        connected = (channel.lifecycle.adapters for channel in self.groups.channels.values())
        return self.groups.worker_groups.adapters.absence(adapter, connected, clock.monotonic())

    def size_class(self, request: InFlight) -> Hashable:
        """Equal for requests that fit the same groups."""
        limits = self.groups.limits
        return limits.size_class(self._context_need(request)) if limits.steps else None

    def _fitting(self, request: InFlight) -> Loads:
        borrowable = self.borrowable(request)
        if borrowable or self.needs_second_opinion(request):
            return borrowable
        limits = self.groups.limits
        loads = _with_its_weights(request, self.groups.router.with_weights(self.weights_for(request.entry)))
        if (holders := self.adapter_holders(request)) is not None:
            loads = {group: load for group, load in loads.items() if group in holders}
        if limits.steps:
            loads = limits.candidates(self._context_need(request), loads)
        return _with_weights_of_call(request, loads) or loads

    def _without_closed(self, loads: Loads) -> Loads:
        closed = self.trials.closed_group
        return loads if closed is None else {group: load for group, load in loads.items() if group != closed}

    def _context_need(self, request: InFlight) -> ContextNeed:
        least, preferred = request.context_need(self.groups.limits.full.max_req_input_len)
        return ContextNeed(max(least, request.min_context_tokens), max(preferred, request.min_context_tokens))

    # ---- for a request that is on a group ------------------------------------------------------------------------

    def may_migrate(self, request: InFlight) -> bool:
        """Whether a running request may migrate now: its client still waits, and another group can resume it."""
        is_wanted = not request.ended and not request.abort_requested
        return is_wanted and self.journal.is_migratable(request.entry)

    def may_move(self, request: InFlight) -> bool:
        """Whether a request that has no output from its group yet can go to another one instead."""
        return request.may_be_sent_again and not request.is_kept_by_pod and self.may_migrate(request)

    def migrates_safely(self, request: InFlight) -> bool:
        """Whether a running request keeps its progress in a migration, and risks no error."""
        is_exact = self._channel_of(request).lifecycle.known.exact or not request.needs_exact_group
        return is_exact and request.resumes_reliably and not request.is_kept_by_pod and self.may_migrate(request)

    def supporting(self, request: InFlight, loads: Loads, must_leave: bool = False) -> Loads:
        """Those of ``loads`` to which a request may move by choice: they have its weights and its adapter, and support
        its context or all that its group does. ``must_leave``: its group cannot finish it, however healthy it looks."""
        if len(request.refused_by) >= MAX_REFUSALS:
            return {}
        loads = self._without_closed(_with_weights_of_call(request, _with_its_weights(request, loads)))
        if not must_leave:
            loads = self.without_doubtful_weights(request, loads)
        if request.refused_by:
            loads = {group: load for group, load in loads.items() if load.lifecycle not in request.refused_by}
        loads = self._with_its_adapter(request, loads)
        if not self.groups.limits.steps:
            return loads
        source = self._channel_of(request).lifecycle
        return with_context(min(self._context_need(request).preferred, source.max_context_tokens), loads)

    def _with_its_adapter(self, request: InFlight, loads: Loads) -> Loads:
        if request.adapter is None:
            return loads
        # A group that leaves still shows which files are the present ones.
        holders = self._holders_among(request.adapters, (each.lifecycle for each in self.groups.channels.values()))
        if holders is None:
            return loads
        runs_replaced_files = request.entry.had_token and request.attempt.group not in holders
        return {} if runs_replaced_files else {group: load for group, load in loads.items() if group in holders}

    def without_doubtful_weights(self, request: InFlight, loads: Loads) -> Loads:
        """Those of ``loads`` that are known to have a stream's weights and adapter files; all, if it cannot finish on
        the group that it runs on, or has just left."""
        needed = request.needed_weights
        if needed is None or request.target_compares_weights:
            return loads
        home = self._channel_of(request).lifecycle if request.entry.had_token else self.origin_of(request)
        if home is None or not _can_finish_streams(home):
            return loads

        def is_certain(target: GroupLifecycle) -> bool:
            if target is home or (home.known.is_supervised and target.known.is_supervised):
                return True
            has_weights = needed.compare(target.identity) is Match.EQUAL or _holds_kv_of(home, target)
            return has_weights and request.compare_adapter(target) is Match.EQUAL

        return {group: load for group, load in loads.items() if is_certain(load.lifecycle)}

    def able_to_take(self, request: InFlight, loads: Sequence[GroupLoad]) -> list[GroupLoad]:
        """Those of ``loads`` that could run a request in place of its group."""
        if not loads:
            return []
        entry, router = request.entry, self.groups.router
        able = router.in_role(entry, router.with_weights(self.weights_for(entry)))
        if self.journal.other_weights is not None and _may_switch_weights(request):
            able |= router.in_role(entry, router.with_weights(self.journal.weights))
        able = self.supporting(request, able | self.borrowable(request))
        source = self._channel_of(request)
        targets = (load for load in loads if load.lifecycle.group in able)
        return [load for load in targets if _can_replace(self.groups.channel(load.lifecycle.group), source)]

    def origin_of(self, request: InFlight) -> GroupLifecycle | None:
        """The group that the request was taken from, if that can still run it. It may be drained."""
        origin, entry = request.origin, request.entry
        if origin is None or origin in request.refused_by:
            return None
        has_name = origin.weights == self.weights_for(entry)
        needed = request.needed_weights
        has_weights = has_name and (needed is None or _may_continue(request, needed, origin))
        is_sound = origin.is_up_to_date and not origin.is_updating_weights and "audit" not in origin.known.drains
        return origin if has_weights and is_sound and _is_accepted(request, origin) else None

    def _channel_of(self, request: InFlight) -> Channel:
        return self.groups.channel(request.attempt.group)


def _may_serve(lifecycle: GroupLifecycle) -> bool:
    is_only_suspect = lifecycle.is_up_to_date and bool(lifecycle.suspicions) and not lifecycle.is_cordoned
    return lifecycle.known.worker_type != "prefill" and (lifecycle.serves or is_only_suspect)


def _can_finish_streams(lifecycle: GroupLifecycle) -> bool:
    """A stall, corruption and the end of a drain's grace period count as a crash. A removal or a shutdown does not."""
    is_drain_due = any(migrates_at <= clock.monotonic() for migrates_at in lifecycle.known.drains.values())
    is_stuck = lifecycle.is_stalled or lifecycle.held_up
    return lifecycle.is_up_to_date and not (is_stuck or is_drain_due or lifecycle.is_updating_weights)


def _holds_kv_of(home: GroupLifecycle, target: GroupLifecycle) -> bool:
    """Whether ``target`` is the sibling that holds the KV of ``home``. They have then compared their weights."""
    return home.sibling is not None and target.sibling is not None and home.sibling.holder == target.sibling.server


def _can_replace(target: Channel, source: Channel) -> bool:
    """A request that one group has accepted may not be fit for another kind of group, or for a network."""
    loses_exactness = source.lifecycle.known.exact and not target.lifecycle.known.exact
    # What cannot be sent to a borrowed group returns (`Dispatcher.take_back`).
    leaves_host = target.remote and not source.remote and not target.lifecycle.known.is_borrowed
    lacks_replica = target.lifecycle.sibling is not None and target.lifecycle.sibling.is_healthy is False
    return target is not source and not (loses_exactness or leaves_host or lacks_replica)


def _may_switch_weights(request: InFlight) -> bool:
    """Whether a queued request may begin with the current weights instead. The requests of a batch share theirs."""
    return not request.entry.delivered and _is_unbound(request)


def _is_unbound(request: InFlight) -> bool:
    call = request.call
    return call is None or (call.requests == [request.entry.rid] and call.constraint is None)


def _is_accepted(request: InFlight, group: GroupLifecycle) -> bool:
    return request.constraint is None or request.constraint.accepts(group)


def _with_its_weights(request: InFlight, loads: Loads) -> Loads:
    """Those of ``loads`` that the request's constraint accepts, and on which its response may continue."""
    if (constraint := request.constraint) is not None:
        loads = {group: load for group, load in loads.items() if constraint.accepts(load.lifecycle)}
    return _continuing(request, loads)


def _continuing(request: InFlight, loads: Loads) -> Loads:
    """Those of ``loads`` on which the request's response may continue."""
    if request.entry.spans_update:
        return {group: load for group, load in loads.items() if not load.lifecycle.has_replaced_weights}
    if (needed := request.needed_weights) is None:
        return loads
    return {group: load for group, load in loads.items() if _may_continue(request, needed, load.lifecycle)}


def _may_continue(request: InFlight, needed: WeightsIdentity, target: GroupLifecycle) -> bool:
    """An outdated worker is known to differ from the current ones, even where label and probe do not show it."""
    if request.delivered_tokens and request.compare_adapter(target) is Match.DIFFERENT:
        return False
    if target.known.is_outdated and "outdated_weights" not in request.entry.marks:
        return needed.compare(target.identity) is Match.EQUAL
    return not needed.differs_from(target.identity)


def _with_weights_of_call(request: InFlight, loads: Loads) -> Loads:
    """Those of ``loads`` that keep a batch, or the choices of n > 1, on one set of weights."""
    call = request.call
    if call is None or request.delivered_tokens or call.identity is None or len(call.requests) < 2:
        return loads
    return {group: load for group, load in loads.items() if not call.identity.differs_from(load.lifecycle.identity)}
