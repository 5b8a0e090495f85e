"""A session between a frontend and a group on another host: what both sides have in common.

Messages, ticks and the ends of connections go in, each with a monotonic time. Effects come out: messages to send,
connections to close, and events for the caller. The caller carries them out in their order.

One connection carries one session. Each side numbers its messages. A session ends when a number does not fit, when its
connection ends, or when the other side is silent for longer than the lease. Silence counts only while we ourselves run:
the interval between two ticks counts for `MAX_TICK` at most. A session that has ended never comes back.

It does not matter which side gives the session up first. What the frontend has ended delivers no token any more,
whatever the group believes. A group that does not know that yet computes for nobody, until it gets `Over`, sees the end
of its connection, or has heard nothing for a lease. If the group gives up first, it says so or is silent from then on,
and its new session ends the old one.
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
from sglang_kevlar.core.failure_detection import MAX_TICK

#: seconds between two ticks; the owners of sessions try to keep to this
TICK = 0.05
#: seconds between two beats. They are sent even among other messages, because only a beat says what has arrived.
BEAT_INTERVAL = 0.15
#: A side counts as not reading when it leaves more messages, or more bytes, unread than this.
MAX_UNSEEN = 50_000
MAX_UNSEEN_BYTES = 256 << 20

#: "closed": the connection ended. "silent": nothing came for longer than the lease. "protocol": a message did not fit.
#: "unread": the other side does not read. "left": one side ended the session on purpose. "over": the other side says
#: that the session is over. "replaced": the group has joined again.
EndKind = Literal["closed", "silent", "protocol", "unread", "left", "over", "replaced"]


@dataclass(frozen=True)
class Send:
    """Send a message.
    ``to``: name of the connection at the frontend's socket; empty at the group, which has only one."""

    to: bytes
    message: FromGroup | ToGroup


@dataclass(frozen=True)
class HangUp:
    """Close the connection, but send what was sent before."""

    to: bytes


@dataclass(frozen=True)
class Dial:
    """Connect anew, and drop the last connection if there is one."""


@dataclass(frozen=True)
class Joined:
    """For the frontend: a group has joined."""

    session: str
    identity: Identity
    state: GroupState
    #: version of SGLang-Kevlar that the group runs
    version: str = ""


@dataclass(frozen=True)
class NotJoined:
    """For the group: a try to join failed. ``retry_s``: seconds until the next one. None: this frontend will never take
    the group. It is tried again all the same, because another one may take its place."""

    reason: str
    retry_s: float | None


@dataclass(frozen=True)
class Suspect:
    """The other side has been silent for half the lease. New requests should go elsewhere."""

    session: str


@dataclass(frozen=True)
class Trusted:
    session: str


@dataclass(frozen=True)
class Ended:
    """The session has ended.
    There is exactly one such event for each that was `Joined` or `WelcomeMessage`, and none after it."""

    session: str
    kind: EndKind
    reason: str
    #: when the earliest evidence was seen, in monotonic seconds
    since: float


#: A message that has arrived, and is for the caller, is an event itself.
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
    """The other side has left too much unread, so nothing more was sent."""


class Link:
    """Counts the messages and the silence of one session. Both sides use it."""

    def __init__(self, session: str, lease: float, now: float) -> None:
        self.session = session
        self.lease = lease
        self.suspect = False
        #: number of the next message to send
        self.next = 0
        #: number of the next message that should arrive
        self.expected = 0
        self.heard_at = now
        self._at = now
        self._silence = 0.0
        self._beat_at = now
        #: sizes of the messages that were sent and have not arrived yet, as far as we know
        self._unseen: deque[int] = deque()
        self.unseen_bytes = 0

    def tick(self, now: float, to: bytes) -> list[Effect] | None:
        """Returns what is due, or None if the other side was silent for longer than the lease. ``to``: see `Send`."""
        self._silence += min(max(now - self._at, 0.0), MAX_TICK)
        self._at = max(now, self._at)
        if self._silence > self.lease:
            return None
        effects: list[Effect] = []
        if self._silence > self.lease / 2 and not self.suspect:
            self.suspect = True
            effects.append(Suspect(self.session))
        if now - self._beat_at >= BEAT_INTERVAL:
            self._beat_at = now
            effects.append(Send(to, BeatMessage(session=self.session, number=self.next, seen=self.expected)))
        return effects

    def silent_for(self) -> str:
        return f"nothing heard for {self._silence:.1f} s"

    def heard(self, now: float) -> list[Effect]:
        """The other side has sent something that fits. Returns whether it is trusted again."""
        self.heard_at = max(now, self.heard_at)
        self._silence = 0.0
        was_suspect, self.suspect = self.suspect, False
        return [Trusted(self.session)] if was_suspect else []

    def arrived(self, number: int) -> str | None:
        """Count a message that has arrived. Returns what is wrong with its number, or None."""
        if number != self.expected:
            return f"message {number} came, but message {self.expected} was expected"
        self.expected += 1
        return None

    def on_beat(self, beat: BeatMessage) -> str | None:
        if beat.number != self.expected:
            return f"{beat.number} messages were sent, but {self.expected} arrived"
        seen = self.next - len(self._unseen)
        if not seen <= beat.seen <= self.next:
            return f"it says that {beat.seen} messages arrived; {self.next} were sent, and before it said {seen}"
        for _ in range(beat.seen - seen):
            self.unseen_bytes -= self._unseen.popleft()
        return None

    def number(self, size: int) -> int:
        """Number for a message of about ``size`` bytes that is about to be sent. Raises BacklogFullError."""
        if len(self._unseen) >= MAX_UNSEEN or (self._unseen and self.unseen_bytes + size > MAX_UNSEEN_BYTES):
            raise BacklogFullError(f"it has left {len(self._unseen)} messages of {self.unseen_bytes} bytes unread")
        number = self.next
        self.next += 1
        self._unseen.append(size)
        self.unseen_bytes += size
        return number
