"""Decides when a held suspect may run, so that the next failure points at one request (`core.blame`)."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

from sglang_kevlar.core.blame import PoisonDetector, SuspectState
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.in_flight import InFlight

logger = logging.getLogger(__name__)

#: how long a request with `SuspectState.PACED` waits at most; after one failure the cause is mostly something else
MAX_PACED_WAIT_S = 1.0
#: A trial ends when its request has started, and has then shown no progress for this long plus twice the time after
#: which it failed before. Its client may not be reading.
MAX_SILENT_TRIAL_S = 10.0
#: A trial that its group reports as queued for this long gets a place. So long also passes between two such steps.
MAX_QUEUED_TRIAL_S = 0.5


class TrialLock:
    """Lets one frontend of a launch at a time try a suspect. This class is for a frontend that is alone."""

    def acquire(self) -> bool:
        """Never waits. Returns whether this frontend has the lock now."""
        return True

    def release(self) -> None: ...


@dataclass
class Trial:
    request: InFlight
    #: whether its group takes no other request meanwhile
    is_isolated: bool
    #: how many tokens the request had at ``progressed_at``; None until it has started
    tokens: int | None = None
    progressed_at: float = math.inf
    #: when other requests were last taken off its group so that it can start; None if it has needed no such help
    made_room_at: float | None = None
    #: how many running requests have left for it
    displaced: int = 0


class SuspectTrials:
    """The suspects in the hold queue, and those that are being tried. Other requests pass them."""

    def __init__(self, detector: PoisonDetector) -> None:
        self._detector = detector
        self.lock = TrialLock()
        #: the standing of each held suspect, as of `hold` or `review`
        self._held: dict[str, tuple[InFlight, SuspectState]] = {}
        #: since when the paced requests could have been dispatched; None until a group could take one
        self._paced_since: float | None = None
        #: the paced request that went last
        self._paced: InFlight | None = None
        self._trial: Trial | None = None

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, rid: str) -> bool:
        return rid in self._held

    @property
    def is_trying(self) -> bool:
        return self._trial is not None

    @property
    def isolated_group(self) -> int | None:
        """The group on which a suspect is being tried alone."""
        if self._trial is None or not self._trial.is_isolated:
            return None
        attempt = self._trial.request.entry.attempt
        return None if attempt is None else attempt.group

    @property
    def closed_group(self) -> int | None:
        """The group that takes no other request: the `isolated_group`, or one that is making room for a trial."""
        trial = self._trial
        if trial is None or trial.made_room_at is None or trial.request.entry.started:
            return self.isolated_group
        attempt = trial.request.entry.attempt
        return None if attempt is None else attempt.group

    @property
    def unstarted(self) -> Trial | None:
        """The trial whose request is on a group, and has not started there."""
        trial = self._trial
        is_unstarted = trial is not None and trial.request.entry.attempt is not None and not trial.request.entry.started
        return trial if is_unstarted else None

    def standing(self, rid: str) -> SuspectState:
        """That of a held request."""
        return self._held[rid][1] if rid in self._held else SuspectState.FREE

    def needs_canary(self, request: InFlight) -> bool:
        return self._detector.needs_canary(request)

    def awaits_canary(self, request: InFlight, lifecycle: GroupLifecycle) -> bool:
        return self._detector.awaits_canary(request, lifecycle)

    def hold(self, request: InFlight) -> None:
        """The request is about to be held, or is held and has inherited strikes."""
        request.tried_until = -math.inf
        if self._trial is not None and self._trial.request is request:
            self._trial = None
        if (standing := self._detector.standing(request)) is not SuspectState.FREE:
            self._held[request.entry.rid] = request, standing
        if standing is SuspectState.PACED:
            self._paced_since = None

    def remove(self, rid: str) -> None:
        """The request is no longer held."""
        self._held.pop(rid, None)

    def review(self) -> list[str]:
        """Follow new verdicts. Returns the held requests whose standing has changed."""
        changed = []
        for rid, (request, before) in list(self._held.items()):
            if (standing := self._detector.standing(request)) is not before:
                changed.append(rid)
                self.remove(rid)
                if standing is not SuspectState.FREE:
                    self._held[rid] = request, standing
        return changed

    def may_dispatch(self, rid: str, now: float, streams_have_resumed: Callable[[], bool]) -> bool:
        """Whether a held request may go now. Ask only while a group could take it."""
        standing = self.standing(rid)
        if standing is SuspectState.PACED:
            # If the wait had begun before a group came back, all suspects would go there at once.
            self._paced_since = now if self._paced_since is None else self._paced_since
            if now - self._paced_since > MAX_PACED_WAIT_S:
                return True
            paced = None if self._paced is None else self._paced.entry
            return (paced is None or paced.attempt is None or paced.had_token) and streams_have_resumed()
        if standing.is_tried:
            return self._trial is None and self.lock.acquire()
        return standing in (SuspectState.FREE, SuspectState.NEEDS_SECOND_OPINION)

    def begin(self, request: InFlight) -> None:
        """A held request is about to be dispatched."""
        standing = self.standing(request.entry.rid)
        if standing is SuspectState.PACED:
            self._paced = request
        elif standing.is_tried:
            self._trial = Trial(request, is_isolated=standing is SuspectState.NEEDS_ISOLATION)
            request.tried_until = math.inf
            how = "alone on its worker group" if self._trial.is_isolated else "while no other suspect runs"
            logger.info("Request %r is suspected of failures, and is tried %s.", request.entry.rid, how)

    def poll(self, now: float) -> None:
        """End the trial if its request has ended, is cleared, or has been silent for too long."""
        if self._paced is not None and self._paced.entry.attempt is None:
            self._paced = None
        if (trial := self._trial) is not None and self._is_over(trial, now):
            self.end(trial, now)
        if self._trial is None:
            self.lock.release()

    def end(self, trial: Trial, now: float) -> None:
        """Let the next suspect be tried. This one stays on its group."""
        self._trial = None
        trial.request.tried_until = now
        self._detector.on_trial_over(trial.request)

    def _is_over(self, trial: Trial, now: float) -> bool:
        request, entry = trial.request, trial.request.entry
        if entry.attempt is None or not self._detector.standing(request).is_tried:
            return True
        if entry.started and trial.tokens != request.delivered_tokens:
            trial.tokens = request.delivered_tokens
            trial.progressed_at = now
        # A request that shows no output has no client to wait for.
        grace_s = 0.0 if entry.is_progress_presumed else MAX_SILENT_TRIAL_S
        return now - trial.progressed_at > grace_s + 2 * self._detector.longest_run_s(request)
