"""A frontend's listening socket and all sessions on it, with groups and with peer frontends."""

from __future__ import annotations

import logging
from collections.abc import Callable

import zmq

from sglang_kevlar.cluster.driver import SessionDriver
from sglang_kevlar.cluster.protocol import (
    BadFrameError,
    RefusedMessage,
    decode,
    encode,
    from_group,
    refusal_of_other_version,
)
from sglang_kevlar.cluster.server_socket import SocketRouter
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S, Dial, Effect, Event, HangUp, Joined, Send
from sglang_kevlar.cluster.sockets import Closed, Connected, Frame
from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.core import clock

logger = logging.getLogger(__name__)


class Listener(SessionDriver):
    def __init__(
        self,
        address: str,
        key: ClusterKey | None,
        sessions: Sessions,
        on_event: Callable[[Event], object],
        tick: float = TICK_INTERVAL_S,
    ) -> None:
        """Listen on ``address`` with the cluster ``key`` (see `SocketRouter`), and drive ``sessions``.

        Raises ClusterKeyError, ValueError, or zmq.ZMQError.
        """
        super().__init__(on_event, logger, tick)
        self.sessions = sessions
        self._router = SocketRouter(address, key)
        self._watch(self._router.fds)

    @property
    def address(self) -> str:
        return self._router.address

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        return self._router.sockets

    @property
    def connections(self) -> int:
        return self._router.connections

    def requests(self, session: str, epoch: int, payload: bytes, more: bool = False) -> None:
        """Send a payload to a group, unless its session has ended. Raises ValueError if the payload is too large.

        ``more``: the next call sends the next chunk of the same payload.
        """
        self._act(self.sessions.requests(session, epoch, payload, clock.monotonic(), more))

    def unread(self, session: str) -> int:
        """The bytes sent in this session that the peer has not acknowledged."""
        end = self.sessions.session(session)
        return 0 if end is None else end.link.unacked_bytes

    def kill(self, session: str, epoch: int, cause: str, *, planned: bool = False) -> None:
        self._act(self.sessions.kill(session, epoch, cause, clock.monotonic(), planned=planned))

    def end(self, session: str, reason: str) -> None:
        """End a session because the caller found a message invalid. The session delivers nothing more."""
        self._act(self.sessions.end(session, reason, clock.monotonic()))

    def close(self, reason: str, retry_s: float | None) -> None:
        """Notify all groups that this frontend is shutting down, and close the socket."""
        self._act(self.sessions.close(reason, retry_s, clock.monotonic()))
        self._stop()
        self._router.close()

    def step(self) -> bool:
        now = clock.monotonic()
        arrivals, more = self._router.read(now)
        for arrival in arrivals:
            if isinstance(arrival, Closed):
                self._act(self.sessions.on_closed(arrival.sender, arrival.reason, now))
            elif isinstance(arrival, Connected) or self._router.is_hung_up(arrival.sender):
                continue
            elif isinstance(arrival, Frame):
                self._on_frame(arrival, now)
            else:
                self._on_bad(arrival.sender, arrival.problem, now)
        # Tick after the messages, which may prove a peer alive. Tick even if more are pending, because heartbeats are
        # due.
        if self._is_due(now):
            self._act(self.sessions.tick(now))
            self._router.tick(now)
        return more

    def _on_frame(self, frame: Frame, now: float) -> None:
        if not self.sessions.has_joined(frame.sender) and (refusal := refusal_of_other_version(frame.data)):
            self._act([Send(frame.sender, refusal), HangUp(frame.sender)])
            return
        try:
            message = decode(from_group, frame.data)
        except BadFrameError as problem:
            self._on_bad(frame.sender, str(problem), now)
            return
        self._act(self.sessions.on_message(frame.sender, message, now))

    def _on_bad(self, sender: bytes, problem: str, now: float) -> None:
        self._log("bad", "Invalid message from sender %r: %s", sender, problem)
        self._act(self.sessions.on_bad_frame(sender, problem, now))

    def _carry_out(self, effect: Effect, now: float) -> None:
        if isinstance(effect, Send):
            if isinstance(effect.message, RefusedMessage):
                self._log("refused", "Refused a join request: %s", effect.message.reason)
            if not self._router.send(effect.to, encode(effect.message)):
                self._pending.extend(self.sessions.on_unread(effect.to, now))
        elif isinstance(effect, HangUp):
            self._router.hang_up(effect.to, now)
        else:
            assert not isinstance(effect, Dial)
            if isinstance(effect, Joined) and (end := self.sessions.session(effect.session)) is not None:
                self._router.joined(end.sender)
            self._notify(effect, f"session {getattr(effect, 'session', '')}")
