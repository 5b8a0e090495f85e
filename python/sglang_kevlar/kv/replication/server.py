"""The thread that fills a rank's shadow store.

Whatever arrives is checked against what it claims to be; what does not fit is dropped and counted, and its source told
to begin again. Nothing of it is ever found by a lookup.
"""

from __future__ import annotations

import logging
import threading
import time
from array import array
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

import msgspec
import zmq

from sglang_kevlar.kv.replication.counters import CountersFile
from sglang_kevlar.kv.replication.keys import belong
from sglang_kevlar.kv.replication.protocol import (
    SHADOW_VERSION,
    AcceptMessage,
    AckMessage,
    EndedMessage,
    ForgetMessage,
    FromStore,
    HelloMessage,
    Layout,
    ParcelMessage,
    RefuseMessage,
    ResyncMessage,
    ShadowCounters,
    StillMessage,
    ToStore,
)
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import Incoming, Transport, TransportError

logger = logging.getLogger(__name__)

#: keys that a new source is told of, 16 bytes each; what it is not told of, it sends again
HELD_KEYS = 1 << 17
#: frames taken in before anything else is looked at
BURST = 256
#: sources at once; the oldest is dropped for one more
MAX_SESSIONS = 64
#: milliseconds between two looks at whether to stop, and at the time
STOP_POLL = 200
#: seconds after which the session of a source that says nothing is over
SILENCE = 60.0


@dataclass
class _Session:
    hello: HelloMessage
    window: Incoming
    transport: Transport
    #: what the store had forgotten before: of this, the source knows
    clears: int
    heard_at: float
    next_sequence: int = 0
    acknowledge: bool = False
    acknowledgements: int = 0
    gone: list[bytes] = field(default_factory=list)

    @property
    def name(self) -> bytes:
        """Ids of its requests begin with this, because two sources may use the same."""
        return f"{self.hello.session} ".encode()


@dataclass(frozen=True)
class Port:
    """Where a store is reached, and how KV may come in there."""

    socket: zmq.Socket[bytes]
    transports: Collection[Transport]


#: number of the port, and routing id there
_Peer = tuple[int, bytes]


