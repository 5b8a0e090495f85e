"""Decides who is to blame for a failure: a request, a feature, a device, or nobody. Nothing here does I/O.

Failover, trials, stall relief and safe mode act on these verdicts, and do not judge again.

An incident that nothing else explains is a strike against each request that the group was running. A request's *streak*
is its latest strikes, as long as it had no more than `CLEAN_TOKENS` tokens between one and the next. With the default
--poison-deaths of 2:

* After one strike a request resumes as usual.
* After a streak of two it is tried while no other suspect runs (`core.trials`). If its group fails again, the request
  is to blame. The others are then cleared of its incidents, and get those failovers back.
* A request that had no token between two strikes, and was the only one without a token at the second, needs no trial.
  It is to blame as soon as the other suspects are cleared.
* A request whose failures are further apart is tried with its last failover, for as long as its longest gap.
* An incident during an audit's probe is a strike too, but convicts and accuses no request: the probe may be the cause.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from itertools import pairwise
from typing import NamedTuple

from sglang_kevlar.core.evidence import EpochId, Incident, Stage, Strike, Verdict
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import GroupLost
from sglang_kevlar.core.settings import FailoverSettings

#: A request is a suspect until it has had more tokens than this. Its first token says little: a resume begins with a
#: prefill, and the decode step may be what fails.
CLEAN_TOKENS = 32
#: A group may crash on receiving a request, before it schedules the request. A request is suspected of that only if it
#: was sent between these two numbers of seconds before the crash. A sooner crash has another cause, for instance that
#: several groups were killed at once.
INTAKE_CRASH_WINDOW_S = (0.005, 2.0)
#: Two failures overlap if the second began no later than this after the first group was declared lost.
OVERLAP_S = 1.0
#: A request that shows no output is not tried if it ran longer than this before its last strike. Each trial would take
#: as long, and all suspects wait for it.
MAX_UNSEEN_RUN_S = 10.0
#: When so many requests in a row have failed their trials, and none has succeeded meanwhile, any request would fail.
DOUBTFUL_CONVICTIONS = 3
#: how many incidents can still be found by their epoch; a strike keeps its own for longer
MAX_INCIDENTS = 256

_AT_INTAKE = "as soon as they were given it"
_WITHOUT_TOKEN = "while running it, with no token delivered in between"
_AFTER_FEW_TOKENS = f"while running it, with at most {CLEAN_TOKENS} tokens delivered in between"


class Standing(Enum):
    """What a request's strikes mean for its next attempt."""

    FREE = auto()
    #: Its group failed before its first token there. It goes after the streams, and apart from others of its kind.
    PACED = auto()
    #: It runs only while no other such request does.
    NEEDS_TRIAL = auto()
    #: It does not run. It is to blame unless one of the other suspects turns out to be.
    ACCUSED = auto()


class Conviction(NamedTuple):
    request: InFlight
    #: what its client is told
    failure: Failure
    #: the incidents that it has caused
    epochs: list[EpochId]


class _Accusation(NamedTuple):
    request: InFlight
    strike: Strike
    #: the other requests with a streak that ends in the same incident, until each is cleared
    rivals: list[InFlight]
    #: Whether the request never had a token in its streak. The rivals then resume together, without trials.
    is_strong: bool


