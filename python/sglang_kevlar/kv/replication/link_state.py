"""The sender's state of a replication link: what the receiver holds, and flow control.

The window is a ring buffer that the sender writes and the receiver reads. Parcels (batches of blocks) take space in it,
and free that space in the same order when the receiver acknowledges them. So the window bounds the data in flight. If a
message is lost or damaged, or the receiver is silent for too long, the link starts a new session: the receiver reports
what it holds, and the rest is sent again.
"""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from sglang_kevlar.kv.common.keys import KeyChain, Origin, root_key
from sglang_kevlar.kv.replication.protocol import UNLIMITED, Run

#: how often a sequence's KV is resent after the target has dropped some of it; a full store would drop it forever
MAX_RESENDS = 2
#: a link's speed is unknown until the link has been saturated for this long
MIN_SATURATED_S = 0.1
#: the time constant with which older measurements of the speed fade
SPEED_MEMORY_S = 5.0
#: so many keys of a long prefix are looked up in one call
SCAN_BLOCKS = 128


class Sent(NamedTuple):
    sequence: int
    #: total window bytes taken up to and including this parcel; its acknowledgement frees them
    taken: int
    size: int
    tokens: int
    #: when the KV was copied, monotonic seconds
    at: float


class LinkSpeed:
    """What a link carries while more KV waits for it. At other times, the rate says how much there was to send."""

    def __init__(self) -> None:
        #: 0 until measured
        self.blocks_per_s = 0.0
        self._blocks = self._seconds = 0.0
        #: the time and total of the last acknowledgement, if the link was saturated then
        self._last: tuple[float, int] | None = None

    def on_acknowledged(self, total_blocks: int, now: float, is_saturated: bool) -> None:
        """``total_blocks``: all that the receiver has acknowledged in this session."""
        if self._last is not None:
            then, blocks_then = self._last
            weight = math.exp((then - now) / SPEED_MEMORY_S)
            self._blocks = self._blocks * weight + total_blocks - blocks_then
            self._seconds = self._seconds * weight + now - then
            self.blocks_per_s = self._blocks / self._seconds if self._seconds >= MIN_SATURATED_S else 0.0
        self._last = (now, total_blocks) if is_saturated else None


class ShadowLink:
    """The state of one session with one receiver."""

    def __init__(self, window: int, held: Iterable[bytes] = (), capacity: int = UNLIMITED) -> None:
        """``window``: size in bytes. ``held``: keys that the receiver holds already."""
        assert window > 0
        self._window = window
        #: how many blocks the receiver can keep for this sender
        self.capacity = capacity
        #: total window bytes ever taken, including padding at wrap-around, and how many of them were freed
        self._taken = self._freed = 0
        #: keys that the receiver holds, or will hold once everything in flight has arrived
        self.known: set[bytes] = set(held)
        #: requests that the receiver considers running
        self.running: set[bytes] = set()
        self.in_flight: deque[Sent] = deque()
        #: A separate counter, because the scheduler thread reads it while the sender thread modifies `in_flight`.
        self.in_flight_tokens = 0
        self.acknowledged_bytes = 0
        self.speed = LinkSpeed()

    def missing(self, keys: Sequence[bytes], start: int, coming: Collection[bytes] = (), end: int = UNLIMITED) -> int:
        """Index of the first of ``keys[start:end]`` that the receiver lacks; the end of those if it has all.

        Keys in ``coming`` are about to be queued, and count as present.
        """
        end = min(end, len(keys))
        while start + SCAN_BLOCKS <= end and self.known.issuperset(keys[start : start + SCAN_BLOCKS]):
            start += SCAN_BLOCKS
        for position in range(start, end):
            if keys[position] not in self.known and keys[position] not in coming:
                return position
        return end

    @property
    def used(self) -> int:
        """Window bytes in use."""
        return self._taken - self._freed

    def send(self, size: int, tokens: int, sequence: int, at: float) -> int | None:
        """Reserve window space for parcel ``sequence``. Returns its offset, or None if the window is full.

        ``at`` is when the KV was copied. A parcel is never split: if it does not fit before the end of the ring, it
        starts at 0.
        """
        assert not self.in_flight or sequence > self.in_flight[-1].sequence
        assert 0 < size <= self._window, f"a parcel of {size} bytes never fits into a window of {self._window}"
        if not self.used:
            self._taken = self._freed = 0
        offset = self._taken % self._window
        gap = self._window - offset if offset + size > self._window else 0
        if self.used + gap + size > self._window:
            return None
        self._taken += gap + size
        self.in_flight.append(Sent(sequence, self._taken, size, tokens, at))
        self.in_flight_tokens += tokens
        return (offset + gap) % self._window

    def acknowledge(self, sequence: int, gone: Iterable[bytes]) -> int:
        """All messages up to ``sequence`` have arrived. ``gone``: keys that the receiver dropped, or could not keep.

        Returns how many tokens were acknowledged. ``sequence`` may be the number of a message that is no parcel.
        """
        tokens = 0
        while self.in_flight and self.in_flight[0].sequence <= sequence:
            sent = self.in_flight.popleft()
            self._freed = sent.taken
            self.acknowledged_bytes += sent.size
            tokens += sent.tokens
        self.in_flight_tokens -= tokens
        self.known.difference_update(gone)
        return tokens


