"""The thread that receives replicated KV into a rank's shadow store.

Every message is validated. An invalid message is dropped and counted, and its source is told to resync. A lookup never
finds invalid data.
"""

from __future__ import annotations

import logging
import math
import os
import threading
from array import array
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import zmq

from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.keys import belong
from sglang_kevlar.kv.replication.protocol import (
    SHADOW_VERSION,
    AcceptMessage,
    AckMessage,
    EndedMessage,
    ForgetMessage,
    FromStore,
    HelloMessage,
    Layout,
    Numbered,
    ParcelMessage,
    RefuseMessage,
    ResyncMessage,
    ShadowCounters,
    ToStore,
)
from sglang_kevlar.kv.replication.sockets import receive_frames, send_frames
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import Incoming, Transport, TransportError

logger = logging.getLogger(__name__)

#: keys (16 bytes each) reported to a new source; the source resends blocks that are not reported
MAX_REPORTED_KEYS = 1 << 17
#: messages received from one port before other work is done
MAX_BURST_MESSAGES = 256
#: So much KV is acknowledged at once, so that its source refills the window while the store empties it.
ACKNOWLEDGE_BYTES = 4 << 20
#: concurrent sources; a new session beyond this replaces the oldest
MAX_SESSIONS = 64
#: how often the thread checks its timers
POLL_INTERVAL_MS = 500
#: a session is closed if its source is silent for this long
SESSION_TIMEOUT_S = 60.0
#: A source counts as lost once it has missed a heartbeat (`sender.HEARTBEAT_INTERVAL_S`). Until its session is closed,
#: it keeps only the blocks of those requests that have not resumed here.
LOST_AFTER_S = 7.0
#: Messages of a session that wait for one on a slower connection. The source's window bounds their KV.
MAX_EARLY_MESSAGES = 1000

#: index of the port, and ZMQ routing id on that port
_Peer = tuple[int, bytes]


@dataclass
class _Session:
    hello: HelloMessage
    window: Incoming
    transport: Transport
    #: The store's clear count when the source began to rely on a block. None while it relies on none, as after a flush.
    clears: int | None
    last_message_at: float
    connections: int
    #: for each connection that has been used: the number of its last message
    last_sequences: dict[_Peer, int]
    #: by number: messages that have overtaken an earlier one, with their payloads
    early: dict[int, tuple[Numbered, memoryview | None]] = field(default_factory=dict)
    next_sequence: int = 0
    acknowledge: bool = False
    acknowledgements: int = 0
    gone: list[bytes] = field(default_factory=list)
    #: the source's running requests that have blocks here
    running: set[bytes] = field(default_factory=set)
    #: while the source counts as lost: the blocks of its requests that may yet resume here
    waiting_blocks: int | None = None

    @property
    def name(self) -> bytes:
        """The prefix for this session's request ids, because two sources may use the same id."""
        return f"{self.hello.session} ".encode()

    def may_use(self, connection: _Peer) -> bool:
        """A connection beyond the session's number replaces one that broke, and whose messages may be lost."""
        return connection in self.last_sequences or len(self.last_sequences) < self.connections

    def may_wait(self, sequence: int) -> bool:
        """Whether message ``sequence`` is early. The next one is lost once all connections have gone past it."""
        passed = sum(last > self.next_sequence for last in self.last_sequences.values())
        is_new = sequence > self.next_sequence and sequence not in self.early
        return is_new and passed < self.connections and len(self.early) < MAX_EARLY_MESSAGES


@dataclass(frozen=True)
class Port:
    """A listening socket of the store, and the transports that it accepts."""

    socket: zmq.Socket[bytes]
    transports: Collection[Transport]
    #: further TCP ports of the socket, for sources whose KV travels with their messages
    extra_ports: Sequence[int] = ()


