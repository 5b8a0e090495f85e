"""The frontend's side of all sessions (`cluster.sessions.link`): one `FrontendSession` each, and their table.

A name belongs to one group. While a session with that name is open, the frontend refuses joins from other processes.
Either the operator gave two groups the same name, or the second process replaces one that crashed. In the latter case
the closed connection or the lease soon ends the old session, and the second process is accepted. Only the same process
may replace its own session immediately, because it may have noticed the end before the frontend did.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Literal

import msgspec

from sglang_kevlar.cluster.protocol import (
    AskMessage,
    AskWeightsMessage,
    BeatMessage,
    DevicesMessage,
    FromGroup,
    GroupState,
    Identity,
    JoinMessage,
    KillMessage,
    LeaveMessage,
    OutputsMessage,
    OverMessage,
    RefusedMessage,
    RequestsMessage,
    Setup,
    SetupMessage,
    StateMessage,
    WeightsAtMessage,
    WelcomeMessage,
    clip,
    payload_problem,
)
from sglang_kevlar.cluster.sessions.link import BacklogFullError, Effect, Ended, EndKind, HangUp, Joined, Link, Send
from sglang_kevlar.config.configuration import Configuration

#: Limit of open sessions.
MAX_GROUPS = 256
#: How long a group waits after a refusal that may be temporary.
JOIN_RETRY_S = 2.0
#: The session name in a reply to a peer whose session is unknown.
_NO_SESSION = "none"


class FrontendSession:
    """One session, from its `WelcomeMessage` on. Once it has ended, the table drops it and any call is an error."""

    def __init__(self, sender: bytes, join: JoinMessage, lease: float, now: float) -> None:
        self.sender = sender
        self.session = join.session
        self.identity = join.identity
        self.configuration = join.configuration
        self.state: GroupState = join.state
        self.link = Link(join.session, lease, now)
        self.over = False

    def on_message(self, message: FromGroup, now: float) -> list[Effect]:
        assert not self.over
        if message.session != self.session:
            return self.end(
                "protocol", f"received a message for session {message.session} on the connection of {self.session}", now
            )
        link = self.link
        problem: str | None
        if isinstance(message, JoinMessage | AskMessage | AskWeightsMessage | DevicesMessage):
            problem = "received a second join"
        elif isinstance(message, OverMessage):
            return self.end("over", message.reason, now, notify=False)
        elif isinstance(message, BeatMessage):
            problem = link.on_beat(message)
        else:
            problem = link.arrived(message.number)
        if problem is not None:
            return self.end("protocol", problem, now)
        effects = link.on_received(now)
        if isinstance(message, LeaveMessage):
            return effects + self.end("left", message.reason, now, notify=False)
        if isinstance(message, StateMessage):
            if message.state.epoch < self.state.epoch:
                return effects + self.end("protocol", f"epoch {message.state.epoch} came after {self.state.epoch}", now)
            self.state = message.state
            effects.append(message)
        elif isinstance(message, OutputsMessage) and message.epoch == self.state.epoch and self.state.phase == "ready":
            effects.append(message)
        return effects

    def tick(self, now: float) -> list[Effect]:
        assert not self.over
        effects = self.link.tick(now, self.sender)
        return self.end("silent", self.link.silent_for(), self.link.last_received_at) if effects is None else effects

    def requests(self, epoch: int, payload: bytes, now: float, more: bool = False) -> list[Effect]:
        """Send an encoded SGLang message to the group. Raises ValueError if it is too large.

        ``more``: the next call sends the next chunk of the same payload.
        """
        if (problem := payload_problem(payload)) is not None:
            raise ValueError(problem)
        try:
            number = self.link.number(len(payload))
        except BacklogFullError as error:
            return self.end("unread", str(error), now)
        message = RequestsMessage(session=self.session, number=number, epoch=epoch, payload=payload, more=more)
        return [Send(self.sender, message)]

    def kill(self, epoch: int, cause: str, planned: bool, now: float) -> list[Effect]:
        try:
            number = self.link.number(len(cause))
        except BacklogFullError as error:
            return self.end("unread", str(error), now)
        message = KillMessage(session=self.session, number=number, epoch=epoch, cause=clip(cause), planned=planned)
        return [Send(self.sender, message)]

    def leave(self, reason: str, now: float) -> list[Effect]:
        number = self.link.next
        leave_message = LeaveMessage(session=self.session, number=number, reason=clip(reason))
        return [Send(self.sender, leave_message), *self.end("left", reason, now, notify=False)]

    def end(self, kind: EndKind, reason: str, since: float, *, notify: bool = True) -> list[Effect]:
        """End this session. ``notify``: notify the group, which may not know yet."""
        assert not self.over, f"session {self.session} ended twice"
        self.over = True
        notice = [Send(self.sender, OverMessage(session=self.session, reason=clip(reason)))] if notify else []
        return [*notice, HangUp(self.sender), Ended(self.session, kind, reason, since)]


@dataclass(eq=False)
class Sessions:
    """The sessions of all groups that joined this frontend. Calls for an ended or unknown session do nothing."""

    #: This frontend's instance name.
    frontend: str
    #: The settings that a joining group must match.
    configuration: Configuration
    #: Seconds of silence after which a session ends.
    lease: float
    #: The reply to groups that ask which flags to start with.
    setup: Setup | None = None
    #: This frontend's identity, if peer frontends may join it.
    identity: Identity | None = None
    #: Who may join. A frontend accepts groups; the head node of a multi-node group accepts nodes.
    takes: Literal["group", "node"] = "group"

    def __post_init__(self) -> None:
        #: The per-rank endpoints of each group that serves its weights to starting ranks.
        self.weights: dict[int, list[str]] = {}
        #: Returns the reply to a host's report on its devices. None if this frontend takes no such reports.
        self.on_devices: Callable[[bytes], bytes] | None = None
        #: Whether this frontend is shutting down, so that groups should prefer others.
        self.ending = False
        #: Once joins are refused: the reason, and the seconds after which a retry may succeed.
        self.closed: tuple[str, float | None] | None = None
        self._by_sender: dict[bytes, FrontendSession] = {}
        self._by_session: dict[str, FrontendSession] = {}
        self._by_name: dict[tuple[str, str], FrontendSession] = {}

    def __len__(self) -> int:
        return len(self._by_sender)

    def __iter__(self) -> Iterator[FrontendSession]:
        return iter(list(self._by_sender.values()))

    def session(self, session: str) -> FrontendSession | None:
        return self._by_session.get(session)

    def has_joined(self, sender: bytes) -> bool:
        return sender in self._by_sender

    def on_message(self, sender: bytes, message: FromGroup, now: float) -> list[Effect]:
        peer = self._by_sender.get(sender)
        if peer is not None:
            return self._drop_if_ended(peer, peer.on_message(message, now))
        if isinstance(message, JoinMessage):
            return self._join(sender, message, now)
        if isinstance(message, AskMessage):
            return self._reply_with_setup(sender, message)
        if isinstance(message, AskWeightsMessage):
            endpoints = {group: each[message.rank] for group, each in self.weights.items() if message.rank < len(each)}
            return [Send(sender, WeightsAtMessage(session=message.session, endpoints=endpoints)), HangUp(sender)]
        if isinstance(message, DevicesMessage) and self.on_devices is not None:
            reply = DevicesMessage(session=message.session, payload=self.on_devices(message.payload))
            return [Send(sender, reply), HangUp(sender)]
        if isinstance(message, OverMessage):
            return [HangUp(sender)]
        return [Send(sender, OverMessage(session=message.session, reason="there is no such session")), HangUp(sender)]

    def on_bad_frame(self, sender: bytes, problem: str, now: float) -> list[Effect]:
        """Handle an undecodable frame."""
        reason = f"not a message of this protocol: {problem}"
        peer = self._by_sender.get(sender)
        if peer is not None:
            return self._drop_if_ended(peer, peer.end("protocol", reason, now))
        return [Send(sender, OverMessage(session=_NO_SESSION, reason=clip(reason))), HangUp(sender)]

    def on_closed(self, sender: bytes, reason: str, now: float) -> list[Effect]:
        """The connection has closed."""
        peer = self._by_sender.get(sender)
        return [] if peer is None else self._drop_if_ended(peer, peer.end("closed", reason, now, notify=False))

    def on_unread(self, sender: bytes, now: float) -> list[Effect]:
        """The socket's send queue for this group is full."""
        peer = self._by_sender.get(sender)
        return (
            [] if peer is None else self._drop_if_ended(peer, peer.end("unread", "the peer has stopped reading", now))
        )

    def tick(self, now: float) -> list[Effect]:
        return [effect for peer in self for effect in self._drop_if_ended(peer, peer.tick(now))]

    def requests(self, session: str, epoch: int, payload: bytes, now: float, more: bool = False) -> list[Effect]:
        """See `FrontendSession.requests`."""
        peer = self._by_session.get(session)
        return [] if peer is None else self._drop_if_ended(peer, peer.requests(epoch, payload, now, more))

    def kill(self, session: str, epoch: int, cause: str, now: float, *, planned: bool = False) -> list[Effect]:
        peer = self._by_session.get(session)
        return [] if peer is None else self._drop_if_ended(peer, peer.kill(epoch, cause, planned, now))

    def end(self, session: str, reason: str, now: float) -> list[Effect]:
        """End a session at the caller's request, for example because a payload was invalid."""
        peer = self._by_session.get(session)
        return [] if peer is None else self._drop_if_ended(peer, peer.end("over", reason, now))

    def close(self, reason: str, retry_s: float | None, now: float) -> list[Effect]:
        """Shut down: refuse further joins, and notify every group."""
        self.closed = (reason, retry_s)
        return [effect for peer in self for effect in self._drop_if_ended(peer, peer.leave(reason, now))]

    def _reply_with_setup(self, sender: bytes, ask: AskMessage) -> list[Effect]:
        if self.closed is not None:
            return _refused(sender, ask.session, *self.closed)
        if self.setup is None:
            return _refused(sender, ask.session, "this endpoint does not provide startup flags to groups", None)
        groups = MAX_GROUPS if self.ending else sum(peer.identity.kind == "group" for peer in self)
        own = self.configuration
        commits = {} if own.flags is None else own.flags.commits
        setup = msgspec.structs.replace(self.setup, upstream=own.upstream, commits=commits, joined_groups=groups)
        return [Send(sender, SetupMessage(session=ask.session, setup=setup)), HangUp(sender)]

    def _join(self, sender: bytes, join: JoinMessage, now: float) -> list[Effect]:
        identity, effects = join.identity, list[Effect]()
        refuse = partial(_refused, sender, join.session)
        if identity.kind == "frontend" and self.identity is None:
            return refuse("this frontend has no --peers, or does not serve yet", JOIN_RETRY_S)
        if identity.kind not in ("frontend", self.takes):
            return refuse(f"only a {self.takes} can join here, not a {identity.kind}", None)
        if self.closed is not None:
            return refuse(*self.closed)
        if differences := self._differences(join):
            here = "the first node" if self.takes == "node" else "the frontend"
            both = f"{here} (here) and the {identity.kind} (there)"
            return refuse(f"{both} differ: {'; '.join(differences)}", None)
        name = (identity.kind, identity.name)
        existing = self._by_name.get(name)
        if existing is not None:
            if existing.identity.instance != identity.instance:
                host = existing.identity.host
                taken = f"a {identity.kind} named {identity.name} has already joined from host {host}"
                reason = taken if identity.kind == "node" else f"{taken}; give this one another name"
                return refuse(reason, JOIN_RETRY_S)
            effects += self._drop_if_ended(existing, existing.end("replaced", "the group has joined again", now))
        if join.session in self._by_session:
            return effects + refuse(f"session {join.session} belongs to another group", JOIN_RETRY_S)
        if len(self) >= MAX_GROUPS:
            return effects + refuse(f"the limit of {MAX_GROUPS} groups is reached", JOIN_RETRY_S)
        peer = FrontendSession(sender, join, self.lease, now)
        self._by_sender[sender] = self._by_session[join.session] = self._by_name[name] = peer
        welcome = WelcomeMessage(session=join.session, frontend=self.frontend, lease=self.lease, identity=self.identity)
        return [*effects, Send(sender, welcome), Joined(join.session, identity, join.state, join.configuration.version)]

    def _differences(self, join: JoinMessage) -> list[str]:
        there = join.configuration
        # Only the nodes of a group need the same version of SGLang-Kevlar, because they compute together.
        if join.identity.kind != "node":
            there = msgspec.structs.replace(there, version=self.configuration.version)
        return self.configuration.differences(there)

    def _drop_if_ended(self, peer: FrontendSession, effects: list[Effect]) -> list[Effect]:
        if peer.over:
            del self._by_sender[peer.sender], self._by_session[peer.session]
            del self._by_name[peer.identity.kind, peer.identity.name]
        return effects


def _refused(sender: bytes, session: str, reason: str, retry_s: float | None) -> list[Effect]:
    return [Send(sender, RefusedMessage(session=session, reason=clip(reason), retry_s=retry_s)), HangUp(sender)]
