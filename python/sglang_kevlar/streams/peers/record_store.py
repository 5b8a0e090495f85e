"""The records of other frontends' requests, from which this frontend continues a request when its own one is lost."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from sglang_kevlar.streams.peers.protocol import (
    CompleteMessage,
    DroppedMessage,
    EndedMessage,
    Name,
    OpenedMessage,
    Record,
    UnrecordedMessage,
    YieldedMessage,
    name_of,
    size_of,
    without_content,
)


class ContradictionError(Exception):
    """The records of a peer contradict each other, so its session must end."""


@dataclass
class StreamRecord:
    """One request of another frontend."""

    opened: OpenedMessage
    yields: list[YieldedMessage] = field(default_factory=list)
    ended: EndedMessage | None = None
    #: why this request cannot be continued here, as half a sentence; for instance, that its memory was needed
    lost: str | None = None
    bytes: int = 0

    def give_up(self, why: str) -> int:
        """Keep only the name of the request. Returns how many bytes that frees."""
        before = self.bytes
        self.lost = why
        self.yields.clear()
        self.opened = without_content(self.opened)
        self.bytes = size_of(self.opened)
        return before - self.bytes

    @property
    def offset(self) -> int:
        """How many output tokens the record has."""
        return self.yields[-1].offset if self.yields else 0


class Source:
    """What this frontend knows of one run of another frontend: the records that came in its present session."""

    def __init__(self, name: str, incarnation: str) -> None:
        self.name = name
        self.incarnation = incarnation
        self.records: dict[Name, StreamRecord] = {}
        #: those that can be continued here
        self.whole: dict[Name, StreamRecord] = {}
        #: names of the requests by principal and key
        self.by_key: dict[tuple[str, str], Name] = {}
        self.bytes = 0
        #: when the frontend was lost
        self.lost_at = 0.0
        #: the frontends that had its records at that time, by name, with the tag of their run
        self.witnesses: dict[str, str] = {}

    def begin(self) -> None:
        """A session begins, in which the peer sends all its records again."""
        self.records.clear()
        self.whole.clear()
        self.by_key.clear()
        self.bytes = 0

    def apply(self, record: Record | CompleteMessage) -> None:
        """Take a record in. Raises ContradictionError."""
        if isinstance(record, CompleteMessage):
            return
        rid, name = record.rid, name_of(record)
        if isinstance(record, OpenedMessage):
            identity = (record.principal, record.key)
            if name in self.records or identity in self.by_key:
                raise ContradictionError(f"request {rid} is opened twice")
            self.records[name] = self.whole[name] = StreamRecord(record, bytes=size_of(record))
            self.by_key[identity] = name
            self.bytes += size_of(record)
            return
        kept = self.records.get(name)
        if kept is None:
            raise ContradictionError(f"request {rid} was not opened")
        if isinstance(record, DroppedMessage):
            self.drop(name)
            return
        if isinstance(record, UnrecordedMessage):
            self.give_up(kept, record.why)
            return
        if kept.ended is not None:
            raise ContradictionError(f"request {rid} has ended")
        if isinstance(record, EndedMessage):
            kept.ended = record
            return
        if kept.lost is None and record.number != len(kept.yields):
            raise ContradictionError(f"output {record.number} of request {rid} came where {len(kept.yields)} was due")
        if record.offset < kept.offset:
            raise ContradictionError(f"request {rid} goes back from {kept.offset} tokens to {record.offset}")
        if kept.lost is None:
            size = size_of(record)
            kept.yields.append(record)
            kept.bytes += size
            self.bytes += size

    def drop(self, name: Name) -> None:
        kept = self.records.pop(name)
        self.whole.pop(name, None)
        self.bytes -= kept.bytes
        del self.by_key[kept.opened.principal, kept.opened.key]

    def give_up(self, kept: StreamRecord, why: str) -> None:
        self.whole.pop(name_of(kept.opened), None)
        self.bytes -= kept.give_up(why)


def preferred_group(lost: str, alive: Iterable[str]) -> str | None:
    """Which of the frontends ``alive`` continues the requests of ``lost``: the next one by name, or else the first."""
    others = sorted(name for name in alive if name != lost)
    return next((name for name in others if name > lost), others[0] if others else None)


def make_room(sources: Iterable[Source], limit: int) -> None:
    """Keep the records of all sources within ``limit`` bytes.
    The largest requests go first, and cannot be continued here after that."""
    sources = list(sources)
    while sum(source.bytes for source in sources) > limit:
        # Each request is given up once, so nothing is searched for when none is left.
        whole = [(kept.bytes, number, name) for number, each in enumerate(sources) for name, kept in each.whole.items()]
        if not whole:
            return
        _, number, name = max(whole)
        source = sources[number]
        source.give_up(source.records[name], "there was not enough memory for its output (--stream-memory)")
