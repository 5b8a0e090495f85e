"""The records of peers' streams, from which this frontend resumes a stream when its frontend is lost."""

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
    """The record of one stream of a peer."""

    opened: OpenedMessage
    yields: list[YieldedMessage] = field(default_factory=list)
    ended: EndedMessage | None = None
    #: A clause that says why the stream cannot be resumed here, such as eviction; None if it can.
    lost: str | None = None
    bytes: int = 0

    def give_up(self, why: str) -> int:
        """Discard everything but the stream's name. Returns the bytes freed."""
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
    """The records that one incarnation of a peer has sent in its current session."""

    def __init__(self, name: str, incarnation: str) -> None:
        self.name = name
        self.incarnation = incarnation
        self.records: dict[Name, StreamRecord] = {}
        #: The records that are complete, so that their streams can be resumed here.
        self.whole: dict[Name, StreamRecord] = {}
        #: Stream names by (principal, key).
        self.by_key: dict[tuple[str, str], Name] = {}
        self.bytes = 0
        #: When the peer was lost.
        self.lost_at = 0.0
        #: The frontends that had the peer's records at that time: the incarnation tag of each, by name.
        self.witnesses: dict[str, str] = {}

    def begin(self) -> None:
        """Reset for a new session, in which the peer resends all its records."""
        self.records.clear()
        self.whole.clear()
        self.by_key.clear()
        self.bytes = 0

    def apply(self, record: Record | CompleteMessage) -> None:
        """Apply a record. Raises ContradictionError."""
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
        stream = self.records.get(name)
        if stream is None:
            raise ContradictionError(f"request {rid} was not opened")
        if isinstance(record, DroppedMessage):
            self.drop(name)
            return
        if isinstance(record, UnrecordedMessage):
            self.give_up(stream, record.why)
            return
        if stream.ended is not None:
            raise ContradictionError(f"request {rid} has ended")
        if isinstance(record, EndedMessage):
            stream.ended = record
            return
        if stream.lost is None and record.number != len(stream.yields):
            raise ContradictionError(
                f"output {record.number} of request {rid} arrived, but expected {len(stream.yields)}"
            )
        if record.offset < stream.offset:
            raise ContradictionError(f"request {rid} goes back from {stream.offset} tokens to {record.offset}")
        if stream.lost is None:
            size = size_of(record)
            stream.yields.append(record)
            stream.bytes += size
            self.bytes += size

    def drop(self, name: Name) -> None:
        stream = self.records.pop(name)
        self.whole.pop(name, None)
        self.bytes -= stream.bytes
        del self.by_key[stream.opened.principal, stream.opened.key]

    def give_up(self, stream: StreamRecord, why: str) -> None:
        self.whole.pop(name_of(stream.opened), None)
        self.bytes -= stream.give_up(why)


def successor_of(lost: str, alive: Iterable[str]) -> str | None:
    """The frontend in ``alive`` that adopts the streams of ``lost``: the next by name, wrapping around."""
    others = sorted(name for name in alive if name != lost)
    return next((name for name in others if name > lost), others[0] if others else None)


def evict_to_limit(sources: Iterable[Source], limit: int) -> None:
    """Keep the records of all sources within ``limit`` bytes.

    The largest streams are evicted first, and can then no longer be resumed here.
    """
    sources = list(sources)
    while sum(source.bytes for source in sources) > limit:
        # An evicted stream leaves ``whole``, so this scan is empty once all are evicted.
        whole = [
            (stream.bytes, number, name) for number, each in enumerate(sources) for name, stream in each.whole.items()
        ]
        if not whole:
            return
        _, number, name = max(whole)
        source = sources[number]
        source.give_up(source.records[name], "there was not enough memory for its output (--stream-memory)")
