"""Decides who is to blame for a failure: a request, the load, a feature, a device, or nobody. Nothing here does I/O.

Failover, trials, batch limits, stall relief and safe mode act on these verdicts, and do not decide again.

An incident that nothing else explains is a strike against each request that the group was running. A request's *streak*
is its latest strikes of one site, as long as it had no more than `CLEAN_TOKENS` tokens between one and the next. With
the default --poison-deaths of 2:

* After one strike a request resumes as usual.
* Each request with a streak of two is tried while no other suspect runs (`core.trials`). With evidence of load, the
  group runs smaller batches meanwhile (`core.batch_limits`).
* A request is *singled out* if its group fails during that trial, or if it was the only request without a token at its
  second strike. The cause may still be the load or a request beside it, so it is tried alone on a group, in the
  smallest chunks.
* A request is to blame if its group fails while it runs alone, in a batch that is as small as it can be. The other
  requests are then cleared of its incidents, and get those failovers back.
* A request whose failures are further apart is tried with its last failover, for as long as its longest gap.
* Our pods outlive their replicas, so a router counts the losses of whole pods however far apart they are. Requests
  that were in two go to different pods. The only one that is in a third is to blame; several get such a last trial.
* An incident during an audit's probe is a strike too, but singles out no request: the probe may be the cause.
* A failure soon after a reset is blamed on no request, and costs none a failover: the reset may be the cause.

In a fleet, all of this only makes a refusal pending, until `core.proof` confirms it.
"""

from __future__ import annotations

import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum, auto
from itertools import pairwise
from typing import NamedTuple

from sglang_kevlar.core import clock
from sglang_kevlar.core.batch_limits import BatchLimits, may_be_load
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT
from sglang_kevlar.core.digest_cache import DigestCache
from sglang_kevlar.core.evidence import BlameVerdict, EpochId, Incident, Stage, Strike
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import GroupLost
from sglang_kevlar.core.proof import PendingRefusals
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.stages import MIN_INTAKE_CRASH_S, may_hang_in_prefill, possible_exit_s, stage_of
from sglang_kevlar.core.stall import Stall

logger = logging.getLogger(__name__)

#: A request is a suspect until it has had more tokens than this. Its first token says little: a resume begins with a
#: prefill, and the decode step may be what fails.
CLEAN_TOKENS = 32
#: Two failures overlap if the second began no later than this after the first group was declared lost.
OVERLAP_S = 1.0
#: A request that shows no output is not tried if it ran longer than this before its last strike. Each trial would take
#: as long, and all suspects wait for it.
MAX_UNSEEN_RUN_S = 10.0
#: When so many requests in a row have failed their trials, and none has succeeded meanwhile, any request would fail.
DOUBTFUL_REFUSALS = 3
#: A crash continues a crash loop if the group has served for at most this long since the last one.
LOOP_INTERVAL_S = 120.0
#: how many incidents can still be found by their epoch; a strike keeps its own for longer
MAX_INCIDENTS = 256

_AT_INTAKE = "as soon as they were given it"
_WITHOUT_TOKEN = "while running it, with no token delivered in between"
_AFTER_FEW_TOKENS = f"while running it, with at most {CLEAN_TOKENS} tokens delivered in between"


class SuspectState(Enum):
    """What a request's strikes mean for its next attempt."""

    FREE = auto()
    #: Its group failed before its first token there. It goes after the streams, and apart from others of its kind.
    PACED = auto()
    #: It runs only while no other suspect that needs a trial does.
    NEEDS_TRIAL = auto()
    #: The same, and no other request runs on its group.
    NEEDS_ISOLATION = auto()
    #: It runs only on a borrowed group.
    NEEDS_SECOND_OPINION = auto()
    #: It does not run. It is to blame, unless another group turns out to have failed at the same time. Or it waits for
    #: the verdict on such a request.
    AWAITS_VERDICT = auto()

    @property
    def is_tried(self) -> bool:
        return self in (SuspectState.NEEDS_TRIAL, SuspectState.NEEDS_ISOLATION)


class PoisonRefusal(NamedTuple):
    request: InFlight
    #: what its client is told
    failure: Failure
    #: the incidents that it has caused
    epochs: list[EpochId]


