"""A group's side of its sessions with one frontend (`cluster.sessions.link`), one session after the other.

On `Dial` the caller connects, and then calls `on_connected` or `on_closed`. After a failed try, or at the end of a
session, the group waits and tries again.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from sglang_kevlar.cluster.protocol import (
    MAX_WHOLE_BYTES,
    BeatMessage,
    Configuration,
    GroupState,
    Identity,
    JoinMessage,
    KillMessage,
    LeaveMessage,
    OutputsMessage,
    OverMessage,
    RefusedMessage,
    RequestsMessage,
    StateMessage,
    ToGroup,
    ToldMessage,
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
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.failure_detection import MAX_TICK

#: seconds that the connection, and then the answer to the join, may take
CONNECT_TIME = 10.0
JOIN_TIME = 10.0
#: shortest and longest pause between two tries, in seconds
BACKOFF_BASE, BACKOFF_CAP = 0.1, 5.0
#: The same after a refusal for good. By then, a frontend with other flags may have the address.
AFTER_REFUSAL = 15.0

#: "apart": the group waits for its next try. "closed": the group will not try again.
Phase = Literal["apart", "dialling", "joining", "joined", "closed"]


class GroupSession:
    def __init__(
        self, identity: Identity, configuration: Configuration, state: GroupState, now: float, frontend: int = 0
    ) -> None:
        """``frontend``: number of this frontend at the gateway, which keeps the names of its sessions apart."""
        self.phase: Phase = "apart"
        self.state = _clipped(state)
        #: name of the last session, or of the one that is being opened
        self.session = ""
        self._identity = identity
        self._frontend = frontend
        self._configuration = configuration
        self._backoff = Backoff(BACKOFF_BASE, BACKOFF_CAP)
        self._tries = 0
        self._retry_at = now
        self._at = now
        #: watched seconds that this phase has lasted
        self._waited = 0.0
        self._joined_at = now
        self._link: Link | None = None
        #: the parts of a payload whose end has not come yet
        self._begun: list[RequestsMessage] = []

    def tick(self, now: float) -> list[Effect]:
        self._waited += min(max(now - self._at, 0.0), MAX_TICK)
        self._at = max(now, self._at)
        if self.phase == "apart" and now >= self._retry_at:
            self._enter("dialling")
            return [Dial()]
        if self.phase == "dialling" and self._waited > CONNECT_TIME:
            return self._failed(f"no connection after {CONNECT_TIME:.0f} s", now)
        if self.phase == "joining" and self._waited > JOIN_TIME:
            return self._failed(f"no answer after {JOIN_TIME:.0f} s", now)
        if self.phase != "joined":
            return []
        link = self._current()
        effects = link.tick(now, b"")
        return self._ended("silent", link.silent_for(), link.heard_at, now) if effects is None else effects

    def on_connected(self, now: float) -> list[Effect]:
        if self.phase != "dialling":
            return []
        self._tries += 1
        self.session = f"{self._identity.instance}-{self._frontend}.{self._tries}"
        self._begun.clear()
        self._enter("joining")
        return [
            Send(
                b"",
                JoinMessage(
                    session=self.session, identity=self._identity, configuration=self._configuration, state=self.state
                ),
            )
        ]

    def on_closed(self, reason: str, now: float) -> list[Effect]:
        """The connection has ended, or could not be made."""
        if self.phase == "joined":
            return self._ended("closed", reason, now, now, tell=False)
        return self._failed(reason, now) if self.phase in ("dialling", "joining") else []

    def on_bad_frame(self, problem: str, now: float) -> list[Effect]:
        return self._problem(f"not a message of this protocol: {problem}", now)

    def on_unread(self, now: float) -> list[Effect]:
        """The socket has no room for another message to the frontend."""
        if self.phase == "joined":
            return self._ended("unread", "it does not read", now, now)
        return self._failed("it does not read", now) if self.phase == "joining" else []

    def on_message(self, message: ToGroup, now: float) -> list[Effect]:
        if self.phase not in ("joining", "joined"):
            return []  # the rest of a session that is over
        if message.session != self.session:
            return self._problem(f"it names session {message.session} on the connection of {self.session}", now)
        if self.phase == "joining":
            return self._answer(message, now)
        link = self._current()
        problem: str | None
        if isinstance(message, OverMessage):
            return self._ended("over", message.reason, now, now, tell=False)
        if isinstance(message, WelcomeMessage | RefusedMessage | ToldMessage | WeightsAtMessage):
            problem = "a second answer to a join"
        elif isinstance(message, BeatMessage):
            problem = link.on_beat(message)
        else:
            problem = link.arrived(message.number)
        if problem is not None:
            return self._problem(problem, now)
        effects = link.heard(now)
        if isinstance(message, LeaveMessage):
            return effects + self._ended("left", message.reason, now, now, tell=False)
        # The frontend may have sent this before it heard of the current epoch. Then it is meant for an earlier one.
        if isinstance(message, RequestsMessage) and message.epoch == self.state.epoch:
            self._begun.append(message)
            if sum(len(part.payload) for part in self._begun) > MAX_WHOLE_BYTES:
                return effects + self._problem(f"a request of more than {MAX_WHOLE_BYTES} bytes", now)
            if not message.more:
                payload = b"".join(part.payload for part in self._begun)
                self._begun.clear()
                effects.append(msgspec.structs.replace(message, payload=payload))
        elif isinstance(message, KillMessage) and message.epoch == self.state.epoch:
            effects.append(message)
        return effects

    def change_state(self, state: GroupState, now: float) -> list[Effect]:
        """The state of the group has changed. The caller says so before it sends anything of a new epoch."""
        assert state.epoch >= self.state.epoch, f"epoch {state.epoch} after {self.state.epoch}"
        if state.epoch != self.state.epoch:
            self._begun.clear()  # the rest of this payload is dropped
        self.state = state = _clipped(state)
        if self.phase == "joining":
            # The join carried the old state. This one is sent after the welcome, when messages have numbers.
            return []
        return self._state(now) if self.phase == "joined" else []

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
        """The group leaves on purpose, and does not come back."""
        joined, tried = self.phase == "joined", self.phase in ("dialling", "joining")
        self._enter("closed")
        if not joined:
            return [HangUp(b"")] if tried else []
        farewell = LeaveMessage(session=self.session, number=self._current().next, reason=clip(reason))
        return [Send(b"", farewell), HangUp(b""), Ended(self.session, "left", reason, now)]

    def _answer(self, message: ToGroup, now: float) -> list[Effect]:
        if isinstance(message, WelcomeMessage):
            self._enter("joined")
            self._joined_at = now
            self._link = Link(self.session, message.lease, now)
            return [message, *self._state(now)]
        if isinstance(message, RefusedMessage):
            if message.retry_s is None:
                self._wait(AFTER_REFUSAL, now)
                return [HangUp(b""), NotJoined(message.reason, None)]
            return self._failed(message.reason, now, message.retry_s)
        if isinstance(message, OverMessage):
            return self._failed(message.reason, now)
        return self._problem("this message does not answer a join", now)

    def _state(self, now: float) -> list[Effect]:
        try:
            number = self._current().number(0)
        except BacklogFullError as error:
            return self._ended("unread", str(error), now, now)
        return [Send(b"", StateMessage(session=self.session, number=number, state=self.state))]

    def _problem(self, problem: str, now: float) -> list[Effect]:
        if self.phase == "joined":
            return self._ended("protocol", problem, now, now)
        return self._failed(problem, now) if self.phase == "joining" else []

    def _failed(self, reason: str, now: float, at_least: float = 0.0) -> list[Effect]:
        wait = max(at_least, self._backoff.failed(0.0))
        self._wait(wait, now)
        return [HangUp(b""), NotJoined(reason, wait)]

    def _ended(self, kind: EndKind, reason: str, since: float, now: float, *, tell: bool = True) -> list[Effect]:
        assert self.phase == "joined", f"session {self.session} ended twice"
        self._wait(self._backoff.failed(now - self._joined_at), now)
        told: list[Effect] = [Send(b"", OverMessage(session=self.session, reason=clip(reason)))] if tell else []
        return [*told, HangUp(b""), Ended(self.session, kind, reason, since)]

    def _wait(self, seconds: float, now: float) -> None:
        self._enter("apart")
        self._retry_at = now + seconds

    def _enter(self, phase: Phase) -> None:
        self.phase = phase
        self._waited = 0.0

    def _current(self) -> Link:
        assert self._link is not None and self._link.session == self.session
        return self._link


def _clipped(state: GroupState) -> GroupState:
    return msgspec.structs.replace(state, cause=clip(state.cause), suspicions=[clip(why) for why in state.suspicions])
