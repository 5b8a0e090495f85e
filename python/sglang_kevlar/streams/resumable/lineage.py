"""Names the events of a kept request, and says which frontend may continue behind which event.

An event is called ``RID:OFFSET.K~TAG``. The frontend with the tag TAG got an output that brought the request to OFFSET
tokens, and made this event of it as the K-th one. A frontend that continues a request makes the same events of the
outputs that it took over, and gives them the same names. What it adds gets its own tag.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class EventId:
    """What the name of an event says to frontends: who made it, and to how many tokens it brought the request."""

    tag: str
    offset: int


@dataclass(frozen=True)
class Lineage:
    """Which frontends had a request, one after the other. ``before`` has for each earlier one its tag, and the number
    of tokens up to which its events are also those of the present one."""

    tag: str
    before: tuple[tuple[str, int], ...] = ()

    def taken_up(self, tag: str, base: int) -> Lineage:
        """The lineage at the frontend ``tag``, which continues the request behind the first ``base`` tokens."""
        earlier = tuple((old, min(offset, base)) for old, offset in self.before)
        return Lineage(tag, (*earlier, (self.tag, base)))

    def tag_at(self, offset: int) -> str:
        """Tag of the frontend whose output brought the request to ``offset`` tokens."""
        return next((tag for tag, base in self.before if offset <= base), self.tag)

    def shares(self, event: EventId) -> bool:
        """Whether the events that its frontend sent up to this one are also the first events here."""
        return event.tag == self.tag or any(event.tag == old and event.offset <= base for old, base in self.before)
