"""Sessions of clients (``/open_session``): each lives in the worker group that opened it, and ends with that group.

A scheduler keeps the requests of a session, and builds the next prompt from them. So all requests of a session go to
its group. SGLang loses its sessions when it ends; here a request of a lost session gets an error that says so.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import CloseSessionReqInput, OpenSessionReqInput

from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.server.message_validation import InvalidRequestError
from sglang_kevlar.upstream.adapter import messages_api

logger = logging.getLogger(__name__)

#: seconds that groups have to open a session, and seconds until another one is asked
OPEN_TIMEOUT, OPEN_AGAIN = 60.0, 0.05
#: SGLang keeps sessions that no client closes. When there are so many, the one that was not used for longest is closed.
MOST = 100_000


@dataclass
class _Home:
    """Where a session lives."""

    group: int
    epoch: int
    #: whether its KV stays in place between its requests, so that these come one after the other
    streaming: bool
    #: The ids under which the group knows the session's requests, by the ids that the client knows.
    wire_rids: dict[str, str] = field(default_factory=dict)


class ClientSessions(RequestHooks):
    def __init__(self, groups: ConnectedGroups) -> None:
        self._groups = groups
        #: in the order of their last use
        self._homes: dict[str, _Home] = {}
        self._was_full = False

    def open(self, request: OpenSessionReqInput) -> None:
        """Let the group with the fewest requests open a session. Raises ConnectionError if none can."""
        home = self._homes.get(request.session_id)
        channel = None if home is None else self._channel(home)
        if home is not None and channel is not None and not channel.lifecycle.is_emptied:
            # Another group would open it, and the client's next turn would come without the earlier ones.
            home.streaming |= bool(request.streaming)  # the group may have closed the first one after its time
            self._groups.send(channel, request)
            return
        self.close(CloseSessionReqInput(session_id=request.session_id))  # its group takes no request any more
        channels = self._groups.channels
        loads = self._groups.router.groups
        here = [group for group in loads if not channels[group].remote]
        if not here:
            raise ConnectionError("no worker group of this host serves now, which could open a session")
        channel = channels[min(here, key=lambda group: loads[group].requests)]
        if len(self._homes) >= MOST:
            if not self._was_full:
                logger.warning("%d sessions are open: each new one closes the one that was not used for longest", MOST)
            self._was_full = True
            self.close(CloseSessionReqInput(session_id=next(iter(self._homes))))
        self._homes[request.session_id] = _Home(channel.group, channel.epoch, bool(request.streaming))
        self._groups.send(channel, request)

    def close(self, request: CloseSessionReqInput) -> None:
        home = self._homes.pop(request.session_id, None)
        if home is not None and (channel := self._channel(home)) is not None:
            self._groups.send(channel, request)

    def is_streaming(self, session_id: Any) -> bool:
        home = self._homes.get(session_id) if isinstance(session_id, str) else None
        return home is not None and home.streaming

    def on_group_lost(self, group: int, epoch: int) -> None:
        """Forget the requests of its sessions. The sessions stay, for the error of their next request."""
        for home in self._homes.values():
            if (home.group, home.epoch) == (group, epoch):
                home.wire_rids.clear()

    def is_in(self, session_id: str, group: int, epoch: int) -> bool:
        home = self._homes.get(session_id)
        return home is not None and (home.group, home.epoch) == (group, epoch)

    def group_of(self, request: Any) -> int | None:
        """The group to which this request has to go; None if it belongs to no session.

        Raises InvalidRequestError if its session is no more.
        """
        params = messages_api.session_params(request)
        if params is None:
            return None
        home = self._homes.get(params.id)
        if home is None:
            closed = f", or it was closed to make room: {MOST} others were used later" if self._was_full else ""
            raise InvalidRequestError(f"request {request.rid}: there is no session {params.id}{closed}")
        channel = self._channel(home)
        if channel is None or channel.lifecycle.is_emptied:
            raise InvalidRequestError(
                f"request {request.rid}: session {params.id} was in worker group {home.group}, which was lost or is "
                f"being emptied; open another one"
            )
        return home.group

    def on_dispatch(self, request: InFlight, message: Any) -> None:
        """Replace the client's id of an earlier request by the one that the group knows."""
        params = messages_api.session_params(message)
        if params is not None and (home := self._homes.pop(params.id, None)) is not None:
            self._homes[params.id] = home
            earlier = home.wire_rids.get(params.rid, params.rid)
            message.session_params = msgspec.structs.replace(params, rid=earlier)
            home.wire_rids[request.entry.rid] = message.rid

    def _channel(self, home: _Home) -> Channel | None:
        channel = self._groups.channels.get(home.group)
        return channel if channel is not None and channel.epoch == home.epoch and channel.lifecycle.is_ready else None