class PoisonDetector:
    """Collects the evidence of failures, and says which suspects may run and which are refused."""

    def __init__(
        self, settings: FailoverSettings, journal: Journal, served_s: Callable[[], float] = clock.monotonic
    ) -> None:
        """``served_s``: a clock that runs only while a group serves."""
        self._journal = journal
        self._poison_deaths = settings.poison_deaths
        self._max_redirects = settings.max_redirects
        #: the streak that needs a trial; a first failure never does
        self._trial_streak = max(2, settings.poison_deaths)
        #: Other frontends have requests on the same groups, so being the only request here proves nothing.
        self._sees_all_requests = not journal.mark
        self.limits = BatchLimits(served_s)
        # The journal may have lagged behind the scheduler that crashed.
        self.pending = PendingRefusals(journal, clean_tokens=CLEAN_TOKENS + settings.journal_interval)
        #: what the clients of poison requests were told
        self.refused: DigestCache[str] = DigestCache(served_s)
        #: the strikes of suspects whose clients have left, or were told to retry
        self._left_strikes: DigestCache[list[Strike]] = DigestCache(served_s)
        self._incidents: OrderedDict[EpochId, Incident] = OrderedDict()
        #: the requests that are probably poison, each with the incident that points at it
        self._likely_poison: dict[InFlight, Incident] = {}
        #: The requests that wait for the verdict on one of those, each with that one. Its retries wait, because a
        #: crash of another group would look like an outage. Its bystanders wait if they need their failovers back.
        self._awaiting_verdict: dict[InFlight, InFlight] = {}
        #: the incidents of the requests that have failed their trials since a request last succeeded
        self._refusals_in_a_row: list[list[Incident]] = []
        #: one entry for each audit's probe that has been sent and has not ended
        self._probed: list[EpochId] = []

    # ---- evidence ------------------------------------------------------------------------------------------------

    @contextmanager
    def probing(self, group: int, epoch: int) -> Iterator[None]:
        """Within the block, this epoch runs an audit's probe, which is not in the journal."""
        self._probed.append((group, epoch))
        try:
            yield
        finally:
            self._probed.remove((group, epoch))

    def on_loss(self, loss: GroupLost, lifecycle: GroupLifecycle, requests: Sequence[InFlight], now: float) -> None:
        """A group is lost, and its ``requests`` are about to be fenced. `take_refusals` has what follows."""
        previous = self._last_loss_of(loss.group)
        incident = self._note_loss(loss, now)
        _note_server(incident, loss, lifecycle)
        # Asked before the strikes, which change the standings.
        on_trial = next((request for request in requests if self._was_on_trial(request, incident)), None)
        was_isolated = on_trial is not None and self.standing(on_trial) is SuspectState.NEEDS_ISOLATION
        suspects = self._strike_all(requests, incident, loss)
        if not loss.is_on_purpose:
            self._find_common_cause(incident)
        may_be_too_large = self._weigh_load(incident, previous, lifecycle)
        incident.has_sole_suspect = sum(not request.is_probe for request in suspects) == 1
        self._weigh_canary(incident, suspects)
        has_unknown_requests = incident.id in self._probed or incident.is_borrowed
        in_all_pod_losses = self._only_one_in_pod_losses(incident, suspects)
        prime_suspect = None
        if not has_unknown_requests:
            prime_suspect = self._single_out(incident, suspects, in_all_pod_losses or on_trial)
        _log_verdict(incident, loss, len(suspects), prime_suspect)
        if prime_suspect is None or incident.facts.was_recently_reset or incident.identified is not None:
            return

        has_no_other_cause = self._was_alone(prime_suspect, suspects) and not may_be_too_large
        has_no_failover_left = self._journal.attempts_left(prime_suspect.entry) <= 0
        # A group of another primary frontend has not given the trial the smallest chunks.
        is_conclusive = was_isolated and not self.limits.awaits_smaller_chunks(incident)
        has_failed_last_trial = prime_suspect is on_trial and (is_conclusive or has_no_failover_left)
        if has_no_other_cause or has_failed_last_trial or prime_suspect is in_all_pod_losses:
            self._hold_for_verdict(prime_suspect, incident, requests)

    def on_relief(self, group: int, epoch: int, requests: Iterable[InFlight], began_at: float) -> None:
        """These requests are about to leave a stalled group. One of them may take the stall along."""
        incident = self.incident(group, epoch)
        incident.began_at = began_at
        for request in requests:
            self._strike(request, incident, stage_of(request, began_at, is_crash=False), is_counted=False)

    def on_recovery(self, group: int, epoch: int, evidence: str = "its stall has ended by itself") -> None:
        """A group makes progress again, so its incident was none of a request's doing."""
        incident = self._incidents.get((group, epoch))
        if incident is not None and incident.verdict is BlameVerdict.OPEN:
            incident.verdict = BlameVerdict.NOBODY
            logger.info("Verdict on %s: nobody. Evidence: %s.", incident, evidence)
            del self._incidents[group, epoch]  # a later failure of this epoch is another incident

    def on_identified(self, request: InFlight, failure: Failure) -> PoisonRefusal | None:
        """The request's scheduler has reproduced its crash with this request alone (`worker.poison_bisect`).

        Without a refusal the request stays on its group, whose loss follows and makes the refusal pending.
        """
        incident = self.incident(request.attempt.group, request.attempt.epoch)
        is_borrowed = request.ran_on is not None and request.ran_on.known.is_borrowed
        if self.pending.canaries is None and not is_borrowed:
            earlier = [strike.incident for strike in self._streak(request)]
            return self._refuse(request, failure, [*earlier, incident])
        incident.identified = request.attempt.wire_rid, failure
        self.on_poison_elsewhere([incident.id])  # the other requests are cleared, whatever becomes of this one
        return None

    def on_poison_elsewhere(self, epochs: Iterable[EpochId]) -> None:
        """These incidents were caused by a request that is not in our journal: a probe, or another frontend's."""
        for group, epoch in epochs:
            self.incident(group, epoch).verdict = BlameVerdict.REQUEST
        self.limits.on_poison_refused()

    def on_trial_over(self, request: InFlight) -> None:
        """A trial has ended without a failure. If the request was a prime suspect, the other suspects need trials."""
        for strike in request.entry.strikes:
            if strike.is_singled_out:
                strike.incident.has_prime_suspect = False

    def on_success(self, request: InFlight) -> None:
        """A request has run to its end."""
        self._refusals_in_a_row.clear()
        if self.pending.canaries is not None:
            self.pending.canaries.on_success(request)

    def on_unfinished(self, request: InFlight, others: Iterable[InFlight]) -> InFlight | None:
        """A request has ended early. If it is a suspect, one retry gets its strikes.

        Returns that retry if it is among ``others``: it may arrive before the first connection is seen to close.
        """
        strikes = self._streak(request)
        if not strikes:
            return None
        digest, prompt_tokens = request.digest(), request.entry.prompt_tokens
        for other in others:
            if other.entry.prompt_tokens == prompt_tokens and _is_fresh(other) and other.digest() == digest:
                self._inherit(other, strikes)
                return other
        self._left_strikes.add(digest, strikes)
        return None

    def on_arrival(self, request: InFlight) -> None:
        """If the request is the retry of a suspect, it gets that one's strikes."""
        if (strikes := self._left_strikes.take(request.digest)) is not None:
            self._inherit(request, strikes)
        for suspect in (*self._likely_poison, *self.pending):
            is_as_long = suspect is not request and suspect.entry.prompt_tokens == request.entry.prompt_tokens
            if is_as_long and suspect.digest() == request.digest():
                self._awaiting_verdict[request] = suspect

    # ---- verdicts ------------------------------------------------------------------------------------------------

    def incident(self, group: int, epoch: int) -> Incident:
        if (group, epoch) not in self._incidents:
            self._incidents[group, epoch] = Incident(group, epoch)
            if len(self._incidents) > MAX_INCIDENTS:
                self._incidents.popitem(last=False)
        return self._incidents[group, epoch]

    def standing(self, request: InFlight) -> SuspectState:
        if request in self._likely_poison or request in self._awaiting_verdict or self.pending.awaits_verdict(request):
            return SuspectState.AWAITS_VERDICT
        if request in self.pending:
            is_for_sibling = self.pending.awaits_second_opinion(request)
            return SuspectState.NEEDS_SECOND_OPINION if is_for_sibling else SuspectState.NEEDS_ISOLATION
        if not request.entry.strikes:
            return SuspectState.FREE
        is_last_try = self._is_last_try(request)
        streak = self._trial_strikes(request) if is_last_try else self._streak(request)
        if not streak:
            return SuspectState.FREE
        last = streak[-1]
        takes_too_long = last.stage is Stage.UNSEEN and last.run_s > MAX_UNSEEN_RUN_S and not is_last_try
        is_singled_out = last.is_singled_out and last.tokens_until(request.delivered_tokens) <= CLEAN_TOKENS
        if is_singled_out and not takes_too_long:
            return SuspectState.NEEDS_ISOLATION
        needs_trial = len(streak) >= self._trial_streak and not last.incident.has_prime_suspect
        if needs_trial and not takes_too_long:
            return SuspectState.NEEDS_TRIAL
        has_no_token = last.stage is Stage.PREFILL and last.tokens == request.delivered_tokens
        return SuspectState.PACED if has_no_token else SuspectState.FREE

    def needs_canary(self, request: InFlight) -> bool:
        """Whether the request's next failure on an own group could lead to its refusal."""
        if self.pending.canaries is None or not request.entry.strikes:
            return False
        if self.standing(request).is_tried:
            return True
        streak = self._streak(request)
        return bool(streak) and streak[-1].incident.has_sole_suspect and len(streak) + 1 >= self._poison_deaths

    def awaits_canary(self, request: InFlight, lifecycle: GroupLifecycle) -> bool:
        """Whether the request must not go to this group yet. No suspect runs beside a canary, which it might crash."""
        if self.pending.canaries is None or lifecycle.known.is_borrowed:
            return False
        epoch_id = lifecycle.group, lifecycle.epoch
        if epoch_id in self.pending.canaries.running:
            return self.has_streak(request)
        return self.needs_canary(request) and not self._has_canary(request, epoch_id)

    def take_refusals(
        self, now: float, may_be_outage: Callable[[float], bool], has_lender: Callable[[InFlight], bool]
    ) -> list[PoisonRefusal]:
        """Decide on the requests that are probably poison, and then on the pending refusals.

        ``may_be_outage``: whether another group may yet turn out to have failed too, so many seconds after a loss.
        ``has_lender``: see `Borrowing.may_give_second_opinion`.
        """
        for request, incident in list(self._likely_poison.items()):
            assert incident.lost_at is not None
            was_in = {strike.incident for strike in request.entry.strikes}
            has_alibi = incident.is_common or not was_in.issuperset(self._overlapping(incident))
            is_cleared = has_alibi or incident.verdict is not BlameVerdict.OPEN
            if not is_cleared and may_be_outage(now - incident.lost_at):
                continue
            del self._likely_poison[request]
            if not is_cleared and (refusal := self._error_for(request)) is not None:
                strike = next(each for each in reversed(request.entry.strikes) if each.incident is incident)
                strike.refusal = refusal
                self.pending.open(request, strike, now)

        def may_get_second_opinion(request: InFlight) -> bool:
            # No lender takes a request before its verdict.
            return self.standing(request) is SuspectState.AWAITS_VERDICT or has_lender(request)

        refusals = [self._refuse_proven(*proven) for proven in self.pending.take_proven(now, may_get_second_opinion)]
        if self._awaiting_verdict:
            pending, awaiting = {*self._likely_poison, *self.pending}, self._awaiting_verdict.items()
            self._awaiting_verdict = {other: suspect for other, suspect in awaiting if suspect in pending}
        return refusals

    def has_streak(self, request: InFlight) -> bool:
        return bool(self._streak(request))

    def may_end_pods(self, request: InFlight) -> bool:
        """Whether the request is to blame if one more pod is lost, and no other such request is on it."""
        return len(_pod_losses(request)) >= self._trial_streak

    def longest_run_s(self, request: InFlight) -> float:
        """For how long a request that needs a trial ran before a failure, after it had resumed."""
        return max((strike.run_s for strike in self._trial_strikes(request)[1:]), default=0.0)

    def longest_run_tokens(self, request: InFlight) -> int:
        """How many tokens a suspect may have generated after a resume, before a failure."""
        strikes = self._trial_strikes(request)
        if all(strike.is_before_token for strike in strikes):
            return 0
        gaps = [abs(after.tokens - before.tokens) for before, after in pairwise(strikes)]
        longest = max(gaps, default=min(strikes[0].tokens, CLEAN_TOKENS))
        return longest + max(strike.max_unreported_tokens for strike in strikes)

    def may_be_relieved(self, request: InFlight, stall: Stall) -> bool:
        """Whether a request may leave a stalled group. A suspect stays: it would stall the next group too.

        One that has left during this stall, and was sent back, is no more suspect than at first.
        """
        here = request.attempt.group, request.attempt.epoch
        has_failed_elsewhere = any(strike.incident.id != here for strike in self._streak(request))
        is_suspect = has_failed_elsewhere or self.standing(request) is not SuspectState.FREE
        return not is_suspect and not may_hang_in_prefill(request, stall)

    def is_unexplained(self, incidents: Sequence[Incident], requests: Iterable[InFlight]) -> bool:
        """Whether nothing is to blame for any of a group's ``incidents``, and neither load nor a request may yet be."""
        if len(self._refusals_in_a_row) >= DOUBTFUL_REFUSALS:
            doubted = {incident for incidents_of_one in self._refusals_in_a_row for incident in incidents_of_one}
            if doubted.issuperset(incidents):
                return True
        unexplained = BlameVerdict.OPEN, BlameVerdict.REPLICA
        if any(incident.verdict not in unexplained or self.limits.may_explain(incident) for incident in incidents):
            return False
        return not any(self._may_explain(request, incidents) for request in requests if request.entry.strikes)

    # ---- incidents -----------------------------------------------------------------------------------------------

    def _note_loss(self, loss: GroupLost, now: float) -> Incident:
        incident = self.incident(loss.group, loss.epoch)
        incident.began_at = now - loss.certain_for_s
        incident.lost_at = now
        incident.facts = loss.facts
        if incident.verdict is BlameVerdict.OPEN:
            incident.verdict = _verdict_on(loss)
        return incident

    def _last_loss_of(self, group: int) -> Incident | None:
        losses = (each for each in reversed(self._incidents.values()) if each.lost_at is not None)
        return next((each for each in losses if each.group == group), None)

    def _overlapping(self, incident: Incident) -> Iterator[Incident]:
        """The losses of other groups at about the same time as this loss."""
        for other in self._incidents.values():
            if other.lost_at is None or incident.lost_at is None or other.group == incident.group:
                continue
            if max(incident.began_at, other.began_at) <= min(incident.lost_at, other.lost_at) + OVERLAP_S:
                yield other

    def _find_common_cause(self, incident: Incident) -> None:
        for other in self._overlapping(incident):
            may_be_carried = other.id in incident.sources or incident.id in other.sources
            if not may_be_carried:
                incident.is_common = True
                other.is_common = True

    def _weigh_load(self, incident: Incident, previous: Incident | None, lifecycle: GroupLifecycle) -> bool:
        """Tell `limits` of a failure, and return whether a smaller batch might have passed.

        ``previous``: the group's loss before this one.
        """
        batch = incident.facts.batch
        if batch is None or BATCH_LIMIT in lifecycle.features_off:
            return False
        self.limits.on_last_batches(lifecycle, batch)
        if incident.verdict is not BlameVerdict.OPEN or incident.facts.site != "rank":
            return False
        if may_be_load(incident):
            incident.follows = self._crash_before(incident, previous, lifecycle)
            self.limits.on_crash(lifecycle, batch, self._same_crashes_in_loop(incident))
        return self.limits.could_be_smaller(lifecycle, batch)

    def _weigh_canary(self, incident: Incident, suspects: Sequence[InFlight]) -> None:
        """Clear the suspects that a canary has stood in for, if it has failed and nothing else explains that."""
        canaries = self.pending.canaries
        if canaries is None or (canary := canaries.running.pop(incident.id, None)) is None:
            return
        may_be_others = any(len(self._streak(each)) > 1 for each in suspects)
        may_be_load = bool(suspects) and (incident.verdict is BlameVerdict.LOAD or self.limits.may_explain(incident))
        has_verdict = incident.verdict in (BlameVerdict.NOBODY, BlameVerdict.REQUEST, BlameVerdict.FEATURE)
        is_explained = has_verdict or incident.facts.was_recently_reset
        if may_be_others or may_be_load or is_explained or incident.began_at < canary.sent_at:
            return
        for request in canary.suspects:
            self.pending.on_canary_failed(request, self._trial_strikes(request), incident)

    def _has_canary(self, request: InFlight, epoch_id: EpochId) -> bool:
        """Whether a canary has run well in this epoch since the request's last failure."""
        if self.pending.canaries is None or not (strikes := _evidence_against(request)):
            return False
        return self.pending.canaries.has_passed(epoch_id, since=strikes[-1].incident.began_at)

    def _crash_before(self, incident: Incident, previous: Incident | None, lifecycle: GroupLifecycle) -> EpochId | None:
        for other in reversed(self._incidents.values()):
            is_connected = other is previous or other.id in incident.sources
            served_s = incident.began_at - max(lifecycle.connected_at, other.began_at)
            if is_connected and other is not incident and may_be_load(other) and served_s <= LOOP_INTERVAL_S:
                return other.id
        return None

    def _same_crashes_in_loop(self, incident: Incident) -> list[Incident]:
        """The oldest first. One fault may surface in several ways, so another crash in between does not end a loop."""
        loop = [incident]
        while (before := loop[-1].follows) is not None and before in self._incidents:
            loop.append(self._incidents[before])
        signature = incident.facts.signature
        return [each for each in reversed(loop) if each.facts.signature == signature and may_be_load(each)]

    # ---- strikes -------------------------------------------------------------------------------------------------

    def _strike_all(self, requests: Sequence[InFlight], incident: Incident, loss: GroupLost) -> list[InFlight]:
        """Returns the requests against which the loss is evidence."""
        exit_s = possible_exit_s(requests, incident.began_at)
        for request in requests:
            stage = stage_of(request, incident.began_at, loss.is_crash, exit_s)
            self._strike(request, incident, stage, is_counted=not loss.is_on_purpose)
        return [request for request in requests if request.entry.strikes[-1].is_evidence]

    def _strike(self, request: InFlight, incident: Incident, stage: Stage, is_counted: bool) -> None:
        entry = request.entry
        run_s = incident.began_at - request.attempt.sent_at
        has_reached_group = stage is not Stage.ABSENT or run_s >= MIN_INTAKE_CRASH_S
        if has_reached_group:
            incident.sources.update(strike.incident.id for strike in entry.strikes)
        strike = Strike(incident, stage, request.delivered_tokens, run_s, is_counted)
        if stage is Stage.DECODE:
            strike.max_unreported_tokens = request.max_unreported_tokens
        if self.pending.canaries is not None:
            self.pending.canaries.before_strike(request)
        strike.follows_canary = self._has_canary(request, incident.id)
        wire_rid, refusal = incident.identified or (None, None)
        if wire_rid == request.attempt.wire_rid:
            strike.refusal = refusal
            self.pending.open(request, strike, clock.monotonic())
        self._journal.add_strike(entry, strike)

    def _inherit(self, request: InFlight, strikes: Sequence[Strike]) -> None:
        logger.info("Request %r is the retry of a suspect, and is suspected in its place.", request.entry.rid)
        inherited = [replace(strike) for strike in strikes]
        self._journal.inherit_strikes(request.entry, inherited)
        if with_refusal := [strike for strike in inherited if strike.refusal is not None]:
            self.pending.open(request, with_refusal[-1], clock.monotonic())

    def _streak(self, request: InFlight, max_gap: int = CLEAN_TOKENS) -> list[Strike]:
        """The latest strikes with at most ``max_gap`` tokens between them and after the last, the oldest first.

        A retry begins its output anew, so a strike may be at more tokens than a later one, or than the request has.
        """
        strikes = _evidence_against(request)
        if not strikes or strikes[-1].tokens_until(request.delivered_tokens) > max_gap:
            return []
        streak = [strikes.pop()]
        while strikes and abs(strikes[-1].tokens_until(streak[-1].tokens)) <= max_gap:
            streak.append(strikes.pop())
        return streak[::-1]

    def _has_lost_too_many_pods(self, request: InFlight) -> bool:
        return len(_pod_losses(request)) > self._trial_streak

    def _is_last_try(self, request: InFlight) -> bool:
        if len(request.entry.strikes) <= self._trial_streak:
            return False
        is_at_limit = self._journal.attempts_left(request.entry) <= 0 or self._has_lost_too_many_pods(request)
        return is_at_limit and len(_evidence_against(request)) > self._trial_streak

    def _trial_strikes(self, request: InFlight) -> list[Strike]:
        """The strikes that a trial is about. There are none once the request has passed it."""
        if not self._is_last_try(request):
            return self._streak(request)
        gaps = (abs(after.tokens - before.tokens) for before, after in pairwise(_evidence_against(request)))
        return self._streak(request, max(gaps) + CLEAN_TOKENS)

    def _may_explain(self, request: InFlight, incidents: Sequence[Incident]) -> bool:
        was_in_all = {strike.incident for strike in _evidence_against(request)}.issuperset(incidents)
        return was_in_all or any(strike.incident in incidents for strike in self._trial_strikes(request))

    # ---- refusals ------------------------------------------------------------------------------------------------

    def _was_on_trial(self, request: InFlight, incident: Incident) -> bool:
        return request.tried_until >= incident.began_at and self.standing(request).is_tried

    def _was_alone(self, request: InFlight, suspects: list[InFlight]) -> bool:
        return self._sees_all_requests and all(each is request or each.is_probe for each in suspects)

    def _single_out(self, incident: Incident, suspects: list[InFlight], foremost: InFlight | None) -> InFlight | None:
        """Mark the strike of the one request that an incident points at: ``foremost``, if that is a suspect."""
        without_token = self._only_one_without_token(suspects)
        repeaters = [request for request in suspects if len(self._streak(request)) > self._trial_streak]
        if foremost is not None and foremost in suspects:
            request = foremost
        elif without_token is not None:
            request = without_token
            incident.has_prime_suspect = all(strike.is_before_token for strike in self._streak(request, 0))
        elif len(repeaters) == 1 and self._sees_all_requests:
            (request,) = repeaters
        else:
            return None
        request.entry.strikes[-1].is_singled_out = True
        return request

    def _only_one_without_token(self, suspects: list[InFlight]) -> InFlight | None:
        """The only suspect that had no token from this group, if it has had none for --poison-deaths failures."""
        without_token = [request for request in suspects if request.entry.strikes[-1].is_before_token]
        if len(without_token) != 1 or not self._sees_all_requests:
            return None
        (request,) = without_token
        # All requests that had just arrived share the suspicion of an intake crash, so that is too weak to count.
        strikes = [strike for strike in self._streak(request, 0) if strike.stage is not Stage.INTAKE]
        return request if len(strikes) >= self._poison_deaths else None

    def _only_one_in_pod_losses(self, incident: Incident, suspects: list[InFlight]) -> InFlight | None:
        """The one suspect that has lost the most pods, if those are too many. One that passed its trial is no rival."""
        if not (incident.is_pod_lost and self._sees_all_requests):
            return None
        losses = {request: len(_pod_losses(request)) for request in suspects if self._has_lost_too_many_pods(request)}
        most = max(losses.values(), default=0)
        repeaters = [request for request, count in losses.items() if count == most]
        untried = [request for request in repeaters if not -math.inf < request.tried_until < incident.began_at]
        candidates = untried or repeaters
        return candidates[0] if len(candidates) == 1 else None

    def _hold_for_verdict(self, request: InFlight, incident: Incident, on_group: Sequence[InFlight]) -> None:
        self._likely_poison[request] = incident
        for other in on_group:
            if other is not request and self._journal.attempts_left(other.entry) <= 0:
                self._awaiting_verdict[other] = request

    def _error_for(self, request: InFlight) -> Failure | None:
        """None if outages account for too many of its strikes. It then stays singled out."""
        rid, streak = request.entry.rid, self._streak(request)
        if sum(not strike.incident.is_common for strike in streak) >= self._poison_deaths:
            groups = ", ".join(str(strike.incident.group) for strike in streak)
            died = f"worker groups {groups} died one after the other {_how(streak)}; it is not given to another group"
            return Failure(500, f"request {rid}: {died}", "poison")
        if self._has_lost_too_many_pods(request):
            groups = ", ".join(str(incident.group) for incident in _pod_losses(request))
            exited = f"the servers of worker groups {groups} exited while running it; it is not given to another group"
            return Failure(500, f"request {rid}: {exited}", "poison")
        if self._journal.attempts_left(request.entry) < 0:
            return Failure(500, f"request {rid}: moved {self._max_redirects} times, the limit", "redirect_limit")
        return None

    def _refuse_proven(self, request: InFlight, strike: Strike) -> PoisonRefusal:
        assert strike.refusal is not None
        streak = self._streak(request)
        is_for_all_strikes = strike.refusal.kind == "redirect_limit" or self._has_lost_too_many_pods(request)
        strikes = _evidence_against(request) if is_for_all_strikes else streak
        incidents = [each.incident for each in strikes]
        # A fault that has let the prefill pass might strike any request.
        if strike.incident.identified is None and not all(each.is_before_token for each in streak):
            self._refusals_in_a_row.append(incidents)
            del self._refusals_in_a_row[:-DOUBTFUL_REFUSALS]
        return self._refuse(request, strike.refusal, incidents)

    def _refuse(self, request: InFlight, failure: Failure, incidents: Sequence[Incident]) -> PoisonRefusal:
        for incident in incidents:
            incident.verdict = BlameVerdict.REQUEST
        failed = ", ".join(map(str, incidents))
        logger.warning("Verdict on %s: a poison request. Evidence: %.500s", failed, failure.message)
        self.refused.add(request.digest(), failure.message)
        self.limits.on_poison_refused()
        return PoisonRefusal(request, failure, [incident.id for incident in incidents])