class Judge:
    def __init__(self, settings: FailoverSettings, journal: Journal) -> None:
        self._journal = journal
        self._poison_deaths = settings.poison_deaths
        self._max_redirects = settings.max_redirects
        #: the streak that needs a trial; a first failure never does
        self._trial_streak = max(2, settings.poison_deaths)
        #: Other frontends have requests on the same groups, so being the only suspect here proves nothing.
        self._sees_all_requests = not journal.mark
        self._incidents: OrderedDict[EpochId, Incident] = OrderedDict()
        self._accusations: dict[Incident, _Accusation] = {}
        #: the incidents of the requests that have failed their trials since a request last succeeded
        self._convictions_in_a_row: list[list[Incident]] = []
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

    def on_loss(self, loss: GroupLost, requests: Sequence[InFlight], now: float) -> Conviction | None:
        """A group is lost, and its ``requests`` are about to be fenced."""
        incident = self.incident(loss.group, loss.epoch)
        incident.began_at, incident.lost_at = now - loss.certain_for_s, now
        if incident.verdict is Verdict.OPEN:
            incident.verdict = _verdict_on(loss)
        stages = [_stage_of(request, incident.began_at, loss.is_crash) for request in requests]
        on_trial = [request for request in requests if self._was_on_trial(request, incident)]
        for request, stage in zip(requests, stages, strict=True):
            self._strike(request, incident, stage, is_counted=not loss.is_on_purpose)
        if not loss.is_on_purpose:
            self._find_common_cause(incident)
        suspects = {request for request in requests if request.entry.strikes[-1].is_evidence}
        culprit = next((request for request in on_trial if request in suspects), None) or self._repeater(suspects)
        # A rival that fails again may be the cause of the earlier incident too.
        self._accusations = {key: each for key, each in self._accusations.items() if suspects.isdisjoint(each.rivals)}
        if (loss.group, loss.epoch) in self._probed:
            return None
        if culprit is not None:
            return self._convict_after_trial(culprit)
        self._accuse(incident, suspects)
        return None

    def on_relief(self, group: int, epoch: int, requests: Iterable[InFlight], now: float) -> None:
        """These requests are about to leave a stalled group. One of them may take the stall along."""
        incident = self.incident(group, epoch)
        incident.began_at = now
        for request in requests:
            self._strike(request, incident, _stage_of(request, now, is_crash=False), is_counted=False)

    def on_recovery(self, group: int, epoch: int) -> None:
        """A group makes progress again, so its stall was none of a request's doing."""
        if (incident := self._incidents.get((group, epoch))) is not None and incident.verdict is Verdict.OPEN:
            incident.verdict = Verdict.NOBODY
            del self._incidents[group, epoch]  # a later failure of this epoch is another incident

    def on_identified(self, request: InFlight, failure: Failure) -> Conviction:
        """The request's scheduler has reproduced its crash with this request alone (`worker.poison_bisect`)."""
        attempt, earlier = request.attempt, [strike.incident for strike in self._streak(request)]
        return _convict(request, failure, [*earlier, self.incident(attempt.group, attempt.epoch)])

    def on_poison_elsewhere(self, epochs: Iterable[EpochId]) -> None:
        """These incidents were caused by a request that is not in the journal: a probe, or another frontend's."""
        for group, epoch in epochs:
            self.incident(group, epoch).verdict = Verdict.REQUEST

    def on_success(self) -> None:
        """A request has run to its end."""
        self._convictions_in_a_row.clear()

    def settle_accusations(self) -> list[Conviction]:
        """Convict each accused request whose rivals are all cleared. This is cheap enough for each output."""
        convictions = []
        for incident, (request, strike, rivals, _) in list(self._accusations.items()):
            while rivals and not self._is_suspected_of(rivals[-1], incident):
                rivals.pop()
            if not (self._is_open(request) and strike.is_evidence):
                del self._accusations[incident]
            elif not rivals:
                del self._accusations[incident]
                convictions.append(self._convict_of(request, self._streak(request, 0), _WITHOUT_TOKEN))
        return convictions

    # ---- verdicts ------------------------------------------------------------------------------------------------

    def incident(self, group: int, epoch: int) -> Incident:
        if (incident := self._incidents.get((group, epoch))) is None:
            incident = self._incidents[group, epoch] = Incident(group, epoch)
            if len(self._incidents) > MAX_INCIDENTS:
                self._incidents.popitem(last=False)
        return incident

    def standing(self, request: InFlight) -> Standing:
        if not request.entry.strikes or not (streak := self._trial_strikes(request) or self._streak(request)):
            return Standing.FREE
        last = streak[-1]
        accusation = self._accusations.get(last.incident)
        if accusation is not None and accusation.request is request:
            return Standing.ACCUSED
        is_too_long = last.stage is Stage.UNSEEN and last.run_s > MAX_UNSEEN_RUN_S and not self._is_last_try(request)
        if len(streak) >= self._trial_streak and not is_too_long and not (accusation and accusation.is_strong):
            return Standing.NEEDS_TRIAL
        has_no_token = last.stage is Stage.PREFILL and last.tokens == request.delivered_tokens
        return Standing.PACED if has_no_token else Standing.FREE

    def is_running_suspect(self, request: InFlight) -> bool:
        """Whether another crash of the request's group would lengthen its streak."""
        return request.entry.attempt is not None and bool(self._streak(request))

    def longest_run_s(self, request: InFlight) -> float:
        """For how long a request that needs a trial ran before a failure, after it had resumed."""
        return max((strike.run_s for strike in self._trial_strikes(request)[1:]), default=0.0)

    def may_be_relieved(self, request: InFlight) -> bool:
        """Whether a request may leave a stalled group. A suspect stays: it would stall the next group too."""
        entry = request.entry
        is_in_prefill = entry.started and not entry.had_token
        return not is_in_prefill and not self._streak(request) and self.standing(request) is Standing.FREE

    def is_unexplained(self, incidents: Sequence[Incident], requests: Iterable[InFlight]) -> bool:
        """Whether nothing is to blame for any of a group's ``incidents``, and none of ``requests`` may yet be."""
        convictions = self._convictions_in_a_row
        doubted = {each for some in convictions for each in some} if len(convictions) >= DOUBTFUL_CONVICTIONS else ()
        if all(incident in doubted for incident in incidents):
            return True
        if any(incident.verdict is not Verdict.OPEN for incident in incidents):
            return False
        return not any(self._may_explain(request, incidents) for request in requests if request.entry.strikes)

    # ---- strikes -------------------------------------------------------------------------------------------------

    def _strike(self, request: InFlight, incident: Incident, stage: Stage, is_counted: bool) -> None:
        entry, run_s = request.entry, incident.began_at - request.attempt.sent_at
        if stage is not Stage.ABSENT or run_s >= INTAKE_CRASH_WINDOW_S[0]:
            incident.sources.update((strike.incident.group, strike.incident.epoch) for strike in entry.strikes)
        self._journal.add_strike(entry, Strike(incident, stage, request.delivered_tokens, run_s, is_counted))

    def _find_common_cause(self, incident: Incident) -> None:
        for epoch, other in self._incidents.items():
            if other.lost_at is None or other.group == incident.group or incident.began_at > other.lost_at + OVERLAP_S:
                continue
            if epoch not in incident.sources and (incident.group, incident.epoch) not in other.sources:
                incident.is_common = other.is_common = True

    def _streak(self, request: InFlight, max_gap: int = CLEAN_TOKENS) -> list[Strike]:
        """The latest strikes with at most ``max_gap`` tokens between them and after the last, the oldest first."""
        streak: list[Strike] = []
        tokens = request.delivered_tokens
        for strike in reversed(_evidence_against(request)):
            if tokens - strike.tokens > max_gap:
                break
            streak.append(strike)
            tokens = strike.tokens
        return streak[::-1]

    def _is_last_try(self, request: InFlight) -> bool:
        has_failed_often = len(_evidence_against(request)) > self._trial_streak
        return has_failed_often and self._journal.attempts_left(request.entry) <= 0

    def _trial_strikes(self, request: InFlight) -> list[Strike]:
        """The strikes that a trial is about. There are none once the request has passed it."""
        if not self._is_last_try(request):
            return self._streak(request)
        longest_gap = max(after.tokens - before.tokens for before, after in pairwise(_evidence_against(request)))
        return self._streak(request, longest_gap + CLEAN_TOKENS)

    def _is_open(self, request: InFlight) -> bool:
        return self._journal.get(request.entry.rid) is request.entry

    def _is_suspected_of(self, request: InFlight, incident: Incident) -> bool:
        is_cleared = request.has_outlasted_trial or not self._is_open(request)
        return not is_cleared and any(strike.incident is incident for strike in self._streak(request))

    def _may_explain(self, request: InFlight, incidents: Sequence[Incident]) -> bool:
        was_in_all = {strike.incident for strike in _evidence_against(request)}.issuperset(incidents)
        return was_in_all or any(strike.incident in incidents for strike in self._trial_strikes(request))

    # ---- convictions ---------------------------------------------------------------------------------------------

    def _was_on_trial(self, request: InFlight, incident: Incident) -> bool:
        return request.tried_until >= incident.began_at and self.standing(request) is Standing.NEEDS_TRIAL

    def _repeater(self, suspects: set[InFlight]) -> InFlight | None:
        """The only suspect that has failed once more after it would have needed a trial."""
        repeaters = [request for request in suspects if len(self._streak(request)) > self._trial_streak]
        return repeaters[0] if len(repeaters) == 1 and self._sees_all_requests else None

    def _accuse(self, incident: Incident, suspects: set[InFlight]) -> None:
        before_token = [request for request in suspects if request.entry.strikes[-1].is_before_token]
        if len(before_token) != 1 or incident.is_common or not self._sees_all_requests:
            return
        (request,), strikes = before_token, self._streak(before_token[0], 0)
        # All requests that had just arrived share the suspicion of an intake crash, so that is too weak to count.
        if sum(strike.stage is not Stage.INTAKE for strike in strikes) < self._poison_deaths:
            return
        rivals = [each for each in suspects if each is not request and len(self._streak(each)) >= self._trial_streak]
        is_strong = all(strike.is_before_token for strike in strikes)
        self._accusations[incident] = _Accusation(request, strikes[-1], rivals, is_strong)

    def _convict_after_trial(self, request: InFlight) -> Conviction:
        streak = self._streak(request)
        if len(streak) > self._trial_streak:
            how = _AT_INTAKE if streak[0].stage is Stage.INTAKE else _AFTER_FEW_TOKENS
            incidents, conviction = [strike.incident for strike in streak], self._convict_of(request, streak, how)
        else:
            incidents = [strike.incident for strike in _evidence_against(request)]
            limit = f"request {request.entry.rid}: moved {self._max_redirects} times, the limit"
            conviction = _convict(request, Failure(500, limit, "redirect_limit"), incidents)
        self._convictions_in_a_row = [*self._convictions_in_a_row[1 - DOUBTFUL_CONVICTIONS :], incidents]
        return conviction

    @staticmethod
    def _convict_of(request: InFlight, strikes: Sequence[Strike], how: str) -> Conviction:
        groups = ", ".join(str(strike.incident.group) for strike in strikes)
        died = f"worker groups {groups} died one after the other {how}; it is not given to another group"
        failure = Failure(500, f"request {request.entry.rid}: {died}", "poison")
        return _convict(request, failure, [strike.incident for strike in strikes])


def _convict(request: InFlight, failure: Failure, incidents: Sequence[Incident]) -> Conviction:
    for incident in incidents:
        incident.verdict = Verdict.REQUEST
    return Conviction(request, failure, [(incident.group, incident.epoch) for incident in incidents])


def _evidence_against(request: InFlight) -> list[Strike]:
    return [strike for strike in request.entry.strikes if strike.is_evidence]


def _verdict_on(loss: GroupLost) -> Verdict:
    if loss.is_on_purpose or loss.kind == "network":
        return Verdict.NOBODY
    return Verdict.OPEN if loss.diagnosis is None else loss.diagnosis.verdict


def _stage_of(request: InFlight, began_at: float, is_crash: bool) -> Stage:
    entry = request.entry
    if entry.had_token and not entry.is_progress_presumed:
        return Stage.DECODE
    run_s = began_at - request.attempt.sent_at
    if run_s < 0:
        return Stage.ABSENT
    if entry.started:
        return Stage.UNSEEN if entry.is_progress_presumed else Stage.PREFILL
    soonest, latest = INTAKE_CRASH_WINDOW_S
    return Stage.INTAKE if is_crash and not entry.ever_started and soonest <= run_s <= latest else Stage.ABSENT
