"""The thread that sends a rank's KV to its replication target: from the scheduler's staged copies into the window.

The scheduler never blocks on this thread. It asks whether another copy fits; if not, replication lags until one does.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np
import zmq

from sglang_kevlar.config.plan import window_name
from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.blocks import Rows, pack
from sglang_kevlar.kv.replication.link_state import ShadowLink, Span, contents_of, in_parcels
from sglang_kevlar.kv.replication.links import Links
from sglang_kevlar.kv.replication.protocol import (
    AcceptMessage,
    AckMessage,
    EndedMessage,
    ForgetMessage,
    FromStore,
    HelloMessage,
    KeepAliveMessage,
    Layout,
    ParcelMessage,
    RefuseMessage,
    ResyncMessage,
    ShadowCounters,
    StoreAddress,
    ToStore,
)
from sglang_kevlar.kv.replication.sockets import SEND_QUEUE_MESSAGES, dial_extra_ports, send_frames
from sglang_kevlar.kv.transport import Outgoing, Transport, TransportError, checksums, digest

logger = logging.getLogger(__name__)

WINDOW_BYTES = 32 << 20
#: the window holds at least this many blocks
WINDOW_BLOCKS = 8
#: KV that is copied out of the pool and waits for the window: so many tokens, within the window's size and this limit.
#: The thread refills the window many times in a step, so only this limits what one step can export.
STAGED_TOKENS, MAX_STAGED_BYTES = 8192, 256 << 20
#: the session restarts if the target acknowledges nothing for this long
ACK_TIMEOUT_S = 10.0
#: an idle source sends a heartbeat at this interval, which the target acknowledges
HEARTBEAT_INTERVAL_S = 5.0
#: how often the sender checks its timers and updates its lag, while it waits for a target or for a reply
POLL_INTERVAL_S = 0.5
#: No parcels are sent for this long after two sessions failed in quick succession. The next session may fail too, and
#: each one copies all KV again.
RESYNC_BACKOFF_S = 1.0
#: delay before retrying a target that refused or was unreachable, or for which no window could be allocated
RECONNECT_DELAY_S = 30.0
MAX_ENDS_PER_MESSAGE = 256
#: So many keys are freed at once, with this pause after each batch. Millions would keep the GIL from the scheduler.
FREED_KEYS, FREE_PAUSE_S = 4096, 0.005
_REPLY_DECODER = msgspec.msgpack.Decoder(FromStore)


class _Piece(NamedTuple):
    """The content of one parcel."""

    spans: list[Span]
    blocks: int
    rows: Rows
    #: index in ``rows`` of the first token
    first: int
    #: whether the requests were running
    runs: bool
    #: when it was copied, monotonic seconds
    at: float


class _Ended(NamedTuple):
    """See `EndedMessage`. Consecutive ones share a message."""

    request: bytes
    discard: bool


class _Discard(NamedTuple):
    """See `EndedMessage.leaves`."""

    leaf: bytes


class FaultInjector(Protocol):
    """Corrupts outgoing data for chaos tests (`chaos.fault_injection`)."""

    def flip(self, data: np.ndarray) -> None: ...

    def frames(self, parts: Sequence[bytes | memoryview]) -> list[list[bytes]]: ...


def _forget_keys(link: ShadowLink) -> None:
    def free() -> None:
        while keys:  # to the last key, or freeing the set would search its whole table
            for _ in range(min(len(keys), FREED_KEYS)):
                keys.pop()
            time.sleep(FREE_PAUSE_S)

    keys, link.known = link.known, set()
    if len(keys) > FREED_KEYS:
        threading.Thread(target=free, name="kevlar-shadow-free", daemon=True).start()


class ShadowSender:
    """Sends KV to one target at a time. The scheduler thread calls the public methods."""

    def __init__(
        self,
        launch: str,
        at: tuple[int, int, int],
        layout: Layout,
        bandwidth: float,
        links: Links,
        counters: ShadowCounters,
        fault_injector: FaultInjector | None = None,
        last_window: int = 0,
    ) -> None:
        """``at`` is the source's group, epoch and rank. ``bandwidth`` is in bytes per second; 0 means no limit.

        ``links`` provides sockets and transports. ``fault_injector`` injects faults in chaos tests. Sessions are
        named after their windows, whose numbers follow ``last_window``.
        """
        self._launch, self._at = launch, at
        #: number of the last window
        self._last_window = last_window
        self._layout = layout
        self._bandwidth = bandwidth
        self._counters = counters
        counters.token_bytes = layout.token_bytes
        self.window_bytes = max(WINDOW_BYTES, WINDOW_BLOCKS * layout.block_bytes)
        self.staged_bytes = max(self.window_bytes, min(STAGED_TOKENS * layout.token_bytes, MAX_STAGED_BYTES))
        #: free blocks needed to justify an early copy, or a copy of a finished request
        self.min_free_blocks = self.staged_bytes // layout.block_bytes // 4
        #: maximum blocks per parcel
        self._parcel_blocks = 1
        #: ZMQ's send limit: every parcel that fits into the window, plus an allowance for all other messages
        self._high_water_mark = self.window_bytes // layout.block_bytes + SEND_QUEUE_MESSAGES
        #: What the target holds. None without a session. A new session has a new object, which tells callers to send
        #: everything (again).
        self.link: ShadowLink | None = None
        #: messages, which get their session and number when they are sent
        self._queue: deque[tuple[ShadowLink, _Piece | _Ended | _Discard | type[ForgetMessage]]] = deque()
        #: bytes of copies that are not in the window yet
        self._staged = 0
        self._staged_lock = threading.Lock()
        self._wanted: StoreAddress | None = None
        self._wake = os.eventfd(0, os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._wake).atexit = False
        self._links = links
        self._fault_injector = fault_injector
        self._socket: zmq.Socket[bytes] | None = None
        #: False if the last poll found none; a receive that fails is slow
        self._may_have_replies = True
        self._session = ""
        self._window: Outgoing | None = None
        self._target: StoreAddress | None = None
        #: the transport to the current target
        self._transport: Transport
        #: when the target last replied, or when a reply became due
        self._progress_at = 0.0
        self._resynced_at = -2 * RESYNC_BACKOFF_S
        self._sent_sequence = 0
        #: all messages before this sequence number are acknowledged
        self._acked_sequence = 0
        #: when the last message was sent
        self._last_sent_at = 0.0
        #: acknowledgements received in this session
        self._acknowledgements = 0
        #: earliest time for the next parcel
        self._not_before = 0.0
        self._stopping = False

    def start(self, second: ShadowSender | None = None, on_wake: Callable[[], None] = lambda: None) -> None:
        """The thread also runs ``second``, and calls ``on_wake`` before each step of that one.

        Another thread would take the GIL from the scheduler twice as often.
        """
        senders = [self] if second is None else [self, second]
        self._thread = threading.Thread(
            target=self._run, args=(senders, on_wake), name="kevlar-shadow-sender", daemon=True
        )
        self._thread.start()

    def stop(self) -> None:
        self._stopping = True
        self.wake()
        self._thread.join()

    # -- the scheduler's side

    def retarget(self, target: StoreAddress | None) -> None:
        if target != self._wanted:
            self._wanted = target
            self.wake()

    def free_blocks(self) -> int:
        """How many more blocks may be queued now."""
        if self.link is None:
            return 0
        return max(0, (self.staged_bytes - self._staged) // self._layout.block_bytes)

    def queue(self, spans: Sequence[Span], rows: Rows) -> None:
        """Send blocks whose KV is in ``rows``, in this order. The sequences have one link, and all run or none does.

        The blocks are dropped if that link's session has ended before they are sent.
        """
        link = spans[0][0].link
        assert link is not None
        count = self._queue_pieces(link, spans, rows, 0, spans[0][0].runs)
        if len(self._queue) <= count:  # else the thread gets to these after an earlier item
            self.wake()

    def queue_unprotected(self, link: ShadowLink, spans: Sequence[Span], rows: Rows, first_block: int) -> None:
        """Like `queue`, from block ``first_block`` of ``rows`` on, and without `wake`. The target may evict the blocks
        as those of finished requests."""
        self._queue_pieces(link, spans, rows, first_block, runs=False)

    def discard(self, leaf: bytes) -> None:
        """Tell the target to drop the unprotected checkpoint that ends with this block. Without `wake`."""
        if (link := self.link) is not None:
            self._queue.append((link, _Discard(leaf)))

    def _queue_pieces(self, link: ShadowLink, spans: Sequence[Span], rows: Rows, first_block: int, runs: bool) -> int:
        """Returns their number."""
        for sequence, first, last in spans:
            link.known.update(sequence.chain.keys[first:last])
            if runs:
                link.running.add(sequence.request)
        items, done, now = [], first_block, clock.monotonic()
        for part, blocks in in_parcels(spans, self._parcel_blocks):
            items.append((link, _Piece(part, blocks, rows, done * self._layout.block_tokens, runs, now)))
            done += blocks
        with self._staged_lock:
            self._staged += (done - first_block) * self._layout.block_bytes
        self._queue += items
        return len(items)

    def ended(self, request: bytes, discard: bool = False) -> None:
        """Tell the target that a request has finished, if the target considers it running. See `EndedMessage`."""
        if (link := self.link) is not None and request in link.running:
            link.running.remove(request)
            self._queue.append((link, _Ended(request, discard)))
            if len(self._queue) <= 1:  # else the thread gets to this after an earlier item
                self.wake()

    def flushed(self) -> None:
        """Tell the target to drop this rank's KV, because the local cache was flushed."""
        if (link := self.link) is not None:
            _forget_keys(link)
            self._queue.append((link, ForgetMessage))
            self.wake()

    @property
    def waiting_tokens(self) -> int:
        """Tokens copied or sent, and not acknowledged."""
        in_flight = 0 if (link := self.link) is None else link.in_flight_tokens
        return self._staged // self._layout.token_bytes + in_flight

    def wake(self) -> None:
        os.eventfd_write(self._wake, 1)

    # -- the thread

    def _run(self, senders: Sequence[ShadowSender], on_wake: Callable[[], None]) -> None:
        wait = partial(self._wait, senders)
        while not self._stopping:
            is_well = self._guarded(wait) and self._guarded(self._step)
            for second in senders[1:]:
                if not (second._guarded(on_wake) and second._guarded(second._step)):
                    is_well = False
            if not is_well:
                time.sleep(1)
            self._counters.lag_ms = self._lag_ms()
        for sender in senders:
            sender._disconnect()

    def _guarded(self, act: Callable[[], None]) -> bool:
        """Run ``act``. On an unexpected exception, disconnect and return False."""
        try:
            act()
        except Exception:
            logger.exception("Shadow sender failed unexpectedly; reconnecting")
            self._disconnect()
            return False
        return True

    @staticmethod
    def _wait(senders: Sequence[ShadowSender]) -> None:
        """Block until there may be work: a reply, queued KV, or a timer."""
        sources: Any = [
            (source, zmq.POLLIN) for each in senders for source in (each._wake, each._socket) if source is not None
        ]
        timeout_s = min([each._next_timer_s() for each in senders])
        ready = [source for source, _ in zmq.zmq_poll(sources, int(timeout_s * 1000) + 1)]
        for each in senders:
            if each._wake in ready:
                os.eventfd_read(each._wake)
            each._may_have_replies = each._socket in ready

    def _next_timer_s(self) -> float:
        """Each wakeup takes the GIL from the scheduler, so a link with nothing in flight sleeps until its heartbeat."""
        now = clock.monotonic()
        if self.link is not None and not self._queue and self._acked_sequence == self._sent_sequence:
            return max(0.0, self._last_sent_at + HEARTBEAT_INTERVAL_S - now)
        return min(POLL_INTERVAL_S, self._not_before - now) if now < self._not_before else POLL_INTERVAL_S

    def _step(self) -> None:
        """Do all work that is possible without blocking."""
        now = clock.monotonic()
        wanted = self._wanted
        if wanted != self._target:
            self._disconnect()
            if wanted is not None:
                self._connect(wanted)
        elif self._target is not None and self._socket is None and now - self._progress_at > RECONNECT_DELAY_S:
            self._connect(self._target)
        try:
            self._receive()
            self._drain_queue()
            if self.link is not None and now - self._last_sent_at > HEARTBEAT_INTERVAL_S:
                self._send(KeepAliveMessage(session=self._session, sequence=self._next_sequence()))
            waiting = self._socket is not None and (self.link is None or self._acked_sequence < self._sent_sequence)
            if waiting and now - self._progress_at > ACK_TIMEOUT_S:
                raise TransportError(f"no reply for {ACK_TIMEOUT_S:g} s")
        except zmq.Again:
            self._resync("the target is not reading its messages")
        except TransportError as error:
            self._resync(str(error))

    def _connect(self, target: StoreAddress) -> None:
        group, epoch, _ = self._at
        self._last_window += 1
        name = window_name(self._launch, *self._at, self._last_window)
        self._target = target
        self._transport = transport = self._links.transport_to(target.endpoint)
        self._progress_at = clock.monotonic()
        try:
            self._window = transport.offer(name, self.window_bytes)
            self._socket = self._links.dial(target.endpoint, self._high_water_mark)
        except TransportError as error:
            logger.error("Cannot allocate a window for KV replication, or reach its target: %s", error)
            self._close_socket()
            return
        self._session = name
        max_bytes = min(self.window_bytes // 4, transport.push_bytes)
        self._parcel_blocks = max(1, max_bytes // self._layout.block_bytes)
        self._send(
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
        """Forget the target and drop the KV queued for it. The scheduler copies that KV again for the next target."""
        self._target = None
        self._close_socket()

    def _close_socket(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            _forget_keys(link)
        self._counters.to, self._counters.linked, self._counters.lag_tokens = None, False, 0
        self._counters.link_bytes_per_s = 0
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._window is not None:
            self._window.close()
            self._window = None

    def _resync(self, reason: str) -> None:
        target = self._target
        assert target is not None
        logger.warning("Restarting KV replication to worker group %s (epoch %d): %s", target.name, target.epoch, reason)
        self._counters.resyncs += 1
        now = clock.monotonic()
        if now - self._resynced_at < 2 * RESYNC_BACKOFF_S:
            self._not_before = max(self._not_before, now + RESYNC_BACKOFF_S)
        self._resynced_at = now
        self._close_socket()
        self._connect(target)

    def _send(self, message: ToStore, payload: np.ndarray | None = None) -> None:
        """Raises zmq.Again if the send queue is full, which means that the target is not reading."""
        assert self._socket is not None
        frames: list[bytes | memoryview] = [msgspec.msgpack.encode(message)]
        if payload is not None:
            frames.append(payload.data)
        for each in [frames] if self._fault_injector is None else self._fault_injector.frames(frames):
            send_frames(self._socket, each)

    def _receive(self) -> None:
        """Handle pending replies. Raises TransportError with the reason if the session must restart."""
        while self._socket is not None and self._may_have_replies:
            try:
                message = _REPLY_DECODER.decode(self._socket.recv(zmq.NOBLOCK))
            except zmq.Again:
                return
            except msgspec.DecodeError as error:
                raise TransportError(f"cannot decode the target's reply: {error}") from None
            self._progress_at = clock.monotonic()
            target = self._target
            assert target is not None
            if isinstance(message, AcceptMessage) and message.session == self._session:
                assert self._window is not None
                try:
                    self._window.accepted(message.window)
                except TransportError as error:
                    logger.error("Cannot replicate KV to worker group %s: %s", target.name, error)
                    self._counters.resyncs += 1
                    self._close_socket()
                    continue
                dial_extra_ports(self._socket, target.endpoint, message.extra_ports)
                self._sent_sequence = self._acknowledgements = self._acked_sequence = 0
                self._last_sent_at = clock.monotonic()
                self.link = ShadowLink(self.window_bytes, message.held, message.capacity)
                self._counters.has_backlog = True  # until the scheduler, which may be asleep, has seen the new link
                self._counters.to, self._counters.linked = (target.name, target.epoch), True
                how = self._transport.name
                logger.info("KV is replicated to worker group %s (epoch %d) by %s", target.name, target.epoch, how)
            elif isinstance(message, RefuseMessage) and message.session == self._session:
                logger.error("Worker group %s refused KV replication from this rank: %s", target.name, message.reason)
                self._close_socket()
            elif isinstance(message, ResyncMessage) and message.session == self._session:
                raise TransportError(message.reason)
            elif isinstance(message, AckMessage) and message.session == self._session and self.link is not None:
                if message.number != self._acknowledgements:
                    # ZMQ drops replies to a slow reader, and a dropped reply may have listed evicted keys.
                    raise TransportError("an acknowledgement is missing")
                self._acknowledgements += 1
                self.link.capacity = message.capacity
                self._acked_sequence = message.sequence + 1
                self._counters.shadowed_tokens += self.link.acknowledge(message.sequence, message.gone)
                self._measure_speed(self.link, self._progress_at)

    def _measure_speed(self, link: ShadowLink, now: float) -> None:
        block_bytes, is_saturated = self._layout.block_bytes, self._staged > self.window_bytes // 4
        link.speed.on_acknowledged(link.acknowledged_bytes // block_bytes, now, is_saturated)
        self._counters.link_bytes_per_s = round(link.speed.blocks_per_s * block_bytes)

    def _drain_queue(self) -> None:
        while self._queue:
            link, item = self._queue[0]
            if isinstance(item, _Piece):
                if link is self.link and not self._send_piece(item):
                    return
                with self._staged_lock:
                    self._staged -= item.blocks * self._layout.block_bytes
            self._queue.popleft()
            if link is self.link and isinstance(item, _Ended):
                self._send_ends(link, item)
            elif link is self.link and isinstance(item, _Discard):
                number = self._next_sequence()
                self._send(EndedMessage(session=self._session, sequence=number, requests=[], leaves=[item.leaf]))
            elif link is self.link and item is ForgetMessage:
                self._send(ForgetMessage(session=self._session, sequence=self._next_sequence()))

    def _send_ends(self, link: ShadowLink, first: _Ended) -> None:
        """Takes the like items that follow ``first`` from the queue."""
        requests, discard = [first.request], first.discard
        while self._queue and len(requests) < MAX_ENDS_PER_MESSAGE:
            of, item = self._queue[0]
            if of is not link or not isinstance(item, _Ended) or item.discard != discard:
                break
            requests.append(item.request)
            self._queue.popleft()
        self._send(
            EndedMessage(session=self._session, sequence=self._next_sequence(), requests=requests, discard=discard)
        )

    def _send_piece(self, piece: _Piece) -> bool:
        """Returns False while the window is full (an acknowledgement wakes the thread) or the bandwidth is used up."""
        assert self.link is not None and self._window is not None and self._target is not None
        if clock.monotonic() < self._not_before:
            return False
        width, size = self._layout.block_tokens, piece.blocks * self._layout.block_bytes
        runs, keys, tokens, counted = contents_of(piece.spans, width, piece.runs)
        if (offset := self.link.send(size, counted, self._sent_sequence, piece.at)) is None:
            return False
        out = self._window.bytes[offset : offset + size].reshape(piece.blocks, -1)
        pack(piece.rows.read(piece.first, piece.blocks * width), width, out)
        sums = checksums(out)
        digests = [] if self._transport.authentic else [digest(block.data) for block in out]
        if self._fault_injector is not None:
            self._fault_injector.flip(out)
        payload = self._window.push(offset, size)
        self._send(
            ParcelMessage(
                session=self._session,
                sequence=self._next_sequence(),
                offset=offset,
                runs=runs,
                keys=keys,
                checksums=sums,
                tokens=tokens,
                digests=digests,
            ),
            payload,
        )
        self._counters.sent_tokens += counted
        self._counters.sent_bytes += size
        if self._bandwidth:
            self._not_before = clock.monotonic() + size / self._bandwidth
        return True

    def _lag_ms(self) -> float:
        """Age of the oldest copy that the target has not acknowledged."""
        pending = [] if self.link is None else [sent.at for sent in islice(self.link.in_flight, 1)]
        link, item = self._queue[0] if self._queue else (None, None)
        pending += [item.at] if link is self.link and isinstance(item, _Piece) else []
        return round((clock.monotonic() - min(pending)) * 1e3, 1) if pending else 0.0

    def _next_sequence(self) -> int:
        self._last_sent_at = clock.monotonic()
        if self._acked_sequence == self._sent_sequence:
            self._progress_at = self._last_sent_at  # no reply was due until now
        self._sent_sequence += 1
        return self._sent_sequence - 1