class ShadowServer:
    """``start`` runs it in a thread of its own until ``stop``."""

    def __init__(
        self,
        ports: Sequence[Port],
        layout: Layout,
        store: ShadowStore,
        counters: ShadowCounters,
        report: CountersFile,
    ) -> None:
        """``report``: where the counters are written to."""
        self._ports = ports
        self._layout = layout
        self._store = store
        self._counters = counters
        self._report = report
        self._decoder = msgspec.msgpack.Decoder(ToStore)
        self._sessions: dict[_Peer, _Session] = {}
        self._looked_at = 0.0
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="kevlar-shadow-store", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping = True
        self._thread.join()

    def _run(self) -> None:
        poller = zmq.Poller()
        for port in self._ports:
            poller.register(port.socket, zmq.POLLIN)
        while not self._stopping:
            poller.poll(STOP_POLL)
            self._step()
        for session in self._sessions.values():
            session.window.close()
        for port in self._ports:
            port.socket.close()

    def _step(self) -> None:
        """Whatever can be done without waiting."""
        for number, port in enumerate(self._ports):
            for _ in range(BURST):
                try:
                    # KV is copied once only, to where it is kept.
                    name, *frames = port.socket.recv_multipart(zmq.NOBLOCK, copy=False)
                except zmq.Again:
                    break
                try:
                    self._on_frames((number, name.bytes), frames)
                except Exception:
                    # The store must not end with one message that nobody thought of.
                    logger.exception("shadow store: a message could not be handled")
                    self._counters.rejected_frames += 1
                # What came along with it is not to be kept until the next one comes.
                del frames
        self._acknowledge()
        self._look_at_the_time()

    def _on_frames(self, sender: _Peer, frames: list[zmq.Frame]) -> None:
        try:
            message = self._message(frames)
        except ValueError as error:
            self._resync(sender, f"not one of ours: {error}")
            return
        if isinstance(message, HelloMessage):
            self._open(sender, message)
        else:
            try:
                self._in_session(sender, message, frames[1].buffer if len(frames) > 1 else None)
            except TransportError as reason:
                self._resync(sender, str(reason))

    def _message(self, frames: list[zmq.Frame]) -> ToStore:
        """Raises ValueError for what does not come from one of our ranks."""
        if len(frames) not in (1, 2):
            raise ValueError(f"{len(frames)} frames")
        message = self._decoder.decode(frames[0].buffer)
        if len(frames) > 1 and not isinstance(message, ParcelMessage):
            raise ValueError("bytes along with it")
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
        # One rank of a group has one shadow here: what an earlier incarnation left open is over.
        for other, session in list(self._sessions.items()):
            if _source(session.hello) == _source(hello) or other == sender:
                self._close(other)
        if len(self._sessions) >= MAX_SESSIONS:
            self._close(next(iter(self._sessions)))
        self._sessions[sender] = _Session(hello, opened, transport, self._store.clears, time.monotonic())
        # After the session has noted how often the store was emptied: if it is now, the session begins again.
        held = self._store.newest(HELD_KEYS)
        self._send(sender, AcceptMessage(session=hello.session, held=held, window=opened.descriptor))

    def _transport(self, sender: _Peer, name: str) -> Transport:
        for transport in self._ports[sender[0]].transports:
            if transport.name == name:
                return transport
        raise TransportError(f"the source sends by {name[:20]}, which is not taken here")

    def _check(self, hello: HelloMessage) -> None:
        """Raises TransportError with the reason why KV of this source means nothing here."""
        ours, theirs = msgspec.structs.asdict(self._layout), msgspec.structs.asdict(hello.layout)
        different = [f"{name} is {theirs[name]}, here {ours[name]}" for name in ours if ours[name] != theirs[name]]
        if hello.layout.version != SHADOW_VERSION:
            raise TransportError(f"it speaks version {hello.layout.version}, not {SHADOW_VERSION}")
        for other in [session.hello for session in self._sessions.values()]:
            if _source(other) == _source(hello) and other.epoch > hello.epoch:
                raise TransportError(f"epoch {other.epoch} of this group is here")
        if different:
            raise TransportError("; ".join(different))

    def _close(self, sender: _Peer) -> None:
        session = self._sessions.pop(sender)
        self._store.end_all(session.name)
        session.window.close()

    def _in_session(
        self,
        sender: _Peer,
        message: ParcelMessage | EndedMessage | ForgetMessage | StillMessage,
        along: memoryview | None,
    ) -> None:
        """Raises TransportError with the reason why the session has to begin again."""
        session = self._sessions.get(sender)
        if session is None or session.hello.session != message.session:
            self._reject("of no session")
            # Its connection broke and is another now: what was on its way is lost. Of an older session it is no news.
            self._send(sender, ResyncMessage(session=message.session, reason="there is no such session"))
            return
        if message.sequence != session.next_sequence:
            raise TransportError(f"frame {message.sequence} came where {session.next_sequence} was due")
        session.next_sequence += 1
        session.heard_at = time.monotonic()
        session.acknowledge = True
        if isinstance(message, ParcelMessage):
            self._take(session, message, along)
        elif isinstance(message, EndedMessage):
            self._store.end(session.name + message.request)
        elif isinstance(message, ForgetMessage):
            self._store.clear()
            session.clears += 1

    def _take(self, session: _Session, parcel: ParcelMessage, along: memoryview | None) -> None:
        blocks = len(parcel.keys)
        size = blocks * self._layout.block_bytes
        inside = parcel.offset >= 0 and parcel.offset + size <= session.hello.window_bytes
        digests = 0 if session.transport.authentic else blocks
        if not blocks or len(parcel.checksums) != blocks or len(parcel.digests) != digests or not inside:
            raise TransportError(f"parcel {parcel.sequence} contradicts itself")
        token_bytes = size // self._layout.token_bytes * array("q").itemsize
        if len(parcel.tokens) != token_bytes or not belong(parcel.keys, parcel.parent, parcel.tokens):
            raise TransportError(f"parcel {parcel.sequence} has other tokens than its keys")
        try:
            data = session.window.read(parcel.offset, size, along).reshape(blocks, -1)
        except TransportError as reason:
            raise TransportError(f"parcel {parcel.sequence}: {reason}") from None
        session.gone += self._store.put(parcel, data, None if parcel.request is None else session.name + parcel.request)

    def _resync(self, sender: _Peer, reason: str) -> None:
        if (session := self._sessions.get(sender)) is None:
            self._reject(reason)
            return
        self._reject(f"session of worker group {session.hello.group} (epoch {session.hello.epoch}) ended: {reason}")
        self._begin_again(sender, reason)

    def _begin_again(self, sender: _Peer, reason: str) -> None:
        session = self._sessions[sender]
        self._close(sender)
        self._send(sender, ResyncMessage(session=session.hello.session, reason=reason))

    def _acknowledge(self) -> None:
        dropped = self._store.take_dropped()
        for sender, session in list(self._sessions.items()):
            if session.clears != self._store.clears:
                # It believes that we hold what we do not, and would never send it again.
                self._begin_again(sender, "the store was emptied")
                continue
            # Whoever sent it, others may count on it too.
            session.gone += dropped
            if session.acknowledge or session.gone:
                session.acknowledge = False
                ack = AckMessage(
                    session=session.hello.session,
                    number=session.acknowledgements,
                    sequence=session.next_sequence - 1,
                    gone=session.gone,
                )
                session.acknowledgements += 1
                session.gone = []
                self._send(sender, ack)
        self._counters.store_tokens = len(self._store) * self._layout.block_tokens
        self._counters.evicted_tokens = self._store.evicted * self._layout.block_tokens

    def _look_at_the_time(self) -> None:
        now = time.monotonic()
        if now - self._looked_at < STOP_POLL / 1000:
            return
        self._looked_at = now
        self._report.write()
        for sender, session in list(self._sessions.items()):
            if now - session.heard_at > SILENCE:
                # It died, or sends to another. One that was only slow is told so, and begins again.
                self._close(sender)

    def _send(self, receiver: _Peer, message: FromStore) -> None:
        number, name = receiver
        try:
            self._ports[number].socket.send_multipart([name, msgspec.msgpack.encode(message)], zmq.NOBLOCK)
        except zmq.ZMQError:
            pass  # a source that does not read, or is gone: it begins again when it misses the answer

    def _reject(self, why: str) -> None:
        self._counters.rejected_frames += 1
        logger.warning("shadow store: %s", why)


def _source(hello: HelloMessage) -> tuple[str, str]:
    return hello.launch, hello.group