class ShadowServer:
    """Serves a shadow store on its own thread, from `start` until `stop`."""

    def __init__(self, ports: Sequence[Port], layout: Layout, store: ShadowStore, counters: ShadowCounters) -> None:
        """``layout`` is what sources must match."""
        self._ports = ports
        self._layout = layout
        self._store = store
        self._counters = counters
        self._decoder = msgspec.msgpack.Decoder(ToStore)
        #: by the connection that has opened each
        self._sessions: dict[_Peer, _Session] = {}
        self._timers_run_at = 0.0
        self._unacknowledged_bytes = 0
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="kevlar-shadow-server", daemon=True)

    def start(self) -> None:
        self._wake = os.eventfd(0)
        self._thread.start()

    def stop(self) -> None:
        """Returns at once, because a warm standby may be waiting for the store."""
        self._stopping = True
        os.eventfd_write(self._wake, 1)
        self._thread.join()
        os.close(self._wake)

    def _run(self) -> None:
        sockets: Any = [(each, int(zmq.POLLIN)) for each in (self._wake, *(port.socket for port in self._ports))]
        while not self._stopping:
            timers_due_in_s = self._timers_run_at + POLL_INTERVAL_MS / 1000 - clock.monotonic()
            zmq.zmq_poll(sockets, max(0, math.ceil(timers_due_in_s * 1000)))
            self._step()
        for sender in list(self._sessions):
            self._close(sender)
        for port in self._ports:
            port.socket.close()

    def _step(self) -> None:
        """Do all work that is possible without blocking."""
        for number, port in enumerate(self._ports):
            for _ in range(MAX_BURST_MESSAGES):
                try:
                    # Zero-copy, so that KV is copied only once: into the store.
                    name, *frames = receive_frames(port.socket)
                except zmq.Again:
                    break
                try:
                    self._on_frames((number, name.bytes), frames)
                except Exception:
                    # An unexpected error in one message must not kill the store's thread.
                    logger.exception("shadow store: a message could not be handled")
                    self._counters.rejected_frames += 1
                # Free the payload now rather than when the next message arrives.
                del frames
                if self._unacknowledged_bytes >= ACKNOWLEDGE_BYTES:
                    self._acknowledge()
        self._acknowledge()
        self._run_timers()

    def _on_frames(self, sender: _Peer, frames: list[zmq.Frame]) -> None:
        try:
            message = self._message(frames)
        except ValueError as error:
            self._resync(sender, f"invalid message: {error}")
            return
        if isinstance(message, HelloMessage):
            self._open(sender, message)
        else:
            self._in_order(sender, message, frames[1].buffer if len(frames) > 1 else None)

    def _in_order(self, connection: _Peer, message: Numbered, payload: memoryview | None) -> None:
        """Handle a message and the early ones that follow it, or keep it until its turn."""
        sender, early = connection, {}
        for first, session in self._sessions.items():
            if session.hello.session == message.session and first[0] == connection[0] and session.may_use(connection):
                sender, early = first, session.early
                session.last_sequences[connection] = message.sequence
                if session.may_wait(message.sequence):
                    early[message.sequence] = message, payload
                    return
        try:
            self._in_session(sender, message, payload)
            while message.sequence + 1 in early:
                message, payload = early.pop(message.sequence + 1)
                self._in_session(sender, message, payload)
        except TransportError as reason:
            self._resync(sender, str(reason))

    def _message(self, frames: list[zmq.Frame]) -> ToStore:
        """Decode a message. Raises ValueError if it does not follow the protocol."""
        if len(frames) not in (1, 2):
            raise ValueError(f"{len(frames)} frames")
        message = self._decoder.decode(frames[0].buffer)
        if len(frames) > 1 and not isinstance(message, ParcelMessage):
            raise ValueError("a payload on a message that is not a parcel")
        return message

    # -- sessions

    def _open(self, sender: _Peer, hello: HelloMessage) -> None:
        if (known := self._sessions.get(sender)) is not None and known.hello == hello:
            self._reject("a session that is open already")
            return
        try:
            self._check(hello)
            transport = self._transport(sender, hello.transport)
            opened = transport.take(hello.window, hello.window_bytes)
        except TransportError as reason:
            self._reject(f"session of worker group {hello.group} (epoch {hello.epoch}) refused: {reason}")
            self._send(sender, RefuseMessage(session=hello.session, reason=str(reason)))
            return
        # A source rank has one session here, so close any that an earlier epoch or connection left open.
        for other, session in list(self._sessions.items()):
            if _source(session.hello) == _source(hello) or other == sender:
                self._close(other)
        if len(self._sessions) >= MAX_SESSIONS:
            self._close(next(iter(self._sessions)))
        # The count is read first: if the store is cleared in between, the session resyncs.
        clears, held = self._store.clears, self._store.newest(MAX_REPORTED_KEYS)
        extra_ports = list(self._ports[sender[0]].extra_ports) if transport.name == "tcp" else []
        self._sessions[sender] = _Session(
            hello, opened, transport, clears if held else None, clock.monotonic(), 1 + len(extra_ports), {sender: -1}
        )
        accept = AcceptMessage(
            session=hello.session, held=held, window=opened.descriptor, capacity=self._share(), extra_ports=extra_ports
        )
        self._send(sender, accept)

    def _share(self) -> int:
        """The blocks that each source may fill with running requests.

        Sources without any do not count. A lost source's requests do not grow, so it keeps no more than they have.
        """
        sources = [each for each in self._sessions.values() if each.running]
        capacity = self._store.capacity(for_running=True)
        equal_share = capacity // max(1, len(sources))
        lost = [min(each.waiting_blocks, equal_share) for each in sources if each.waiting_blocks is not None]
        return max(1, (capacity - sum(lost)) // max(1, len(sources) - len(lost)))

    def _transport(self, sender: _Peer, name: str) -> Transport:
        for transport in self._ports[sender[0]].transports:
            if transport.name == name:
                return transport
        raise TransportError(f"the source uses transport {name[:20]}, which this port does not accept")

    def _check(self, hello: HelloMessage) -> None:
        """Raises TransportError with the reason if this source is stale or its KV is incompatible."""
        if hello.layout.version != SHADOW_VERSION:
            raise TransportError(f"the source uses protocol version {hello.layout.version}, not {SHADOW_VERSION}")
        for other in [session.hello for session in self._sessions.values()]:
            if _source(other) == _source(hello) and other.epoch > hello.epoch:
                raise TransportError(f"the newer epoch {other.epoch} of this group is connected")
        if different := self._layout.differences(hello.layout):
            raise TransportError("; ".join(different))

    def _close(self, sender: _Peer) -> None:
        session = self._sessions.pop(sender)
        self._store.end_all(session.name)
        session.window.close()

    def _in_session(self, sender: _Peer, message: Numbered, payload: memoryview | None) -> None:
        """Handle a message of a session. Raises TransportError with the reason if the session must restart."""
        session = self._sessions.get(sender)
        if session is None or session.hello.session != message.session:
            self._reject("message for an unknown session")
            # The source has reconnected, and messages in flight are lost. It ignores this reply for an older session.
            self._send(sender, ResyncMessage(session=message.session, reason="there is no such session"))
            return
        if message.sequence != session.next_sequence:
            raise TransportError(f"received frame {message.sequence}, expected {session.next_sequence}")
        session.next_sequence += 1
        session.last_message_at, session.waiting_blocks = clock.monotonic(), None
        session.acknowledge = True
        if isinstance(message, ParcelMessage):
            self._take(session, message, payload)
        elif isinstance(message, EndedMessage):
            for request in message.requests:
                self._store.end(session.name + request, message.discard)
                session.running.discard(request)
            for leaf in message.leaves:
                self._store.discard_up_from(leaf)
        elif isinstance(message, ForgetMessage):
            self._store.clear()
            session.clears = None

    def _take(self, session: _Session, parcel: ParcelMessage, payload: memoryview | None) -> None:
        blocks = len(parcel.keys)
        size = blocks * self._layout.block_bytes
        inside = parcel.offset >= 0 and parcel.offset + size <= session.hello.window_bytes
        digests = 0 if session.transport.authentic else blocks
        if not blocks or len(parcel.checksums) != blocks or len(parcel.digests) != digests or not inside:
            raise TransportError(f"parcel {parcel.sequence} is inconsistent")
        self._check_runs(parcel)
        try:
            data = session.window.read(parcel.offset, size, payload).reshape(blocks, -1)
        except TransportError as reason:
            raise TransportError(f"parcel {parcel.sequence}: {reason}") from None
        if session.clears is None:
            session.clears = self._store.clears
        session.running.update([run.request for run in parcel.runs if run.request is not None])
        session.gone += self._store.put(parcel, data, session.name)
        self._unacknowledged_bytes += size

    def _check_runs(self, parcel: ParcelMessage) -> None:
        keys, tokens, width = parcel.keys, parcel.tokens, self._layout.block_tokens * array("q").itemsize
        counts = [run.blocks for run in parcel.runs]
        if sum(counts) != len(keys) or min(counts) < 1:
            raise TransportError(f"parcel {parcel.sequence} is inconsistent")
        if len(tokens) != len(keys) * width or not belong(keys, parcel.parents(), tokens):
            raise TransportError(f"the tokens of parcel {parcel.sequence} do not match its keys")

    def _resync(self, sender: _Peer, reason: str) -> None:
        if (session := self._sessions.get(sender)) is None:
            self._reject(reason)
            return
        self._reject(f"session of worker group {session.hello.group} (epoch {session.hello.epoch}) ended: {reason}")
        self._request_resync(sender, reason)

    def _request_resync(self, sender: _Peer, reason: str) -> None:
        session = self._sessions[sender]
        self._close(sender)
        self._send(sender, ResyncMessage(session=session.hello.session, reason=reason))

    def _acknowledge(self) -> None:
        self._unacknowledged_bytes = 0
        dropped = self._store.take_dropped()
        for sender, session in list(self._sessions.items()):
            if session.clears not in (None, self._store.clears):
                # The source assumes that the store still holds its blocks, and would never resend them.
                self._request_resync(sender, "the store was emptied")
                continue
            # Report dropped blocks to all sources, because any of them may rely on a block that another one sent.
            session.gone += dropped
            if session.acknowledge or session.gone:
                session.acknowledge = False
                ack = AckMessage(
                    session=session.hello.session,
                    number=session.acknowledgements,
                    sequence=session.next_sequence - 1,
                    gone=session.gone,
                    capacity=self._share(),
                )
                session.acknowledgements += 1
                session.gone = []
                self._send(sender, ack)
        self._counters.store_tokens = len(self._store) * self._layout.block_tokens
        self._counters.evicted_tokens = self._store.evicted * self._layout.block_tokens

    def _run_timers(self) -> None:
        now = clock.monotonic()
        if now - self._timers_run_at < POLL_INTERVAL_MS / 1000:
            return
        self._timers_run_at = now
        for sender, session in list(self._sessions.items()):
            silent_s = now - session.last_message_at
            if silent_s > SESSION_TIMEOUT_S:
                # The source has crashed or changed its target. If it was only slow, its next message triggers a resync.
                self._close(sender)
            elif silent_s > LOST_AFTER_S and session.running:
                session.waiting_blocks = self._store.end_resumed(session.name)

    def _send(self, receiver: _Peer, message: FromStore) -> None:
        number, name = receiver
        try:
            send_frames(self._ports[number].socket, [name, msgspec.msgpack.encode(message)])
        except zmq.ZMQError:
            pass  # the source is not reading or is gone; it resyncs when it misses the reply

    def _reject(self, why: str) -> None:
        self._counters.rejected_frames += 1
        logger.warning("shadow store: %s", why)


def _source(hello: HelloMessage) -> tuple[str, str]:
    return hello.launch, hello.group
