"""The frontend's side of all sessions (`cluster.sessions.link`): one `FrontendSession` for each, and the table of them.

A name belongs to one group. While a session of that name lives, the frontend refuses a join by another process. Either
the operator gave one name to two groups. Or the second process replaces one that died: then the end of the old
connection, or its lease, soon ends the old session, and the second process gets in. Only the same process may replace
its own session at once, because it may have noticed the end before the frontend did.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec

from sglang_kevlar.cluster.protocol import (
    CLUSTER_VERSION,
    GROUPS,
    UPSTREAM,
    AskMessage,
    AskWeightsMessage,
    BeatMessage,
    Configuration,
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
    StateMessage,
    ToldMessage,
    WeightsAtMessage,
    WelcomeMessage,
    clip,
    payload_problem,
)
from sglang_kevlar.cluster.sessions.link import BacklogFullError, Effect, Ended, EndKind, HangUp, Joined, Link, Send

#: how many sessions may be open at once
MAX_GROUPS = 256
#: seconds after which a group may try again that was refused for a reason that may pass
RETRY = 2.0


class FrontendSession:
    """One session from its `WelcomeMessage` on. The table forgets it at its end. Then every call is an error."""

    def __init__(self, sender: bytes, join: JoinMessage, lease: float, now: float) -> None:
        self.sender = sender
        self.session = join.session
        self.identity = join.identity
        self.state: GroupState = join.state
        self.link = Link(join.session, lease, now)
        self.over = False

    def on_message(self, message: FromGroup, now: float) -> list[Effect]:
        assert not self.over
        if message.session != self.session:
            return self.end("protocol", f"it names session {message.session} on the connection of {self.session}", now)
        link = self.link
        problem: str | None
        if isinstance(message, JoinMessage | AskMessage | AskWeightsMessage):
            problem = "it joins twice"
        elif isinstance(message, OverMessage):
            return self.end("over", message.reason, now, tell=False)
        elif isinstance(message, BeatMessage):
            problem = link.on_beat(message)
        else:
            problem = link.arrived(message.number)
        if problem is not None:
            return self.end("protocol", problem, now)
        effects = link.heard(now)
        if isinstance(message, LeaveMessage):
            return effects + self.end("left", message.reason, now, tell=False)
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
        return self.end("silent", self.link.silent_for(), self.link.heard_at) if effects is None else effects

    def requests(self, epoch: int, payload: bytes, now: float, more: bool = False) -> list[Effect]:
        """Send a message of SGLang's to the group. Raises ValueError if it is too large.

        ``more``: the next call sends the next part of the same message.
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
        cause = clip(cause)
        return [
            Send(
                self.sender, KillMessage(session=self.session, number=number, epoch=epoch, cause=cause, planned=planned)
            )
        ]

    def leave(self, reason: str, now: float) -> list[Effect]:
        number = self.link.next
        farewell = LeaveMessage(session=self.session, number=number, reason=clip(reason))
        return [Send(self.sender, farewell), *self.end("left", reason, now, tell=False)]

    def end(self, kind: EndKind, reason: str, since: float, *, tell: bool = True) -> list[Effect]:
        """End this session. ``tell``: the group may not know that, so it is told."""
        assert not self.over, f"session {self.session} ended twice"
        self.over = True
        told: list[Effect] = [Send(self.sender, OverMessage(session=self.session, reason=clip(reason)))] if tell else []
        return [*told, HangUp(self.sender), Ended(self.session, kind, reason, since)]