def _note_server(incident: Incident, loss: GroupLost, lifecycle: GroupLifecycle) -> None:
    """Record whether the lost group was another server's, and what has become of that server."""
    incident.is_borrowed = lifecycle.known.is_borrowed
    if loss.kind == "exit" and not (lifecycle.known.is_supervised or incident.is_borrowed):
        incident.is_server_gone = True
        incident.is_pod_lost = lifecycle.sibling is not None and not lifecycle.is_cordoned


def _evidence_against(request: InFlight) -> list[Strike]:
    """The request's strikes that are evidence, and have the site of the last such strike."""
    strikes = [strike for strike in request.entry.strikes if strike.is_evidence]
    return [strike for strike in strikes if strike.incident.facts.site == strikes[-1].incident.facts.site]


def _pod_losses(request: InFlight) -> list[Incident]:
    """The losses of whole pods that the request may have caused."""
    incidents = (strike.incident for strike in request.entry.strikes if strike.is_evidence)
    return [incident for incident in incidents if incident.is_pod_lost and not incident.is_common]


def _is_fresh(request: InFlight) -> bool:
    """Whether a client waits for the request's first token, and nothing speaks against the request."""
    return not (request.delivered_tokens or request.abort_requested or _evidence_against(request))


def _how(streak: Sequence[Strike]) -> str:
    if streak[0].stage is Stage.INTAKE:
        return _AT_INTAKE
    return _WITHOUT_TOKEN if streak[0].tokens == streak[-1].tokens else _AFTER_FEW_TOKENS


