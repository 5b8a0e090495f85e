"""What the processes of a group did recently, by their heartbeats. It explains stalls (`observability.stalls`)."""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import pairwise
from operator import itemgetter

from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase

#: how many observations of a group are kept: those of the last half minute at least
MAX_OBSERVATIONS = 600


#: A forward pass with more tokens than this per running request is a prefill. Speculative decoding takes up to 16.
MAX_DECODE_TOKENS = 16


UNKNOWN = "the replica's processes are not visible to this frontend"


class ActivityLog:
    """The recent observations of one epoch."""

    def __init__(self) -> None:
        self._observations: deque[tuple[float, Observation]] = deque(maxlen=MAX_OBSERVATIONS)

    def record(self, now: float, seen: Observation) -> None:
        self._observations.append((now, seen))

    def between(self, since: float, until: float, requests: int) -> str:
        """What took most of this time, as a phrase for the status. ``requests``: how many the group had."""
        if not self._observations:
            return UNKNOWN
        observations = [each for each in self._observations if since <= each[0] <= until]
        half = (until - since) / 2
        # Nothing was observed, so the event loop, which observes and also delivers tokens, was blocked.
        unseen = max(b - a for a, b in pairwise([since, *(at for at, _ in observations), until]))
        if unseen > half:
            return f"the frontend's event loop was blocked for {unseen:.1f} s"
        spent: defaultdict[str, float] = defaultdict(float)
        most, longest, pass_tokens = 0, 0.0, 0
        for (at, seen), (end, _) in pairwise([*observations, (until, observations[-1][1])]):
            spent[_activity_of(seen, requests)] += end - at
            for beat in _passes(seen):
                most = max(most, beat.tokens)
                if (took := at - max(since, beat.phase_start_ns / 1e9)) > longest:
                    longest, pass_tokens = took, beat.tokens
        doing, seconds = max(spent.items(), key=itemgetter(1))
        if doing == _PREFILL:
            return f"{doing} for {seconds:.1f} s, up to {most} tokens at a time"
        if doing == _DECODE and longest > half:
            return f"one forward pass over {pass_tokens} tokens took {longest:.1f} s"
        return f"{doing} for {seconds:.1f} s"


_PREFILL = "the replica ran prefills"


_DECODE = "the replica decoded other requests"


def _passes(seen: Observation) -> list[Heartbeat]:
    return [beat for beat in seen.beats.values() if beat.phase is Phase.FORWARD]


def _activity_of(seen: Observation, requests: int) -> str:
    if stopped := sorted(seen.stopped | seen.traced):
        return f"{stopped[0]} was stopped"
    phases = {beat.phase for beat in seen.beats.values()}
    if Phase.CONTROL in phases:
        return "the replica executed an admin call"
    if Phase.FORWARD in phases:
        most = max(beat.tokens for beat in _passes(seen))
        return _PREFILL if most > MAX_DECODE_TOKENS * max(requests, 1) else _DECODE
    return "the replica detokenized" if Phase.DETOKENIZE in phases else "the replica was idle"
