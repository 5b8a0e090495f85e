"""Client sessions (``/open_session``). A session is pinned to the worker group that opened it, and is lost with it.

The scheduler stores a session's requests and builds the next prompt from them, so all requests of a session go to the
same group. SGLang's sessions do not survive a crash; a request in a lost session gets an error that says so.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import CloseSessionReqInput, OpenSessionReqInput

from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.upstream.adapter import messages_api

logger = logging.getLogger(__name__)

#: timeout for opening a session, and the delay before retrying on another group, in seconds
OPEN_TIMEOUT_S, OPEN_RETRY_S = 60.0, 0.05
#: SGLang never frees a session that no client closes. At this limit, the least recently used session is closed.
MAX_SESSIONS = 100_000


@dataclass
class _Session:
    """The group and epoch that hold a session."""

    group: int
    epoch: int
    #: whether the session's KV stays in place between requests, which must then be sequential
    streaming: bool
    #: the group's id of each request in the session, by the client's id
    wire_rids: dict[str, str] = field(default_factory=dict)


class ClientSessions(RequestHooks):
    def __init__(self, groups: ConnectedGroups) -> None:
        self._groups = groups
        #: least recently used first
        self._sessions: dict[str, _Session] = {}
        self._was_full = False

    def open(self, request: OpenSessionReqInput) -> None:
        """Let a local group open a session. Raises ConnectionError if none can."""
        session = self._sessions.get(request.session_id)
        channel = None if session is None else self._channel(session)
        if session is not None and channel is not None and not channel.lifecycle.is_cordoned:
            # Another group would open it, and the client's next turn would come without the earlier ones.
            session.streaming |= bool(request.streaming)  # the earlier session may have timed out in the group
            self._groups.send(channel, request)
            return
        self.close(CloseSessionReqInput(session_id=request.session_id))  # its group no longer accepts requests
        channels, router = self._groups.channels, self._groups.router
        local = (load for group, load in router.groups.items() if not channels[group].remote)
        if (group := router.choose(Demand(Cause.ARRIVAL), local)) is None:
            raise ConnectionError("no worker group of this host serves now, which could open a session")
        channel = channels[group]
        if len(self._sessions) >= MAX_SESSIONS:
            if not self._was_full:
                logger.warning("%d sessions are open: each new one closes the least recently used", MAX_SESSIONS)
            self._was_full = True
            self.close(CloseSessionReqInput(session_id=next(iter(self._sessions))))
        self._sessions[request.session_id] = _Session(channel.group, channel.epoch, bool(request.streaming))
        self._groups.send(channel, request)

    def close(self, request: CloseSessionReqInput) -> None:
        session = self._sessions.pop(request.session_id, None)
        if session is not None and (channel := self._channel(session)) is not None:
            self._groups.send(channel, request)

    def is_streaming(self, session_id: Any) -> bool:
        session = self._sessions.get(session_id) if isinstance(session_id, str) else None
        return session is not None and session.streaming

    def on_group_lost(self, group: int, epoch: int) -> None:
        """Forget the requests of the group's sessions. The sessions remain, so that their next request gets a clear
        error."""
        for session in self._sessions.values():
            if (session.group, session.epoch) == (group, epoch):
                session.wire_rids.clear()

    def is_in(self, session_id: str, group: int, epoch: int) -> bool:
        session = self._sessions.get(session_id)
        return session is not None and (session.group, session.epoch) == (group, epoch)

    def group_of(self, request: Any) -> int | None:
        """The group that this request is pinned to, or None if it belongs to no session.

        Raises InvalidRequestError if the session no longer exists.
        """
        params = messages_api.session_params(request)
        if params is None:
            return None
        session = self._sessions.get(params.id)
        if session is None:
            closed = f", or it was closed to make room: {MAX_SESSIONS} others were used later" if self._was_full else ""
            raise InvalidRequestError(f"request {request.rid}: there is no session {params.id}{closed}")
        channel = self._channel(session)
        if channel is None or channel.lifecycle.is_cordoned:
            raise InvalidRequestError(
                f"request {request.rid}: session {params.id} was in worker group {session.group}, which was lost or is "
                f"being emptied; open another one"
            )
        return session.group

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        """Replace the client's id of an earlier request by the one that the group knows."""
        params = messages_api.session_params(message)
        if params is not None and (session := self._sessions.pop(params.id, None)) is not None:
            self._sessions[params.id] = session
            earlier = session.wire_rids.get(params.rid, params.rid)
            message.session_params = msgspec.structs.replace(params, rid=earlier)
            session.wire_rids[request.entry.rid] = message.rid

    def _channel(self, session: _Session) -> Channel | None:
        channel = self._groups.channels.get(session.group)
        return (
            channel if channel is not None and channel.epoch == session.epoch and channel.lifecycle.is_ready else None
        )
