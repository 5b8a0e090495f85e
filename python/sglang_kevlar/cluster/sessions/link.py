"""A session between a frontend and a remote group: the state and rules that both sides share.

The inputs are messages, ticks and closed connections, each with a monotonic time. The outputs are effects: messages to
send, connections to close, and events for the caller. The caller executes them in order.

One connection carries one session, and each side numbers its messages. A session ends on an unexpected sequence number,
when its connection closes, or when the peer is silent for longer than the lease. Silence counts only while this process
runs: the interval between two ticks counts for at most `MAX_TICK_S`. An ended session never resumes.

It does not matter which side ends the session first. Once the frontend has ended it, the session delivers no more
tokens, whatever the group believes. The group's work is wasted until it receives `OverMessage`, sees the connection
close, or its lease expires. If the group ends the session first, it says so or stays silent, and its next session
replaces the old one.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import Literal

from sglang_kevlar.cluster.protocol import (
    BeatMessage,
    FromGroup,
    GroupState,
    Identity,
    KillMessage,
    OutputsMessage,
    RequestsMessage,
    StateMessage,
    ToGroup,
    WelcomeMessage,
)
from sglang_kevlar.core.failure_detection import MAX_TICK_S

#: The tick interval that the owners of sessions aim for.
TICK_INTERVAL_S = 0.05
#: The heartbeat interval. Heartbeats are sent even on a busy session, because only they carry acknowledgements.
HEARTBEAT_INTERVAL_S = 0.15
#: A peer that leaves more messages or bytes than this unacknowledged is considered to have stopped reading.
MAX_UNACKED_MESSAGES = 50_000
MAX_UNACKED_BYTES = 256 << 20

#: "closed": the connection closed. "silent": the lease expired. "protocol": a message violated the protocol. "unread":
#: the peer stopped reading. "left": one side ended the session deliberately. "over": the peer reported the session as
#: ended. "replaced": the group joined again.
EndKind = Literal["closed", "silent", "protocol", "unread", "left", "over", "replaced"]


@dataclass(frozen=True)
class Send:
    """Send a message. ``to``: the routing id at the frontend's socket; empty at a group, which has one connection."""

    to: bytes
    message: FromGroup | ToGroup


@dataclass(frozen=True)
class HangUp:
    """Close the connection after flushing the queued messages."""

    to: bytes


@dataclass(frozen=True)
class Dial:
    """Open a new connection, and drop the previous one if there is one."""


@dataclass(frozen=True)
class Joined:
    """Frontend side: a group has joined."""

    session: str
    identity: Identity
    state: GroupState
    #: The group's SGLang-Kevlar version.
    version: str = ""


@dataclass(frozen=True)
class NotJoined:
    """Group side: an attempt to join failed.

    ``retry_s``: seconds until the next attempt, or None if this frontend will never accept the group. The group retries
    even then, because another frontend may take over the address.
    """

    reason: str
    retry_s: float | None


@dataclass(frozen=True)
class Suspect:
    """The peer has been silent for half the lease. New requests should go elsewhere."""

    session: str


@dataclass(frozen=True)
class Trusted:
    session: str


@dataclass(frozen=True)
class Ended:
    """The session has ended. Each `Joined` or `WelcomeMessage` is followed by exactly one, as the last event."""

    session: str
    kind: EndKind
    reason: str
    #: Monotonic time of the earliest evidence of the failure.
    since: float


#: A received message that is meant for the caller is itself an event.
Event = (
    Joined
    | WelcomeMessage
    | NotJoined
    | StateMessage
    | OutputsMessage
    | RequestsMessage
    | KillMessage
    | Suspect
    | Trusted
    | Ended
)
Effect = Send | HangUp | Dial | Event


class BacklogFullError(Exception):
    """The peer has too much unacknowledged data, so the message was not sent."""


class Link:
    """Sequence numbers, acknowledgements and the lease of one session. Both sides use it."""

    def __init__(self, session: str, lease: float, now: float) -> None:
        self.session = session
        self.lease = lease
        self.suspect = False
        #: Sequence number of the next message to send.
        self.next = 0
        #: Sequence number of the next message to receive.
        self.expected = 0
        self.last_received_at = now
        self._ticked_at = now
        self._silence_s = 0.0
        self._beat_at = now
        #: Sizes of the unacknowledged messages, oldest first.
        self._unacknowledged: deque[int] = deque()
        self.unacked_bytes = 0

    def tick(self, now: float, to: bytes) -> list[Effect] | None:
        """Returns the effects that are due, or None if the lease has expired. ``to``: see `Send`."""
        self._silence_s += min(max(now - self._ticked_at, 0.0), MAX_TICK_S)
        self._ticked_at = max(now, self._ticked_at)
        if self._silence_s > self.lease:
            return None
        effects: list[Effect] = []
        if self._silence_s > self.lease / 2 and not self.suspect:
            self.suspect = True
            effects.append(Suspect(self.session))
        if now - self._beat_at >= HEARTBEAT_INTERVAL_S:
            self._beat_at = now
            effects.append(Send(to, BeatMessage(session=self.session, number=self.next, seen=self.expected)))
        return effects

    def silent_for(self) -> str:
        return f"nothing heard for {self._silence_s:.1f} s"

    def on_received(self, now: float) -> list[Effect]:
        """Renew the lease after a valid message. Returns `Trusted` if the peer was suspect."""
        self.last_received_at = max(now, self.last_received_at)
        self._silence_s = 0.0
        was_suspect, self.suspect = self.suspect, False
        return [Trusted(self.session)] if was_suspect else []

    def arrived(self, number: int) -> str | None:
        """Count a received message. Returns what is wrong with its sequence number, or None."""
        if number != self.expected:
            return f"received message {number}, but expected message {self.expected}"
        self.expected += 1
        return None

    def on_beat(self, beat: BeatMessage) -> str | None:
        if beat.number != self.expected:
            return f"{beat.number} messages were sent, but {self.expected} arrived"
        seen = self.next - len(self._unacknowledged)
        if not seen <= beat.seen <= self.next:
            return f"the peer acknowledges {beat.seen} messages; {self.next} were sent, {seen} already acknowledged"
        for _ in range(beat.seen - seen):
            self.unacked_bytes -= self._unacknowledged.popleft()
        return None

    def number(self, size: int) -> int:
        """Allocate the sequence number for an outgoing message of about ``size`` bytes. Raises BacklogFullError."""
        if len(self._unacknowledged) >= MAX_UNACKED_MESSAGES or (
            self._unacknowledged and self.unacked_bytes + size > MAX_UNACKED_BYTES
        ):
            raise BacklogFullError(
                f"the peer has left {len(self._unacknowledged)} messages of {self.unacked_bytes} bytes unread"
            )
        number = self.next
        self.next += 1
        self._unacknowledged.append(size)
        self.unacked_bytes += size
        return number
