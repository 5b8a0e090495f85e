"""Records the events of relayed streams, within a bound for each stream and one for all of them."""

from __future__ import annotations

import zlib
from collections.abc import Iterator

from sglang_cpu import cgroups
from sglang_kevlar.http_common.body_limit import BodyBudget

#: Events are compressed in blocks of this size. They repeat each other, so a block shrinks to a few percent.
BLOCK_BYTES = 32 << 10
#: the default bound for one stream, after compression: about a million chat tokens without log-probs
MAX_STREAM_BYTES = 16 << 20
#: the range of the bound for all streams, without --relay-memory
MIN_DEFAULT_MIB = 96
MAX_DEFAULT_MIB = 4096


class TranscriptLostError(Exception):
    """The transcript exceeded a bound, and was dropped. The message is a clause that says which."""


class TranscriptBudget:
    """The compressed bytes that all transcripts may hold. Each also holds less than `BLOCK_BYTES` uncompressed."""

    def __init__(self, total_bytes: int, stream_bytes: int = MAX_STREAM_BYTES) -> None:
        self._least_bytes = self._most_bytes = total_bytes
        self._bodies = BodyBudget()
        self.stream_bytes = min(stream_bytes, total_bytes)
        self.used_bytes = 0
        #: how many carried records have exceeded a bound (`relay.record`)
        self.dropped_records = 0

    def share_with(self, bodies: BodyBudget) -> None:
        """Also use the memory that request bodies leave unused. They come first, and the budget shrinks for them."""
        self._bodies = bodies
        self._most_bytes = min(MAX_DEFAULT_MIB << 20, cgroups.available_memory() * 3 // 4)

    @property
    def total_bytes(self) -> int:
        return max(self._least_bytes, min(self._most_bytes, self._bodies.unused_memory))


class Transcript:
    """The events that one client has received. Beyond a bound the stream continues, but cannot be resumed."""

    __slots__ = ("_blocks", "_blocks_bytes", "_budget", "_lost", "_recent", "last")

    def __init__(self, budget: TranscriptBudget) -> None:
        self._budget = budget
        #: compressed, each of whole events
        self._blocks: list[bytes] = []
        self._blocks_bytes = 0
        self._recent = bytearray()
        #: why the events were dropped; empty while all are there
        self._lost = ""
        #: what was appended last, also after the transcript is lost
        self.last = b""

    @property
    def is_lost(self) -> bool:
        return bool(self._lost)

    def append(self, events: bytes) -> None:
        self.last = events
        recent = self._recent
        recent += events
        if len(recent) >= BLOCK_BYTES:
            self._compress()

    def _compress(self) -> None:
        block, budget = b"" if self._lost else _deflate(self._recent), self._budget
        self._recent.clear()
        if not block:
            return
        if self._blocks_bytes + len(block) > budget.stream_bytes:
            self._drop(f"its events exceed the {budget.stream_bytes >> 20} MiB that are recorded for one stream")
        elif budget.used_bytes + len(block) > budget.total_bytes:
            self._drop(f"the events of all streams exceed {budget.total_bytes >> 20} MiB (--relay-memory)")
        else:
            self._blocks.append(block)
            self._blocks_bytes += len(block)
            budget.used_bytes += len(block)

    def _drop(self, why: str) -> None:
        self.close()
        self._lost = why

    def blocks(self) -> Iterator[bytes]:
        """All events, in blocks of whole events. Yield to the event loop between blocks. Raises TranscriptLostError."""
        if self._lost:
            raise TranscriptLostError(self._lost)
        yield from (zlib.decompress(block, -zlib.MAX_WBITS) for block in self._blocks)
        yield bytes(self._recent)

    def close(self) -> None:
        """Free the events."""
        self._budget.used_bytes -= self._blocks_bytes
        self._blocks, self._blocks_bytes = [], 0
        self._recent.clear()


def _deflate(events: bytearray) -> bytes:
    """Without a checksum and with a small hash table, this takes less than half the time of ``zlib.compress``."""
    compressor = zlib.compressobj(level=1, wbits=-zlib.MAX_WBITS, memLevel=4)
    return compressor.compress(events) + compressor.flush()
