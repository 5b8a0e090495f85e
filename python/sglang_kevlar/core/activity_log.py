"""What the processes of a group did recently, by their heartbeats. It explains stalls (`observability.stalls`)."""

from __future__ import annotations

from collections import defaultdict, deque
from itertools import pairwise
from operator import itemgetter

from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase

#: how many looks at the processes of a group are kept: those of the last half minute at least
LOOKS = 600


#: A pass over more tokens than so many for each running request computes prompts. Drafts take up to 16.
MOST_TOKENS_OF_ANSWER = 16


UNKNOWN = "this frontend does not see its processes"


class ActivityLog:
    """What the processes of one life of a group did lately, as looks at their heartbeats show it."""

    def __init__(self) -> None:
        self._looks: deque[tuple[float, Observation]] = deque(maxlen=LOOKS)

    def look(self, now: float, seen: Observation) -> None:
        self._looks.append((now, seen))

    def between(self, since: float, until: float, requests: int) -> str:
        """What took the most of this time. ``requests``: how many the group had."""
        if not self._looks:
            return UNKNOWN
        looks = [each for each in self._looks if since <= each[0] <= until]
        half = (until - since) / 2
        # Nobody looked, so the event loop that looks, and that passes tokens on, did not turn either.
        unseen = max(b - a for a, b in pairwise([since, *(at for at, _ in looks), until]))
        if unseen > half:
            return f"this frontend itself stood still for {unseen:.1f} s"
        spent: defaultdict[str, float] = defaultdict(float)
        most, longest, pass_tokens = 0, 0.0, 0
        for (at, seen), (end, _) in pairwise([*looks, (until, looks[-1][1])]):
            spent[_doing(seen, requests)] += end - at
            for beat in _passes(seen):
                most = max(most, beat.tokens)
                if (took := at - max(since, beat.phase_start_ns / 1e9)) > longest:
                    longest, pass_tokens = took, beat.tokens
        doing, seconds = max(spent.items(), key=itemgetter(1))
        if doing == _PROMPTS:
            return f"{doing} for {seconds:.1f} s, up to {most} tokens at a time"
        if doing == _ANSWERS and longest > half:
            return f"one pass over {pass_tokens} tokens took {longest:.1f} s"
        return f"{doing} for {seconds:.1f} s"


_PROMPTS = "it computed prompts"


_ANSWERS = "it went on with other answers"


def _passes(seen: Observation) -> list[Heartbeat]:
    return [beat for beat in seen.beats.values() if beat.phase is Phase.FORWARD]


def _doing(seen: Observation, requests: int) -> str:
    if stopped := sorted(seen.stopped | seen.traced):
        return f"{stopped[0]} was stopped"
    phases = {beat.phase for beat in seen.beats.values()}
    if Phase.CONTROL in phases:
        return "it carried out a request to the server"
    if Phase.FORWARD in phases:
        most = max(beat.tokens for beat in _passes(seen))
        return _PROMPTS if most > MOST_TOKENS_OF_ANSWER * max(requests, 1) else _ANSWERS
    return "it made text of tokens" if Phase.DETOKENIZE in phases else "it had nothing to compute"
