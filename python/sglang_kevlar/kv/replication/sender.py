"""The thread that carries a rank's KV to its shadow: from the copies that the scheduler made, into the window.

The scheduler never waits for it. It asks whether there is room for another copy, and when there is not, the shadow
lags until there is.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Protocol

import msgspec
import numpy as np
import zmq

from sglang_kevlar.config.plan import window_name
from sglang_kevlar.kv.replication.blocks import Rows, pack
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink
from sglang_kevlar.kv.replication.links import Links
from sglang_kevlar.kv.replication.protocol import (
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
    StoreAddress,
)
from sglang_kevlar.kv.replication.sockets import UNREAD
from sglang_kevlar.kv.transport import Outgoing, Transport, TransportError, checksum, digest

logger = logging.getLogger(__name__)

WINDOW_BYTES = 32 << 20
#: the window holds at least this many blocks
WINDOW_BLOCKS = 8
#: seconds after which a target that acknowledges nothing is begun with anew
SILENCE = 10.0
#: seconds after which a target is told that there is nothing to tell, so that it answers
STILL = 5.0
#: milliseconds between two looks at the clock while nothing happens
TICK = 500
#: seconds without parcels when two sessions went wrong shortly one after the other: the next may, too, and each costs
#: copies of everything
PAUSE = 1.0
#: seconds before a target that refused or cannot be reached, or for which there was no window, is tried again
RETRY = 30.0
_ANSWERS = msgspec.msgpack.Decoder(FromStore)


@dataclass(frozen=True)
class _Piece:
    """Blocks of one sequence that follow each other: what one parcel carries."""

    sequence: SentSequence
    start: int
    end: int
    rows: Rows
    #: token of the rows at which they begin
    first: int
    #: whether the request was running
    runs: bool
    #: when it was copied, monotonic seconds
    at: float


class FaultInjector(Protocol):
    """Damages what is sent, where a test wants that (`chaos.fault_injection`)."""

    def flip(self, data: np.ndarray) -> None: ...

    def frames(self, parts: Sequence[bytes | memoryview]) -> list[list[bytes]]: ...


class ShadowSender:
    """Methods without an underscore are called by the scheduler's thread."""

    def __init__(
        self,
        launch: str,
        at: tuple[int, int, int],
        layout: Layout,
        bandwidth: float,
        lines: Links,
        counters: ShadowCounters,
        harm: FaultInjector | None = None,
    ) -> None:
        """``at``: group, epoch and rank. ``bandwidth``: bytes a second, 0 for no limit."""
        self._launch, self._at = launch, at
        #: number of the last window. Another process may have sent for this rank before.
        self._last_window = os.getpid() << 32
        self._layout = layout
        self._bandwidth = bandwidth
        self._counters = counters
        counters.token_bytes = layout.token_bytes
        self.window_bytes = max(WINDOW_BYTES, WINDOW_BLOCKS * layout.block_bytes)
        #: blocks: the least room worth a copy before its time, or one of what has ended
        self.least_room = self.window_bytes // layout.block_bytes // 4
        #: most blocks of a parcel
        self._parcel_blocks = 1
        #: every parcel that the window has room for, and as many other messages as there may ever be
        self._unread = self.window_bytes // layout.block_bytes + UNREAD
        #: what the target has. None while there is no session; another object when nothing is known any more, and
        #: everything has to be sent (again)
        self.link: ShadowLink | None = None
        #: parcels, and other messages that lack their session and number
        self._queue: deque[tuple[ShadowLink, _Piece | Callable[..., EndedMessage | ForgetMessage]]] = deque()
        #: bytes of copies that are not in the window yet
        self._staged = 0
        self._staged_lock = threading.Lock()
        self._wanted: StoreAddress | None = None
        self._wake = os.eventfd(0, os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._wake).atexit = False
        self._lines = lines
        self._harm = harm
        self._socket: zmq.Socket[bytes] | None = None
        self._session = ""
        self._window: Outgoing | None = None
        self._target: StoreAddress | None = None
        #: how KV goes there
        self._transport: Transport
        #: when it last answered, or began to owe an answer
        self._progress_at = 0.0
        self._wrong_at = -2 * PAUSE
        self._sent_sequence = 0
        #: all before this number is acknowledged
        self._answered = 0
        #: when the last one was sent
        self._said_at = 0.0
        #: acknowledgements of this session that have come
        self._acknowledgements = 0
        #: when the next parcel may go
        self._not_before = 0.0
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="kevlar-shadow-sender", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopping = True
        self._notify()
        self._thread.join()

    # -- the scheduler's side

    def retarget(self, target: StoreAddress | None) -> None:
        if target != self._wanted:
            self._wanted = target
            self._notify()

    def room(self) -> int:
        """Blocks that may be copied now."""
        if self.link is None:
            return 0
        return max(0, (self.window_bytes - self._staged) // self._layout.block_bytes)

    def queue(self, sequence: SentSequence, last: int, rows: Rows, first: int = 0) -> None:
        """Send the next blocks of ``sequence``, up to ``last``, whose KV begins at token ``first`` of ``rows``.

        They are dropped if the link that the sequence follows is over by then.
        """
        link, width, now = sequence.link, self._layout.block_tokens, time.monotonic()
        assert link is not None
        link.known.update(sequence.chain.keys[sequence.sent : last])
        if sequence.runs:
            link.running.add(sequence.request)
        with self._staged_lock:
            self._staged += (last - sequence.sent) * self._layout.block_bytes
        for start in range(sequence.sent, last, self._parcel_blocks):
            end = min(last, start + self._parcel_blocks)
            at = first + (start - sequence.sent) * width
            self._queue.append((link, _Piece(sequence, start, end, rows, at, sequence.runs, now)))
        sequence.sent = last
        self._notify()

    def ended(self, request: bytes) -> None:
        """The request runs no more. The target is told if it believes that it does."""
        if (link := self.link) is not None and request in link.running:
            link.running.remove(request)
            self._queue.append((link, partial(EndedMessage, request=request)))
            self._notify()

    def flushed(self) -> None:
        """The cache was flushed here: the target drops what it has of us."""
        if (link := self.link) is not None:
            link.known.clear()
            self._queue.append((link, ForgetMessage))
            self._notify()

    @property
    def waiting_tokens(self) -> int:
        """Tokens copied or sent, and not acknowledged."""
        in_flight = 0 if (link := self.link) is None else link.in_flight_tokens
        return self._staged // self._layout.token_bytes + in_flight

    def _notify(self) -> None:
        os.eventfd_write(self._wake, 1)

    # -- the thread

    def _run(self) -> None:
        while not self._stopping:
            if not (self._guarded(self._wait) and self._guarded(self._step)):
                time.sleep(1)
            self._counters.lag_ms = self._lag_ms()
        self._disconnect()

    def _guarded(self, act: Callable[[], None]) -> bool:
        """False: something that nobody thought of went wrong, and everything begins anew."""
        try:
            act()
        except Exception:
            logger.exception("shadow sender: starting over")
            self._disconnect()
            return False
        return True

    def _wait(self) -> None:
        """Until there may be something to do."""
        poller = zmq.Poller()
        poller.register(self._wake, zmq.POLLIN)
        if self._socket is not None:
            poller.register(self._socket, zmq.POLLIN)
        pause = self._not_before - time.monotonic()
        poller.poll(min(TICK, int(pause * 1000) + 1) if pause > 0 else TICK)
        try:
            os.eventfd_read(self._wake)
        except BlockingIOError:
            pass

    def _step(self) -> None:
        """Whatever can be done without waiting."""
        now = time.monotonic()
        wanted = self._wanted
        if wanted != self._target:
            self._disconnect()
            if wanted is not None:
                self._connect(wanted)
        elif self._target is not None and self._socket is None and now - self._progress_at > RETRY:
            self._connect(self._target)
        try:
            self._receive()
            self._work()
            if self.link is not None and now - self._said_at > STILL:
                self._say(StillMessage(session=self._session, sequence=self._next_sequence()))
            waiting = self._socket is not None and (self.link is None or self._answered < self._sent_sequence)
            if waiting and now - self._progress_at > SILENCE:
                raise TransportError(f"no answer for {SILENCE:g} s")
        except zmq.Again:
            self._start_over("it does not read")
        except TransportError as error:
            self._start_over(str(error))

    def _connect(self, target: StoreAddress) -> None:
        group, epoch, _ = self._at
        self._last_window += 1
        name = window_name(self._launch, *self._at, self._last_window)
        self._target = target
        self._transport = transport = self._lines.transport_to(target.endpoint)
        self._progress_at = time.monotonic()
        try:
            self._window = transport.offer(name, self.window_bytes)
            self._socket = self._lines.dial(target.endpoint, self._unread)
        except TransportError as error:
            logger.error("no window for a shadow, or no way to it: %s", error)
            self._close_socket()
            return
        self._session = name
        most = min(self.window_bytes // 4, transport.push_bytes)
        self._parcel_blocks = max(1, most // self._layout.block_bytes)
        self._say(
            HelloMessage(
                session=name,
                launch=self._launch,
                group=str(group),
                epoch=epoch,
                layout=self._layout,
                transport=transport.name,
                window=self._window.descriptor,
                window_bytes=self.window_bytes,
            )
        )

    def _disconnect(self) -> None:
        """Forget the target. What was to be sent to it is dropped; the scheduler copies it again for the next."""
        self._target = None
        self._close_socket()

    def _close_socket(self) -> None:
        self.link = None
        self._counters.to, self._counters.linked, self._counters.lag_tokens = None, False, 0
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._window is not None:
            self._window.close()
            self._window = None

    def _start_over(self, reason: str) -> None:
        target = self._target
        assert target is not None
        logger.warning("shadow at worker group %s (epoch %d): starting over: %s", target.name, target.epoch, reason)
        self._counters.resyncs += 1
        now = time.monotonic()
        if now - self._wrong_at < 2 * PAUSE:
            self._not_before = max(self._not_before, now + PAUSE)
        self._wrong_at = now
        self._close_socket()
        self._connect(target)

    def _say(
        self,
        message: HelloMessage | ParcelMessage | EndedMessage | ForgetMessage | StillMessage,
        along: np.ndarray | None = None,
    ) -> None:
        """Raises zmq.Again when too much waits to be sent already: the target does not read."""
        assert self._socket is not None
        parts: list[bytes | memoryview] = [msgspec.msgpack.encode(message)]
        if along is not None:
            parts.append(along.data)
        for each in [parts] if self._harm is None else self._harm.frames(parts):
            self._socket.send_multipart(each, zmq.NOBLOCK, copy=False)

    def _receive(self) -> None:
        """Raises TransportError with the reason to start over."""
        while self._socket is not None:
            try:
                message = _ANSWERS.decode(self._socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                return
            except msgspec.DecodeError as error:
                raise TransportError(f"an answer of it cannot be read: {error}") from None
            self._progress_at = time.monotonic()
            target = self._target
            assert target is not None
            if isinstance(message, AcceptMessage) and message.session == self._session:
                assert self._window is not None
                try:
                    self._window.accepted(message.window)
                except TransportError as error:
                    logger.error("worker group %s cannot be sent our KV: %s", target.name, error)
                    self._counters.resyncs += 1
                    self._close_socket()
                    continue
                self._sent_sequence = self._acknowledgements = self._answered = 0
                self._said_at = time.monotonic()
                self.link = ShadowLink(self.window_bytes, message.held)
                self._counters.to, self._counters.linked = (target.name, target.epoch), True
                how = self._transport.name
                logger.info("KV is shadowed to worker group %s (epoch %d) by %s", target.name, target.epoch, how)
            elif isinstance(message, RefuseMessage) and message.session == self._session:
                logger.error("worker group %s refused to keep our KV: %s", target.name, message.reason)
                self._close_socket()
            elif isinstance(message, ResyncMessage) and message.session == self._session:
                raise TransportError(message.reason)
            elif isinstance(message, AckMessage) and message.session == self._session and self.link is not None:
                if message.number != self._acknowledgements:
                    # ZMQ drops answers to a peer that reads too slowly, and with one what it says is gone.
                    raise TransportError("an acknowledgement is missing")
                self._acknowledgements += 1
                self._answered = message.sequence + 1
                self._counters.shadowed_tokens += self.link.acknowledge(message.sequence, message.gone)

    def _work(self) -> None:
        while self._queue:
            link, item = self._queue[0]
            if isinstance(item, _Piece):
                if link is self.link and not self._send_piece(item):
                    return
                with self._staged_lock:
                    self._staged -= (item.end - item.start) * self._layout.block_bytes
            elif link is self.link:
                self._say(item(session=self._session, sequence=self._next_sequence()))
            self._queue.popleft()

    def _send_piece(self, piece: _Piece) -> bool:
        """False while the window has no room (an acknowledgement wakes us), or the bandwidth is used up."""
        assert self.link is not None and self._window is not None and self._target is not None
        if time.monotonic() < self._not_before:
            return False
        of, width = piece.sequence, self._layout.block_tokens
        keys = of.chain.keys[piece.start : piece.end]
        tokens = of.tokens[piece.start * width : piece.end * width]
        size = len(keys) * self._layout.block_bytes
        if (room := self.link.send(size, len(tokens), self._sent_sequence, piece.at)) is None:
            return False
        if (rows := piece.rows.read(piece.first, len(tokens))) is None:
            # This message is to give the room back, and the piece counts as missing again.
            self._say(StillMessage(session=self._session, sequence=self._next_sequence()))
            self.link.known.difference_update(keys)
            return True
        out = self._window.bytes[room : room + size].reshape(len(keys), -1)
        pack(rows, width, out)
        checksums = [checksum(block.data) for block in out]
        digests = [] if self._transport.authentic else [digest(block.data) for block in out]
        if self._harm is not None:
            self._harm.flip(out)
        along = self._window.push(room, size)
        self._say(
            ParcelMessage(
                session=self._session,
                sequence=self._next_sequence(),
                offset=room,
                parent=of.chain.parent_of(piece.start),
                keys=keys,
                checksums=checksums,
                tokens=tokens.tobytes(),
                origin=of.origin,
                request=of.request if piece.runs else None,
                digests=digests,
            ),
            along,
        )
        self._counters.sent_tokens += len(tokens)
        self._counters.sent_bytes += size
        if self._bandwidth:
            self._not_before = time.monotonic() + size / self._bandwidth
        return True

    def _lag_ms(self) -> float:
        """Age of the oldest copy that the target has not acknowledged."""
        pending = [] if self.link is None else [sent.at for sent in islice(self.link.in_flight, 1)]
        pending += [item.at for link, item in list(self._queue)[:1] if link is self.link and isinstance(item, _Piece)]
        return round((time.monotonic() - min(pending)) * 1e3, 1) if pending else 0.0

    def _next_sequence(self) -> int:
        self._said_at = time.monotonic()
        if self._answered == self._sent_sequence:
            self._progress_at = self._said_at  # nothing was to be answered until now
        self._sent_sequence += 1
        return self._sent_sequence - 1
