"""A group's side of its successive sessions with one frontend (`cluster.sessions.link`).

On `Dial` the caller connects, and then calls `on_connected` or `on_closed`. After a failed attempt or an ended session,
the group retries with backoff.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from sglang_kevlar.cluster.protocol import (
    MAX_WHOLE_BYTES,
    BeatMessage,
    DevicesMessage,
    GroupState,
    Identity,
    JoinMessage,
    KillMessage,
    LeaveMessage,
    OutputsMessage,
    OverMessage,
    RefusedMessage,
    RequestsMessage,
    SetupMessage,
    StateMessage,
    ToGroup,
    WeightsAtMessage,
    WelcomeMessage,
    clip,
    payload_problem,
)
from sglang_kevlar.cluster.sessions.link import (
    BacklogFullError,
    Dial,
    Effect,
    Ended,
    EndKind,
    HangUp,
    Link,
    NotJoined,
    Send,
)
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.failure_detection import MAX_TICK_S

#: Timeouts for connecting, and then for the reply to the join.
CONNECT_TIMEOUT_S = 10.0
JOIN_TIMEOUT_S = 10.0
#: Minimum and maximum backoff between two attempts.
BACKOFF_BASE_S, BACKOFF_CAP_S = 0.1, 5.0
#: The retry interval after a permanent refusal. By then a frontend with different flags may have the address.
RETRY_AFTER_REFUSAL_S = 15.0

#: "apart": the group is waiting for its next attempt. "closed": the group will not try again.
Phase = Literal["apart", "dialling", "joining", "joined", "closed"]


class GroupSession:
    def __init__(
        self, identity: Identity, configuration: Configuration, state: GroupState, now: float, frontend: int = 0
    ) -> None:
        """``identity``, ``configuration``, ``state``: sent with each join. ``frontend``: this frontend's index at the
        gateway, which makes session names unique."""
        self.phase: Phase = "apart"
        self.state = _clipped(state)
        #: The name of the current or most recent session.
        self.session = ""
        self._identity = identity
        self._frontend = frontend
        self._configuration = configuration
        self._backoff = Backoff(BACKOFF_BASE_S, BACKOFF_CAP_S)
        self._attempts = 0
        self._retry_at = now
        self._ticked_at = now
        #: Seconds spent in this phase, not counting stalls of this process.
        self._phase_s = 0.0
        self._joined_at = now
        self._link: Link | None = None
        #: The chunks of an incomplete payload.
        self._chunks: list[RequestsMessage] = []

    def tick(self, now: float) -> list[Effect]:
        self._phase_s += min(max(now - self._ticked_at, 0.0), MAX_TICK_S)
        self._ticked_at = max(now, self._ticked_at)
        if self.phase == "apart" and now >= self._retry_at:
            self._enter("dialling")
            return [Dial()]
        if self.phase == "dialling" and self._phase_s > CONNECT_TIMEOUT_S:
            return self._failed(f"no connection after {CONNECT_TIMEOUT_S:.0f} s", now)
        if self.phase == "joining" and self._phase_s > JOIN_TIMEOUT_S:
            return self._failed(f"no reply after {JOIN_TIMEOUT_S:.0f} s", now)
        if self.phase != "joined":
            return []
        link = self._current()
        effects = link.tick(now, b"")
        return self._ended("silent", link.silent_for(), link.last_received_at, now) if effects is None else effects

    def on_connected(self, now: float) -> list[Effect]:
        if self.phase != "dialling":
            return []
        self._attempts += 1
        self.session = f"{self._identity.instance}-{self._frontend}.{self._attempts}"
        self._chunks.clear()
        self._enter("joining")
        join = JoinMessage(
            session=self.session, identity=self._identity, configuration=self._configuration, state=self.state
        )
        return [Send(b"", join)]

    def on_closed(self, reason: str, now: float) -> list[Effect]:
        """The connection has closed, or could not be established."""
        if self.phase == "joined":
            return self._ended("closed", reason, now, now, notify=False)
        return self._failed(reason, now) if self.phase in ("dialling", "joining") else []

    def on_bad_frame(self, problem: str, now: float) -> list[Effect]:
        return self._on_violation(f"not a message of this protocol: {problem}", now)

    def on_unread(self, now: float) -> list[Effect]:
        """The socket's send queue to the frontend is full."""
        if self.phase == "joined":
            return self._ended("unread", "the peer has stopped reading", now, now)
        return self._failed("the peer has stopped reading", now) if self.phase == "joining" else []

    def on_message(self, message: ToGroup, now: float) -> list[Effect]:
        if self.phase not in ("joining", "joined"):
            return []  # left over from an ended session
        if message.session != self.session:
            return self._on_violation(
                f"received a message for session {message.session} on the connection of {self.session}", now
            )
        if self.phase == "joining":
            return self._on_join_reply(message, now)
        link = self._current()
        problem: str | None
        if isinstance(message, OverMessage):
            return self._ended("over", message.reason, now, now, notify=False)
        if isinstance(message, WelcomeMessage | RefusedMessage | SetupMessage | WeightsAtMessage | DevicesMessage):
            problem = "received a second reply to the join"
        elif isinstance(message, BeatMessage):
            problem = link.on_beat(message)
        else:
            problem = link.arrived(message.number)
        if problem is not None:
            return self._on_violation(problem, now)
        effects = link.on_received(now)
        if isinstance(message, LeaveMessage):
            return effects + self._ended("left", message.reason, now, now, notify=False)
        # The frontend may have sent this before it learned of the current epoch. Such a message is stale.
        if isinstance(message, RequestsMessage) and message.epoch == self.state.epoch:
            self._chunks.append(message)
            if sum(len(chunk.payload) for chunk in self._chunks) > MAX_WHOLE_BYTES:
                return effects + self._on_violation(f"a request of more than {MAX_WHOLE_BYTES} bytes", now)
            if not message.more:
                payload = b"".join(chunk.payload for chunk in self._chunks)
                self._chunks.clear()
                effects.append(msgspec.structs.replace(message, payload=payload))
        elif isinstance(message, KillMessage) and message.epoch == self.state.epoch:
            effects.append(message)
        return effects

    def change_state(self, state: GroupState, now: float) -> list[Effect]:
        """Report a new state of the group. The caller must do so before it sends anything from a new epoch."""
        assert state.epoch >= self.state.epoch, f"epoch {state.epoch} after {self.state.epoch}"
        if state.epoch != self.state.epoch:
            self._chunks.clear()  # the rest of this payload is dropped
        self.state = state = _clipped(state)
        if self.phase == "joining":
            # The join carried the old state. The new one is sent after the welcome, once messages are numbered.
            return []
        return self._send_state(now) if self.phase == "joined" else []

    def outputs(self, epoch: int, payload: bytes, now: float) -> list[Effect]:
        """Send the frontend an output. Without a session it is dropped. Raises ValueError if it is too large."""
        if self.phase != "joined":
            return []
        if (problem := payload_problem(payload)) is not None:
            raise ValueError(problem)
        try:
            number = self._current().number(len(payload))
        except BacklogFullError as error:
            return self._ended("unread", str(error), now, now)
        return [Send(b"", OutputsMessage(session=self.session, number=number, epoch=epoch, payload=payload))]

    def leave(self, reason: str, now: float) -> list[Effect]:
        """Leave deliberately and permanently."""
        joined, tried = self.phase == "joined", self.phase in ("dialling", "joining")
        self._enter("closed")
        if not joined:
            return [HangUp(b"")] if tried else []
        leave_message = LeaveMessage(session=self.session, number=self._current().next, reason=clip(reason))
        return [Send(b"", leave_message), HangUp(b""), Ended(self.session, "left", reason, now)]

    def _on_join_reply(self, message: ToGroup, now: float) -> list[Effect]:
        if isinstance(message, WelcomeMessage):
            self._enter("joined")
            self._joined_at = now
            self._link = Link(self.session, message.lease, now)
            return [message, *self._send_state(now)]
        if isinstance(message, RefusedMessage):
            if message.retry_s is None:
                self._wait(RETRY_AFTER_REFUSAL_S, now)
                return [HangUp(b""), NotJoined(message.reason, None)]
            return self._failed(message.reason, now, message.retry_s)
        if isinstance(message, OverMessage):
            return self._failed(message.reason, now)
        return self._on_violation("expected a reply to the join", now)

    def _send_state(self, now: float) -> list[Effect]:
        try:
            number = self._current().number(0)
        except BacklogFullError as error:
            return self._ended("unread", str(error), now, now)
        return [Send(b"", StateMessage(session=self.session, number=number, state=self.state))]

    def _on_violation(self, problem: str, now: float) -> list[Effect]:
        if self.phase == "joined":
            return self._ended("protocol", problem, now, now)
        return self._failed(problem, now) if self.phase == "joining" else []

    def _failed(self, reason: str, now: float, at_least: float = 0.0) -> list[Effect]:
        wait = max(at_least, self._backoff.failed(0.0))
        self._wait(wait, now)
        return [HangUp(b""), NotJoined(reason, wait)]

    def _ended(self, kind: EndKind, reason: str, since: float, now: float, *, notify: bool = True) -> list[Effect]:
        assert self.phase == "joined", f"session {self.session} ended twice"
        self._wait(self._backoff.failed(now - self._joined_at), now)
        notice: list[Effect] = [Send(b"", OverMessage(session=self.session, reason=clip(reason)))] if notify else []
        return [*notice, HangUp(b""), Ended(self.session, kind, reason, since)]

    def _wait(self, seconds: float, now: float) -> None:
        self._enter("apart")
        self._retry_at = now + seconds

    def _enter(self, phase: Phase) -> None:
        self.phase = phase
        self._phase_s = 0.0

    def _current(self) -> Link:
        assert self._link is not None and self._link.session == self.session
        return self._link


def _clipped(state: GroupState) -> GroupState:
    suspicions = [msgspec.structs.replace(each, text=clip(each.text)) for each in state.suspicions]
    return msgspec.structs.replace(state, cause=clip(state.cause), suspicions=suspicions)
