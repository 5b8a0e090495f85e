"""Connects a group to one frontend, or a node to the head node of its group, and reconnects when a session ends."""

from __future__ import annotations

import logging
from collections.abc import Callable

import zmq

from sglang_kevlar.cluster.driver import SessionDriver
from sglang_kevlar.cluster.protocol import BadFrameError, GroupState, decode, encode, to_group
from sglang_kevlar.cluster.sessions.group_session import GroupSession
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S, Dial, Effect, Event, HangUp, NotJoined, Send
from sglang_kevlar.cluster.sockets import Closed, Connected, Dealer, Frame, Malformed
from sglang_kevlar.config.keys import ClusterKey
from sglang_kevlar.core import clock

logger = logging.getLogger(__name__)


class Dialler(SessionDriver):
    """The connecting side of a session.

    Each dialler has its own ZMQ context. A context resolves names on its only I/O thread, and other connections must
    not wait for that.
    """

    def __init__(
        self,
        address: str,
        key: ClusterKey | None,
        end: GroupSession,
        on_event: Callable[[Event], None],
        whom: str = "frontend",
        tick: float = TICK_INTERVAL_S,
    ) -> None:
        """``address``: the peer's HOST:PORT. ``key``: the cluster key; None works only on loopback and Unix sockets.
        ``end``: the session's state machine. ``whom``: the peer's role, for log lines. See `SessionDriver` for the
        rest."""
        super().__init__(on_event, logger, tick)
        self.address = address
        self.end = end
        self._key = key
        self._whom = whom
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._dealer: Dealer | None = None

    @property
    def sockets(self) -> list[zmq.Socket[bytes]]:
        return [] if self._dealer is None else self._dealer.sockets

    def change_state(self, state: GroupState) -> None:
        self._act(self.end.change_state(state, clock.monotonic()))

    def outputs(self, epoch: int, payload: bytes) -> None:
        """Send an output. Without a session it is dropped. Raises ValueError if it is too large."""
        self._act(self.end.outputs(epoch, payload, clock.monotonic()))

    def reject(self, problem: str) -> None:
        """End the session because the caller found a message invalid. A new session is attempted afterwards."""
        self._on_bad(problem, clock.monotonic())

    def leave(self, reason: str) -> None:
        """End the session, and do not reconnect."""
        self._act(self.end.leave(reason, clock.monotonic()))

    def close(self, reason: str) -> None:
        """Leave the frontend permanently, and close the socket."""
        self.leave(reason)
        self._stop()
        self._hang_up()
        self._context.term()

    def step(self) -> bool:
        now = clock.monotonic()
        dealer, more = self._dealer, False
        if dealer is not None:
            arrivals, more = dealer.read()
            for arrival in arrivals:
                if self._dealer is not dealer:
                    return True  # the remaining messages came over a connection that is now closed
                if isinstance(arrival, Connected):
                    self._act(self.end.on_connected(now))
                elif isinstance(arrival, Frame):
                    self._on_frame(arrival, now)
                elif isinstance(arrival, Malformed):
                    self._on_bad(arrival.problem, now)
                elif isinstance(arrival, Closed):
                    self._act(self.end.on_closed(arrival.reason, now))
        if self._is_due(now):
            self._act(self.end.tick(now))
        return more

    def _on_frame(self, frame: Frame, now: float) -> None:
        try:
            message = decode(to_group, frame.data)
        except BadFrameError as problem:
            self._on_bad(str(problem), now)
            return
        self._act(self.end.on_message(message, now))

    def _on_bad(self, problem: str, now: float) -> None:
        self._log("bad", "Invalid message from the %s at %s: %s", self._whom, self.address, problem)
        self._act(self.end.on_bad_frame(problem, now))

    def _carry_out(self, effect: Effect, now: float) -> None:
        if isinstance(effect, Send):
            if self._dealer is not None and not self._dealer.send(encode(effect.message)):
                self._pending.extend(self.end.on_unread(now))
        elif isinstance(effect, HangUp):
            self._hang_up()
        elif isinstance(effect, Dial):
            self._dial(now)
        else:
            if isinstance(effect, NotJoined):
                self._log("not joined", "Cannot join the %s at %s: %s", self._whom, self.address, effect.reason)
            self._notify(effect, f"the {self._whom} at {self.address}")

    def _dial(self, now: float) -> None:
        self._hang_up()
        try:
            self._dealer = Dealer(self._context, self.address, self._key)
        except zmq.ZMQError as error:
            self._pending.extend(self.end.on_closed(f"cannot connect: {error}", now))
            return
        self._watch(self._dealer.fds)

    def _hang_up(self) -> None:
        if self._dealer is not None:
            self._watch([])
            self._dealer.close()
            self._dealer = None
