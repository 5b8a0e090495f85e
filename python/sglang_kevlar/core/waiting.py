"""The requests that wait in the frontend: why each one waits, which may go next, and which has waited too long."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from enum import StrEnum
from functools import cache

from sglang_kevlar.core import clock
from sglang_kevlar.core.admission import Held, HoldQueue
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.eligibility import Eligibility
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.reservations import Reservations
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.trials import SuspectTrials

#: with --hold-timeout 0, how long a request that was held back may take to be dispatched
MIN_HELD_BACK_GRACE_S = 1.0

WEIGHTS_GONE = (
    "no worker group serves the weights on which it began: the others have another version, or their files were "
    "replaced"
)
VERSION_GONE = "no worker group serves the weight_version that it asks for any more; retry later"


def adapter_unloaded(request: InFlight, adapter: str | None) -> Failure:
    message = f"request {request.entry.rid}: the LoRA adapter {adapter!r} has been unloaded"
    return Failure(500, message, "weights") if request.delivered_tokens else Failure(400, message, "invalid")


class WaitReason(StrEnum):
    """The values are in the status, the metrics and the log."""

    NO_REPLICA = "no_replica"
    #: No serving group has the weights or the adapter that the request needs.
    WEIGHTS = "weights"
    #: No serving group supports its context.
    CONTEXT = "context"
    #: It is a suspect, and other suspects, streams or a canary go first. Or it waits for a sibling to try it.
    SUSPECT = "suspect"
    #: It is a suspect whose trial would risk the only serving group, or prove nothing on those that serve.
    LAST_REPLICA = "last_replica"
    #: The only group that could take it is kept for a suspect's trial.
    TRIAL = "trial"
    #: The free places are kept for migrated streams, or for requests of higher priority.
    RESERVED = "reserved"
    #: It may go, and many requests leave in portions.
    BACKLOG = "backlog"
    #: It has no slot of --max-concurrent-requests (`core.request_slots`).
    CONCURRENCY = "concurrency"

    @property
    def is_held_back(self) -> bool:
        """Whether a group could run the request. Such a wait does not count towards --hold-timeout."""
        return self in (WaitReason.SUSPECT, WaitReason.LAST_REPLICA, WaitReason.TRIAL, WaitReason.RESERVED)


class WaitingRequests:
    """Owns the hold queue. `_reason` is the only place that decides whether a request waits."""

    def __init__(
        self,
        args: FailoverSettings,
        in_flight: Mapping[str, InFlight],
        groups: ConnectedGroups,
        eligibility: Eligibility,
        trials: SuspectTrials,
        streams_have_resumed: Callable[[], bool],
    ) -> None:
        """
        Args:
            args: the flags.
            in_flight: all requests by id, whether they wait or run.
            groups: the connected groups.
            eligibility: says which groups may run a request.
            trials: says when a suspect may run.
            streams_have_resumed: whether every migrated stream has had a token from its new group.
        """
        self._args = args
        self._in_flight = in_flight
        self._groups = groups
        self._eligibility = eligibility
        self._trials = trials
        self._streams_have_resumed = streams_have_resumed
        self.queue = HoldQueue(args, self._queue_key)
        self.reservations = Reservations()
        #: when a request was last `WaitReason.is_held_back`; --hold-timeout counts from then
        self._held_back_at = float("-inf")

    def __len__(self) -> int:
        return len(self.queue)

    def __contains__(self, rid: str) -> bool:
        return rid in self.queue

    def __iter__(self) -> Iterator[Held]:
        return iter(self.queue)

    # ---- requests begin and end to wait --------------------------------------------------------------------------

    def add(self, request: InFlight, was_accepted: bool) -> None:
        """``was_accepted``: a group had the request before, so it goes ahead of new ones."""
        self._trials.hold(request)
        is_stream = bool(request.delivered_tokens)
        self.queue.hold(request.entry.rid, clock.monotonic(), was_accepted, request.priority, is_stream)

    def remove(self, rid: str) -> None:
        self.queue.remove(rid)
        self._trials.remove(rid)

    def requeue(self, rids: Iterable[str]) -> None:
        """The weights, the context limits or the standing of these requests have changed."""
        self.queue.queue_key_changed(rids)

    def _queue_key(self, rid: str) -> Hashable:
        request = self._in_flight[rid]
        entry = request.entry
        size_class, lenders = self._eligibility.size_class(request), self._groups.borrowing.queue_key(request)
        holders = self._eligibility.adapter_holders(request)
        adapter = request.adapters if holders == frozenset() else holders  # one may come back without the others
        weights = entry.weights, request.needed_weights, request.constraint, "outdated_weights" in entry.marks
        files = entry.adapter_digest if request.delivered_tokens else ""
        may_start_again = bool(entry.delivered) and request.may_start_again
        suspicion = self._trials.standing(rid), self._trials.needs_canary(request)
        return weights, may_start_again, size_class, lenders, adapter, files, suspicion

    # ---- which request may go ------------------------------------------------------------------------------------

    def may_pass(self, request: InFlight) -> bool:
        """Whether a new request may go at once. It passes suspects, and requests for other groups."""
        return self._reason(request, self._streams_have_resumed) is None and self._is_first(request)

    def _is_first(self, request: InFlight) -> bool:
        weights = self._eligibility.weights_for(request.entry)

        def goes_first(rid: str) -> bool:
            other = self._in_flight[rid]
            is_for_same_groups = self._eligibility.weights_for(other.entry) == weights
            return rid not in self._trials and is_for_same_groups and self._eligibility.is_served(other)

        return request.priority > self.queue.highest_priority() or self.queue.first(goes_first) is None

    def ready(self) -> Iterator[InFlight]:
        """The requests that may go now, in order. The caller removes each one before it asks for the next."""
        # This scans all migrated requests, so its result is kept until another one is sent.
        streams_have_resumed = cache(self._streams_have_resumed)

        def may_go(rid: str) -> bool:
            reason = self._reason(self._in_flight[rid], streams_have_resumed)
            if reason is not None and reason.is_held_back:
                self._held_back_at = clock.monotonic()
            return reason is None

        def may_be_isolated(rid: str) -> bool:
            return self._trials.standing(rid) is SuspectState.NEEDS_ISOLATION and may_go(rid)

        while self._groups.router.any_serves() or self._groups.borrowed:
            # A group that has just started is empty, so that a trial alone on it disturbs no running request.
            held = (self.queue.first(may_be_isolated) if len(self._trials) else None) or self.queue.first(may_go)
            if held is None:
                return
            request = self._in_flight[held.rid]
            if request.entry.redirects and held.rid not in self._trials:
                streams_have_resumed.cache_clear()
            yield request

    def reasons(self) -> Counter[WaitReason]:
        """How many requests wait for each reason. Those behind the head of a queue share its reason."""
        streams_have_resumed = cache(self._streams_have_resumed)
        counts: Counter[WaitReason] = Counter()
        for head, length in self.queue.heads():
            counts[self._reason(self._in_flight[head.rid], streams_have_resumed) or WaitReason.BACKLOG] += length
        return counts

    def _reason(self, request: InFlight, streams_have_resumed: Callable[[], bool]) -> WaitReason | None:
        """Why a request cannot go to a group now; None if it can."""
        rid, eligibility = request.entry.rid, self._eligibility
        if not eligibility.is_served(request):
            return self._why_not_served(request)
        if self._trials.closed_group is not None and not eligibility.candidates(request):
            return WaitReason.TRIAL
        if self._trials.standing(rid).is_tried and self._awaits_restart(request):
            return WaitReason.LAST_REPLICA
        if self.awaited_canaries(request):
            return WaitReason.SUSPECT
        if not self._trials.may_dispatch(rid, clock.monotonic(), streams_have_resumed):
            return WaitReason.SUSPECT
        if self.admitting(request) == []:
            return WaitReason.RESERVED
        return None

    def awaited_canaries(self, request: InFlight) -> list[GroupLifecycle]:
        """Those of a held request's groups on which a canary has to run first."""
        if not request.entry.strikes:
            return []
        lifecycles = (load.lifecycle for load in self._eligibility.candidates(request).values())
        return [each for each in lifecycles if self._trials.awaits_canary(request, each)]

    def _why_not_served(self, request: InFlight) -> WaitReason:
        router = self._groups.router
        if not router.any_serves():
            return WaitReason.NO_REPLICA
        if self._eligibility.needs_second_opinion(request):
            return WaitReason.SUSPECT
        has_name = router.any_serves(self._eligibility.weights_for(request.entry))
        is_unmatched = self._eligibility.lacks_weights(request) or self._eligibility.lacks_version(request)
        has_weights = has_name and not is_unmatched
        holders = self._eligibility.adapter_holders(request)
        lacks_adapter = holders is not None and holders.isdisjoint(router.groups)
        return WaitReason.CONTEXT if has_weights and not lacks_adapter else WaitReason.WEIGHTS

    def _awaits_restart(self, request: InFlight) -> bool:
        """Whether a trial has to wait for a group that is due back."""
        now = clock.monotonic()
        incident = request.entry.strikes[-1].incident
        loads = self._eligibility.candidates(request).values()
        # A recently reset group returns with new processes. A crash of another such group would again prove nothing.
        is_futile = incident.facts.was_recently_reset and all(load.lifecycle.worn_s(now) for load in loads)
        if not is_futile and not self._risks_last_group(request):
            return False
        is_overdue = now - (incident.lost_at or now) >= self.queue.timeout_s
        return not is_overdue and self._groups.any_recovers()

    def _risks_last_group(self, request: InFlight) -> bool:
        """Whether a trial would run on the only serving group, which other requests need."""
        load, *others = self._eligibility.candidates(request).values()
        # An isolated trial goes before the waiting streams, which would then wait for one more restart.
        is_isolated = self._trials.standing(request.entry.rid) is SuspectState.NEEDS_ISOLATION
        is_needed = bool(load.all_requests) or (is_isolated and len(self) > len(self._trials))
        return is_needed and not others

    # ---- reservations --------------------------------------------------------------------------------------------

    def admitting(self, request: InFlight) -> list[GroupLoad] | None:
        """The groups whose places are not reserved against this request; None if it may go to any."""
        if not self.reservations or request.delivered_tokens:
            return None
        candidates = self._eligibility.candidates_in_role(request).values()
        loads = [load for load in candidates if self.reservations.spares_streams(load, request.priority)]
        if self.yields_to_priority(request) and self._has_capacity_for_priorities(1):
            loads = [load for load in loads if self.reservations.spares_priorities(load, request.priority)]
        return loads

    def yields_to_priority(self, request: InFlight) -> bool:
        """Whether the frontend holds this request while one of higher priority waits."""
        is_suspect = request.entry.rid in self._trials
        return not (request.delivered_tokens or request.is_probe or request.is_on_retry or is_suspect)

    def must_give_way(self, request: InFlight, load: GroupLoad) -> bool:
        """Whether a request should leave this group's queue, where it might get a place that is due to another."""
        if request.delivered_tokens:
            return False
        # One place stays free, or `ready` would send the next request.
        is_outranked = self.reservations.is_outranked(request.priority) and self._has_capacity_for_priorities(2)
        return is_outranked or self.reservations.would_delay(load, request.priority)

    def _has_capacity_for_priorities(self, places: int) -> bool:
        """Priorities may take half of the hold queue, so that no request is refused which SGLang would queue."""
        return len(self) + places <= self._args.hold_queue // 2

    # ---- which requests wait in vain -----------------------------------------------------------------------------

    def take_expired(self) -> Iterator[tuple[InFlight, Failure]]:
        """Remove the requests that have waited for --hold-timeout."""
        now, timeout_s = clock.monotonic(), self.queue.timeout_s
        if now - self._held_back_at < max(timeout_s, MIN_HELD_BACK_GRACE_S):
            return
        for held in self.queue.expired(now):
            self.remove(held.rid)
            request = self._in_flight[held.rid]
            waited = f"waited {timeout_s:g} s for a worker group to serve it"
            if self._eligibility.lacks_weights(request):
                waited += f"; {self._why_weights_are_gone(request)}"
            elif self._eligibility.adapter_holders(request) == frozenset():
                waited += f"; none has the LoRA adapter {' together with '.join(map(repr, request.adapters))} now"
            elif self._groups.limits.steps and self._groups.router.any_serves():
                waited += "; those with a KV cache large enough for it are starting or drained"
            yield request, Failure(503, f"request {held.rid}: {waited}", "no_group", RETRY_AFTER_S)

    def take_to_start_again(self) -> Iterator[InFlight]:
        """Remove the requests that `Eligibility.must_start_again`."""

        def must_start_again(rid: str) -> bool:
            return self._eligibility.must_start_again(self._in_flight[rid])

        while (held := self.queue.first(must_start_again)) is not None:
            self.remove(held.rid)
            yield self._in_flight[held.rid]

    def take_streams_without_weights(self) -> Iterator[tuple[InFlight, Failure]]:
        """Remove the streams whose weights no group has any more."""

        def is_hopeless(rid: str) -> bool:
            request = self._in_flight[rid]
            return self._eligibility.lacks_weights(request) and not self._eligibility.may_get_weights(request)

        while (held := self.queue.first(is_hopeless)) is not None:
            self.remove(held.rid)
            request = self._in_flight[held.rid]
            yield request, Failure(500, f"request {held.rid}: {self._why_weights_are_gone(request)}", "weights")

    def _why_weights_are_gone(self, request: InFlight) -> str:
        if self._eligibility.has_lost_adapter(request):
            return f"its LoRA adapter {request.adapter!r} was replaced, and no worker has the files on which it began"
        return WEIGHTS_GONE

    def take_without_adapter(self) -> Iterator[tuple[InFlight, Failure]]:
        """Remove the requests whose adapter has been unloaded."""

        def is_hopeless(rid: str) -> bool:
            return self._eligibility.unloaded_adapter(self._in_flight[rid]) is not None

        while (held := self.queue.first(is_hopeless)) is not None:
            self.remove(held.rid)
            request = self._in_flight[held.rid]
            yield request, adapter_unloaded(request, self._eligibility.unloaded_adapter(request))

    def take_without_version(self) -> Iterator[tuple[InFlight, Failure]]:
        """Remove the requests whose constraint has accepted a group on their arrival, and accepts none any more."""

        def is_hopeless(rid: str) -> bool:
            request = self._in_flight[rid]
            return self._eligibility.lacks_version(request) and not self._eligibility.may_get_version(request)

        while (held := self.queue.first(is_hopeless)) is not None:
            self.remove(held.rid)
            failure = Failure(409, f"request {held.rid}: {VERSION_GONE}", "weights", RETRY_AFTER_S)
            yield self._in_flight[held.rid], failure