class Sessions:
    """All groups that are joined to this frontend. Calls for a session that has ended, or never existed, do nothing."""

    def __init__(
        self,
        frontend: str,
        configuration: Configuration,
        lease: float,
        setup: Setup | None = None,
        identity: Identity | None = None,
        takes: Literal["group", "node"] = "group",
    ) -> None:
        """``identity``: of this frontend, if other frontends can join it. ``takes``: the first node of a group on
        several hosts takes other nodes, a frontend takes groups."""
        self.frontend = frontend
        self.identity = identity
        self._takes = takes
        self.configuration = configuration
        #: the answer to groups that ask with which flags they should start
        self.setup = setup
        #: for each group that offers its weights to ranks that start, where its ranks do that
        self.weights: dict[int, list[str]] = {}
        self.lease = lease
        #: whether this frontend was told to end, so that groups should rather join others
        self.ending = False
        #: why nobody can join any more, and after how many seconds another try may succeed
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

    def on_message(self, sender: bytes, message: FromGroup, now: float) -> list[Effect]:
        end = self._by_sender.get(sender)
        if end is not None:
            return self._settle(end, end.on_message(message, now))
        if isinstance(message, JoinMessage):
            return self._join(sender, message, now)
        if isinstance(message, AskMessage):
            return self._tell(sender, message)
        if isinstance(message, AskWeightsMessage):
            at = {group: each[message.rank] for group, each in self.weights.items() if message.rank < len(each)}
            return [Send(sender, WeightsAtMessage(session=message.session, endpoints=at)), HangUp(sender)]
        if isinstance(message, OverMessage):
            return [HangUp(sender)]
        return [Send(sender, OverMessage(session=message.session, reason="there is no such session")), HangUp(sender)]

    def on_bad_frame(self, sender: bytes, problem: str, session: str, version: int | None, now: float) -> list[Effect]:
        """``session`` and ``version`` are those of a join in another version of the protocol.
        ``version`` is None for other frames; then ``session`` is only a name for the answer."""
        end = self._by_sender.get(sender)
        if end is not None:
            return self._settle(end, end.end("protocol", f"not a message of this protocol: {problem}", now))
        if version is not None and version != CLUSTER_VERSION:
            return _refused(sender, session, _other_version(version), None)
        return [Send(sender, OverMessage(session=session, reason=clip(f"not a message of this protocol: {problem}"))),
                HangUp(sender)]  # fmt: skip

    def on_closed(self, sender: bytes, reason: str, now: float) -> list[Effect]:
        """The connection has ended."""
        end = self._by_sender.get(sender)
        return [] if end is None else self._settle(end, end.end("closed", reason, now, tell=False))

    def on_unread(self, sender: bytes, now: float) -> list[Effect]:
        """The socket has no room for another message to this group."""
        end = self._by_sender.get(sender)
        return [] if end is None else self._settle(end, end.end("unread", "it does not read", now))

    def tick(self, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for end in self:
            effects += self._settle(end, end.tick(now))
        return effects

    def requests(self, session: str, epoch: int, payload: bytes, now: float, more: bool = False) -> list[Effect]:
        """Send a message of SGLang's to a group. Raises ValueError if it is too large. ``more``: see above."""
        end = self._by_session.get(session)
        return [] if end is None else self._settle(end, end.requests(epoch, payload, now, more))

    def kill(self, session: str, epoch: int, cause: str, now: float, *, planned: bool = False) -> list[Effect]:
        end = self._by_session.get(session)
        return [] if end is None else self._settle(end, end.kill(epoch, cause, planned, now))

    def end(self, session: str, reason: str, now: float, kind: Literal["protocol", "over"] = "over") -> list[Effect]:
        """The caller ends a session, for instance because it found something wrong in a payload."""
        end = self._by_session.get(session)
        return [] if end is None else self._settle(end, end.end(kind, reason, now))

    def close(self, reason: str, retry_s: float | None, now: float) -> list[Effect]:
        """This frontend shuts down. It accepts no more joins, and tells every group."""
        self.closed = (reason, retry_s)
        effects: list[Effect] = []
        for end in self:
            effects += self._settle(end, end.leave(reason, now))
        return effects

    def _tell(self, sender: bytes, ask: AskMessage) -> list[Effect]:
        if ask.version != CLUSTER_VERSION:
            return _refused(sender, ask.session, _other_version(ask.version), None)
        if self.closed is not None:
            return _refused(sender, ask.session, *self.closed)
        if self.setup is None:
            return _refused(sender, ask.session, "groups cannot ask here with which flags to start", None)
        groups = MAX_GROUPS if self.ending else sum(end.identity.kind == "group" for end in self)
        told = {**self.setup.kevlar, GROUPS: groups, UPSTREAM: self.configuration.upstream}
        setup = msgspec.structs.replace(self.setup, kevlar=told)
        return [Send(sender, ToldMessage(session=ask.session, setup=setup)), HangUp(sender)]

    def _join(self, sender: bytes, join: JoinMessage, now: float) -> list[Effect]:
        identity, effects = join.identity, list[Effect]()
        if identity.kind == "frontend" and self.identity is None:
            return _refused(sender, join.session, "this frontend has no --peers, or does not serve yet", RETRY)
        if identity.kind not in ("frontend", self._takes):
            return _refused(sender, join.session, f"only a {self._takes} can join here, not a {identity.kind}", None)
        if join.version != CLUSTER_VERSION:
            return _refused(sender, join.session, _other_version(join.version), None)
        if self.closed is not None:
            return _refused(sender, join.session, *self.closed)
        if differences := self._differences(join):
            here = "the first node" if self._takes == "node" else "the frontend"
            both = f"{here} (here) and the {identity.kind} (there)"
            return _refused(sender, join.session, f"{both} differ: {'; '.join(differences)}", None)
        name = (identity.kind, identity.name)
        namesake = self._by_name.get(name)
        if namesake is not None:
            if namesake.identity.instance != identity.instance:
                host = namesake.identity.host
                taken = f"a {identity.kind} named {identity.name} is joined already, from host {host}"
                reason = taken if identity.kind == "node" else f"{taken}; give this one another name"
                return _refused(sender, join.session, reason, RETRY)
            effects += self._settle(namesake, namesake.end("replaced", "its group has joined again", now))
        if join.session in self._by_session:
            return [
                *effects,
                *_refused(sender, join.session, f"session {join.session} belongs to another group", RETRY),
            ]
        if len(self) >= MAX_GROUPS:
            return [
                *effects,
                *_refused(sender, join.session, f"{MAX_GROUPS} groups have joined, and no more can", RETRY),
            ]
        end = FrontendSession(sender, join, self.lease, now)
        self._by_sender[sender] = self._by_session[join.session] = self._by_name[name] = end
        welcome = WelcomeMessage(session=join.session, frontend=self.frontend, lease=self.lease, identity=self.identity)
        return [*effects, Send(sender, welcome), Joined(join.session, identity, join.state, join.configuration.version)]

    def _differences(self, join: JoinMessage) -> list[str]:
        there = join.configuration
        # `CLUSTER_VERSION` says whether frontend and group understand each other. Frontends also make each other's
        # events, and nodes of a group compute together.
        if join.identity.kind == "group":
            there = msgspec.structs.replace(there, version=self.configuration.version)
        return self.configuration.differences(there)

    def _settle(self, end: FrontendSession, effects: list[Effect]) -> list[Effect]:
        if end.over:
            del self._by_sender[end.sender], self._by_session[end.session]
            del self._by_name[end.identity.kind, end.identity.name]
        return effects


def _other_version(version: int) -> str:
    return f"this frontend speaks version {CLUSTER_VERSION} of the cluster's protocol, the group {version}"


def _refused(sender: bytes, session: str, reason: str, retry_s: float | None) -> list[Effect]:
    return [Send(sender, RefusedMessage(session=session, reason=clip(reason), retry_s=retry_s)), HangUp(sender)]