def _verdict_on(loss: GroupLost) -> BlameVerdict:
    if loss.is_on_purpose or loss.kind == "network":
        return BlameVerdict.NOBODY
    if loss.facts.diagnosis is not None:
        return loss.facts.diagnosis.verdict
    is_signal = loss.facts.is_from_outside or loss.kind == "stopped"
    return BlameVerdict.NOBODY if is_signal else BlameVerdict.OPEN


def _log_verdict(incident: Incident, loss: GroupLost, suspects: int, prime_suspect: InFlight | None) -> None:
    if loss.is_on_purpose:
        return
    evidence = [loss.cause[:300]]
    facts = loss.facts
    knows_site = facts.site != "rank" or facts.batch is not None or bool(facts.signature)  # a router never does
    if facts.is_from_outside or (knows_site and incident.verdict in (BlameVerdict.OPEN, BlameVerdict.LOAD)):
        evidence.append(str(facts))
    if incident.is_common:
        evidence.append("another group failed at the same time")
    if incident.facts.was_recently_reset:
        evidence.append("the group had been reset shortly before")
    if suspects:
        evidence.append(f"suspected requests: {suspects}")
    if prime_suspect is not None:
        evidence.append(f"the failure points at request {prime_suspect.entry.rid[:128]!r}")
    logger.warning("Verdict on %s: %s. Evidence: %s.", incident, incident.verdict.name.lower(), "; ".join(evidence))
