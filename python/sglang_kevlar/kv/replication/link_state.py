"""The sender's side of a shadow link: what the receiver holds, and how much may be on its way.

The window is memory that the sender writes and the receiver reads. Parcels take room in it, and give the room back in
the same order when the receiver has acknowledged them. So the window bounds how much is on its way. When something did
not arrive as it was sent, or the receiver is silent for too long, the link starts again with a new session. Then the
receiver says what it holds, and the rest is sent again.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from sglang_kevlar.kv.replication.index import Origin
from sglang_kevlar.kv.replication.keys import KeyChain, root_key

#: how often a sequence's KV is sent again after the target has lost some of it: a full store loses it anew
SENT_AGAIN = 2


@dataclass(frozen=True)
class Sent:
    sequence: int
    #: of the window's bytes, how many were taken with this parcel; its acknowledgement gives these back
    taken: int
    tokens: int
    #: when the KV was copied, monotonic seconds
    at: float


class ShadowLink:
    """The books of one session with one receiver."""

    def __init__(self, window: int, held: Iterable[bytes] = ()) -> None:
        """``window``: size in bytes. ``held``: keys that the receiver holds already."""
        assert window > 0
        self._window = window
        #: how many bytes of it were ever taken, with the gaps at its end, and how many of these were given back
        self._taken = self._given_back = 0
        #: keys that the receiver holds, or will hold when everything on its way has arrived
        self.known: set[bytes] = set(held)
        #: requests that the receiver believes to run
        self.running: set[bytes] = set()
        self.in_flight: deque[Sent] = deque()
        #: This is a plain number because the scheduler's thread reads it while the sender's thread changes the parcels.
        self.in_flight_tokens = 0

    def missing(self, keys: Sequence[bytes], start: int, coming: Collection[bytes] = ()) -> int:
        """Position of the first of ``keys[start:]`` that the receiver does not have; ``len(keys)`` if it has all.

        ``coming``: those that it will have, too.
        """
        for position in range(start, len(keys)):
            if keys[position] not in self.known and keys[position] not in coming:
                return position
        return len(keys)

    @property
    def used(self) -> int:
        """Bytes of the window."""
        return self._taken - self._given_back

    def send(self, size: int, tokens: int, sequence: int, at: float) -> int | None:
        """Offset in the window for parcel ``sequence``, or None if there is no room. ``at``: when its KV was copied.

        The window is a ring. A parcel is never split: if it does not fit before the end, it starts at 0.
        """
        assert not self.in_flight or sequence > self.in_flight[-1].sequence
        assert 0 < size <= self._window, f"a parcel of {size} bytes never fits into a window of {self._window}"
        if not self.used:
            self._taken = self._given_back = 0
        offset = self._taken % self._window
        gap = self._window - offset if offset + size > self._window else 0
        if self.used + gap + size > self._window:
            return None
        self._taken += gap + size
        self.in_flight.append(Sent(sequence, self._taken, tokens, at))
        self.in_flight_tokens += tokens
        return (offset + gap) % self._window

    def acknowledge(self, sequence: int, gone: Iterable[bytes]) -> int:
        """All messages up to ``sequence`` have arrived. ``gone``: keys that the receiver dropped, or could not keep.

        Returns how many tokens were acknowledged. ``sequence`` may be the number of a message that is no parcel.
        """
        tokens = 0
        while self.in_flight and self.in_flight[0].sequence <= sequence:
            sent = self.in_flight.popleft()
            self._given_back = sent.taken
            tokens += sent.tokens
        self.in_flight_tokens -= tokens
        self.known.difference_update(gone)
        return tokens


class SentSequence:
    """The tokens of a request that have KV, and how much of that KV the target of a link has."""

    def __init__(self, request: bytes, content: str, origin: Origin, block: int) -> None:
        """``content`` names the weights. ``block``: tokens of a block."""
        self.request = request
        self.content = content
        self.origin = origin
        self.runs = True
        self.tokens: array[int] = array("q")
        self.chain = KeyChain(root_key(content, *origin), block)
        self.link: ShadowLink | None = None
        #: the first so many blocks are at the target of this link, or on their way
        self.sent = 0
        #: times that the target had lost some of them
        self.sent_again = 0

    def follow(self, link: ShadowLink) -> None:
        if self.link is not link:
            self.link, self.sent, self.sent_again = link, 0, 0

    def is_whole_at_target(self) -> bool:
        """False when nothing more can be added there: the target has lost what was sent, and did so before."""
        assert self.link is not None
        if self.sent == 0 or self.chain.keys[self.sent - 1] in self.link.known:
            return True
        if self.sent_again == SENT_AGAIN:
            return False
        self.sent_again += 1
        self.sent = self.link.missing(self.chain.keys, 0)
        return True