class SentSequence:
    """The tokens of a request that have KV, and how much of that KV the replication target has."""

    def __init__(self, request: bytes, content: str, origin: Origin, block: int) -> None:
        """``content`` names the weights. ``block`` is the block size in tokens."""
        self.request = request
        self.content = content
        self.origin = origin
        self.runs = True
        #: whether the blocks hold a checkpoint, and so count as no tokens
        self.is_checkpoint = False
        self.tokens: array[int] = array("q")
        #: once it has finished, and only if the radix tree has pairs as keys: the token after `tokens`
        self.next_token: array[int] = array("q")
        self.chain = KeyChain(root_key(content, *origin), block)
        self.link: ShadowLink | None = None
        #: number of leading blocks that are at the target of `link`, or in flight
        self.sent = 0
        #: how often blocks were resent because the target had dropped them
        self.sent_again = 0
        #: While the request decodes, its checkpoints need no attention before it has so many tokens.
        self.checkpoint_at = 0

    def follow(self, link: ShadowLink) -> None:
        if self.link is not link:
            self.link, self.sent, self.sent_again = link, 0, 0

    def is_last_sent_at_target(self) -> bool:
        """If so, all earlier blocks are there too, because a store evicts a block before its parent."""
        assert self.link is not None
        return self.sent == 0 or self.chain.keys[self.sent - 1] in self.link.known

    def is_whole_at_target(self) -> bool:
        """Rewind `sent` to the first block that the target has dropped. Returns False once resends are used up."""
        assert self.link is not None
        if self.is_last_sent_at_target():
            return True
        if self.sent_again == MAX_RESENDS:
            return False
        self.sent_again += 1
        self.sent = self.link.missing(self.chain.keys, 0)
        return True


#: the blocks of a sequence from the first number up to the second
Span = tuple[SentSequence, int, int]


class Contents(NamedTuple):
    """What a parcel says about its blocks, apart from their checksums."""

    runs: list[Run]
    keys: list[bytes]
    tokens: bytes
    #: the tokens that the blocks stand for; those of a checkpoint do not count
    counted_tokens: int


def contents_of(spans: Iterable[Span], block: int, are_running: bool) -> Contents:
    """``block``: tokens per block. ``are_running``: whether the requests ran when their KV was copied."""
    runs: list[Run] = []
    keys: list[bytes] = []
    tokens, counted = array("q"), 0
    for sequence, first, last in spans:
        chain, request = sequence.chain, sequence.request if are_running else None
        runs.append(Run(last - first, chain.parent_of(first), sequence.origin, request))
        keys += chain.keys[first:last]
        tokens += sequence.tokens[first * block : last * block]
        counted += 0 if sequence.is_checkpoint else last - first
    return Contents(runs, keys, tokens.tobytes(), counted * block)


def in_parcels(spans: Sequence[Span], limit: int) -> Iterator[tuple[list[Span], int]]:
    """Cut ``spans`` into parts of at most ``limit`` blocks. Each part comes with its number of blocks."""
    part: list[Span] = []
    free = limit
    for sequence, first, last in spans:
        while last - first >= free:
            yield [*part, (sequence, first, first + free)], limit
            part, first, free = [], first + free, limit
        if first < last:
            part.append((sequence, first, last))
            free -= last - first
    if part:
        yield part, limit - free
