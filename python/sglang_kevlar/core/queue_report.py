"""What a scheduler knows about its queue and its KV pool. Ours report it; for an external worker the router polls."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

#: SGLang's defaults. It admits a request if the pool has KV for its context and for its remaining output, of which at
#: most so many tokens count. The output of running requests counts with a ratio, which falls with each decode step.
MAX_RESERVED_TOKENS = 4096
FIRST_NEW_TOKEN_RATIO, LAST_NEW_TOKEN_RATIO, RATIO_DECAY_STEPS = 0.7, 0.098, 600

#: a request's priority, and whether it is a stream, which goes before unstarted requests of that priority
Precedence = tuple[float, bool]


class RankReport(NamedTuple):
    """The scheduler of one DP rank, including the requests of other frontends and clients."""

    running: int
    queued: int
    #: the KV that no running request uses; None if that is unknown
    free_tokens: int | None
    new_token_ratio: float = FIRST_NEW_TOKEN_RATIO
    #: whether a chunked prefill keeps it from starting other requests
    is_prefilling: bool = False
    max_reserved_tokens: int = MAX_RESERVED_TOKENS


class ReportedQueue:
    """The wire ids that a group has reported as waiting. Thousands may wait, and only the first ones are examined."""

    def __init__(self) -> None:
        #: since when each has waited; none of the inner dictionaries is empty
        self._since: dict[Precedence, dict[str, float]] = {}
        self._precedences: dict[str, Precedence] = {}

    def __iter__(self) -> Iterator[tuple[str, float]]:
        for precedence in sorted(self._since, reverse=True):
            yield from self._since[precedence].items()

    def add(self, wire_rid: str, precedence: Precedence, now: float) -> None:
        self.remove(wire_rid)
        self._precedences[wire_rid] = precedence
        self._since.setdefault(precedence, {})[wire_rid] = now

    def remove(self, wire_rid: str) -> None:
        if (precedence := self._precedences.pop(wire_rid, None)) is not None:
            del self._since[precedence][wire_rid]
            if not self._since[precedence]:
                del self._since[precedence]


def new_token_ratio_after(decode_steps: float) -> float:
    """SGLang's ratio so many steps after the scheduler was idle, unless it has retracted a request since."""
    decay = (FIRST_NEW_TOKEN_RATIO - LAST_NEW_TOKEN_RATIO) * decode_steps / RATIO_DECAY_STEPS
    return max(LAST_NEW_TOKEN_RATIO, FIRST_NEW_TOKEN_RATIO - decay)
