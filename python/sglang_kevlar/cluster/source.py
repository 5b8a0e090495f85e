"""Remote worker groups, which are reached over sessions (`cluster.listener`).

This module translates session events into membership events for `Failover`, opens channels to the groups, and sends
them commands.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.cluster import wire
from sglang_kevlar.cluster.channel import SessionChannel
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import MAX_WHOLE_BYTES, Identity, OutputsMessage, Setup, StateMessage
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.link import Ended, Joined, Suspect, Trusted
from sglang_kevlar.cluster.sessions.link import Event as SessionEvent
from sglang_kevlar.cluster.sessions.table import JoinedGroup, JoinedGroups
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import REMOVED, GroupLifecycle
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import CannotSendError, GroupSource, Place, processes
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.kv.replication.status import summary

logger = logging.getLogger(__name__)

#: how often to remove the groups that have been missing for too long
FORGET_INTERVAL_S = 10.0
#: When this frontend shuts down, it tells its groups to reconnect after this delay, to its replacement.
RECONNECT_DELAY_S = 0.5
CHUNK_BYTES = 4 << 20
#: A chunk is sent only while fewer bytes than this are in flight. They take 1.3 seconds on a link of 100 Mbit/s.
MAX_IN_FLIGHT_BYTES = 16 << 20
#: how often to check whether the bytes in flight have arrived
POLL_INTERVAL_S = 0.02


class ChunkedSender:
    """Sends payloads to one group in call order. Large payloads are split into chunks, with flow control.

    The features of one image exceed the maximum frame size. And a heartbeat that is queued behind a second's worth of
    images arrives too late, so that a group would be declared lost just because its link is slow.
    """

    def __init__(self, send: Callable[[bytes, bool], None], unread: Callable[[], int]) -> None:
        """``send`` takes a chunk, and whether more chunks of the same payload follow. ``unread`` returns how many bytes
        are not yet known to have arrived."""
        self._send = send
        self._unread = unread
        self._waiting: deque[tuple[bytes, bool]] = deque()
        self._bytes = 0

    def __call__(self, payload: bytes) -> None:
        """Raises CannotSendError if the payload is too large for any group on another host."""
        size = len(payload)
        if size > MAX_WHOLE_BYTES:
            raise CannotSendError(f"{size} bytes cannot be sent to another host, at most {MAX_WHOLE_BYTES}")
        if not self._waiting and size <= CHUNK_BYTES:
            self._send(payload, False)
            return
        waited = bool(self._waiting)
        self._waiting.extend(
            (payload[at : at + CHUNK_BYTES], at + CHUNK_BYTES < size) for at in range(0, size, CHUNK_BYTES)
        )
        self._bytes += size
        if not waited:
            self._send_waiting()

    def _send_waiting(self) -> None:
        # If the group stops reading, the session's own buffer limit ends the session.
        while self._waiting and (self._unread() < MAX_IN_FLIGHT_BYTES or self._bytes > 2 * MAX_WHOLE_BYTES):
            chunk, more = self._waiting.popleft()
            self._bytes -= len(chunk)
            self._send(chunk, more)
        if self._waiting:
            asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._send_waiting)


def listener_of(
    plan: LaunchPlan, on_event: Callable[[SessionEvent], None], identity: Identity | None = None
) -> Listener:
    """Listens for groups that join. Raises ClusterKeyError, or zmq.ZMQError.

    ``identity`` is this frontend's, and is given when it has peers, which dial the same address.
    """
    args = plan.kevlar
    assert args.listen is not None and plan.configuration is not None
    # Sessions carry the id of the launch, not of this process: a replacement frontend inherits the update log, so
    # groups may treat both frontends as the same.
    sessions = Sessions(plan.launch_id, plan.configuration, args.lease, Setup.of(plan.argv, args), identity)
    return Listener(args.listen, keys.load(args.cluster_key_file), sessions, on_event)


class GroupSessions(GroupSource):
    table: JoinedGroups

    def __init__(self, plan: LaunchPlan, on_event: Callable[[Event], None], identity: Identity | None = None) -> None:
        first = plan.kevlar.worker_groups + len(plan.kevlar.worker_urls)
        super().__init__(JoinedGroups(plan.kevlar, first), on_event)
        self._identity = identity
        #: Sessions with other frontends (--peers) use the same listener. Returns True for an event of such a session.
        self.on_peer_event: Callable[[SessionEvent], bool] | None = None
        self._ranks = plan.tp_size * plan.pp_size
        self._channels: dict[int, SessionChannel] = {}
        self._plan = plan
        #: None before `start`
        self._listener: Listener | None = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        # The listener is made here and not in `__init__`, because `server.engine_launch` uses its port until now.
        self._listener = listener_of(self._plan, self._on_session, self._identity)
        self._listener.start()
        self._forget_missing()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._listener is not None:
            self._listener.close("the frontend ends", RECONNECT_DELAY_S)
            self._listener = None

    # ---- calls from the frontend ---------------------------------------------------------------------------------

    def open(self, ready: GroupReady) -> SessionChannel:
        lifecycle, current = ready.lifecycle, ready.lifecycle.known
        assert isinstance(current, JoinedGroup) and current.session is not None and current.state is not None
        session, remote_epoch, listener = current.session, current.state.epoch, self.listener
        send = ChunkedSender(partial(listener.requests, session, remote_epoch), partial(listener.unread, session))
        place = Place(
            current.name,
            host=current.host,
            local=False,
            standby=current.role == "standby",
            is_prefill=ready.init_info.is_prefill,
            version=current.version,
            endpoints=tuple(ready.shadow_endpoints),
        )
        load = partial(_load, current, lifecycle)
        # With several frontends, none may change weights or adapters, because the others would not know of it.
        may_change = self._plan.kevlar.peers is None
        channel = SessionChannel(lifecycle, place, send, load, current.is_primary, may_change)
        self._channels = {group: other for group, other in self._channels.items() if not other.closed}
        self._channels[lifecycle.group] = channel
        return channel

    def offer_weights(self, group: int, endpoints: str | list[str]) -> None:
        """Tell starting groups where the ranks of ``group``, local or remote, offer their weights."""
        known = self.listener.sessions.weights
        for gone in [g for g in known if g >= self._plan.kevlar.worker_groups and g not in self.table.groups]:
            del known[gone]
        known[group] = endpoints if isinstance(endpoints, list) and any(endpoints) else []

    def end(self, order: KillGroupMessage) -> None:
        g = self.table.groups.get(order.group)
        if g is not None and g.session is not None and g.state is not None and g.epoch == order.epoch:
            self.listener.kill(g.session, g.state.epoch, order.cause, planned=order.planned)

    def loads(self) -> Iterator[tuple[int, str, LoadSnapshot]]:
        """Id, name and load of each group that reports its load."""
        for g in self.table.groups.values():
            if g.session is not None and (load := _load(g, g.lifecycle)) is not None:
                yield g.id, g.name, load

    def release(self, group: int) -> None:
        g = self.table.groups.get(group)
        if g is not None and g.session is not None:
            g.withheld = REMOVED
            self.listener.end(g.session, "the group is leaving, and has no more requests from this frontend")

    def describe(self, group: JoinedGroup) -> dict[str, Any]:
        state = group.state if group.session is not None else None
        return {
            "pids": processes({} if state is None else state.pids, "gateway", "launcher"),
            "name": group.name,
            "host": group.host,
            "version": group.version,
            "link": group.link,
            "shadow": None if state is None else summary(state.shadow, self._ranks),
            "kv": None,  # known only on the group's own host
        }

    # ---- events of sessions --------------------------------------------------------------------------------------

    def _on_session(self, event: SessionEvent) -> None:
        now = clock.monotonic()
        if self.on_peer_event is not None and self.on_peer_event(event):
            return
        if isinstance(event, OutputsMessage):
            self._outputs(event)
        elif isinstance(event, StateMessage):
            self.act(self.table.on_state(event.session, event.state, now))
        elif isinstance(event, Joined):
            identity = event.identity
            events = self.table.joined(event.session, identity, event.state, now, event.version)
            group = self.table.of_session(event.session)
            assert group is not None
            logger.info(
                "worker group %d joined: %s on host %s, version %s",
                group.id,
                identity.name,
                identity.host,
                event.version,
            )
            self.act(events)
        elif isinstance(event, Suspect | Trusted):
            self.act(self.table.on_silence(event.session, isinstance(event, Suspect)))
        elif isinstance(event, Ended):
            self._ended(event, now)

    def _ended(self, event: Ended, now: float) -> None:
        g = self.table.of_session(event.session)
        if g is None:
            return
        logger.info("the session with worker group %d (%s) ended: %s: %s", g.id, g.name, event.kind, event.reason)
        kind: Any = "left" if event.kind == "left" or g.withheld == REMOVED else "network"
        self.act(self.table.ended(event.session, kind, f"{event.kind}: {event.reason}", event.since, now))

    def _outputs(self, event: OutputsMessage) -> None:
        g = self.table.of_session(event.session)
        if g is None or not g.lifecycle.is_ready:
            return
        channel = self._channels.get(g.id)
        if channel is None or channel.lifecycle is not g.lifecycle or channel.closed:
            return
        try:
            message = wire.decode_output(event.payload)
        except wire.NotEncodableError as problem:
            self.listener.end(event.session, f"an output cannot be decoded: {problem}")
            return
        if not channel.put(message):
            self.listener.end(event.session, "this frontend does not keep up with its outputs")

    @property
    def listener(self) -> Listener:
        assert self._listener is not None, "`start` has not been called"
        return self._listener

    def _forget_missing(self) -> None:
        self.table.forget_missing(clock.monotonic())
        self._timer = asyncio.get_running_loop().call_later(FORGET_INTERVAL_S, self._forget_missing)


def _load(g: JoinedGroup, lifecycle: GroupLifecycle) -> LoadSnapshot | None:
    if g.lifecycle is not lifecycle or g.state is None or not g.state.loads:
        return None
    try:
        return msgspec.convert(g.state.loads[0], LoadSnapshot)
    except msgspec.ValidationError:
        return None
