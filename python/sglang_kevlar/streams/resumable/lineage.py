"""Tracks which frontend produced each event of a resumable stream, and so which frontend may resume after it.

An event id is ``ID:OFFSET.K~TAG``: the frontend tagged TAG received an output that brought the request to OFFSET
tokens, and this is the K-th event made from that output. A frontend that adopts a request reproduces the same events,
with the same ids, from the recorded outputs. Later events carry its own tag.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class EventId:
    """The parts of an event id that matter to frontends: the producer's tag, and the request's token count."""

    tag: str
    offset: int


@dataclass(frozen=True)
class Lineage:
    """The successive frontends of a request.

    ``before`` has each earlier frontend's tag, and the token count up to which the current frontend shares its events.
    """

    tag: str
    before: tuple[tuple[str, int], ...] = ()

    def taken_up(self, tag: str, base: int) -> Lineage:
        """The lineage after the frontend ``tag`` adopts the request at ``base`` tokens."""
        earlier = tuple((old, min(offset, base)) for old, offset in self.before)
        return Lineage(tag, (*earlier, (self.tag, base)))

    def tag_at(self, offset: int) -> str:
        """Tag of the frontend whose output brought the request to ``offset`` tokens."""
        return next((tag for tag, base in self.before if offset <= base), self.tag)

    def shares(self, event: EventId) -> bool:
        """Whether the producer's events up to and including ``event`` are a prefix of this frontend's events."""
        return event.tag == self.tag or any(event.tag == old and event.offset <= base for old, base in self.before)
