"""A rank's side of its shadow store, which is in a process of the launcher (`kv.replication.store_process`).

The rank calls the process for everything that needs the index, and reads pinned blocks directly. While no process is
attached, the store is empty. A process that crashes or hangs is replaced, and its sources send their KV again. So a
failure of the store costs a recomputation at most, and never the rank.
"""

from __future__ import annotations

import contextlib
import logging
import mmap
import os
import pickle
import signal
import socket
import threading
import weakref
from array import array
from collections.abc import Sequence
from io import BufferedRWPair
from typing import Any, TypeVar

import msgspec
import numpy as np

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.kv.common.keys import Origin
from sglang_kevlar.kv.replication.protocol import PUBLISH_INTERVAL_S, ParcelMessage, ShadowCounters
from sglang_kevlar.kv.replication.store import Pinned, Store
from sglang_kevlar.kv.replication.store_service import StoreMemory, StoreSpec, recorded_owner
from sglang_kevlar.runtime.bootstrap import describe
from sglang_kevlar.runtime.processes import linux

logger = logging.getLogger(__name__)

#: how long the process may take to start its transports, and how long the self-check waits for a process
START_TIMEOUT_S = 60.0
#: A process that does not reply for this long is killed. The scheduler waits meanwhile, and must not count as stalled
#: (`core.stall.MIN_STALL_S`).
CALL_TIMEOUT_S = 2.0
#: how often the counters are published, and how often the rank looks for a new process
POLL_INTERVAL_S = PUBLISH_INTERVAL_S
#: The store's own counters are fetched less often, because a call takes the GIL from the scheduler several times.
POLLS_PER_FETCH = 4
_CHANNEL_ERRORS = (OSError, EOFError, pickle.UnpicklingError)
_T = TypeVar("_T")


class StoreClient(Store):
    """Keeps a rank attached to its store's process, from `start` until `stop`. Any thread may call the methods."""

    def __init__(self, spec: StoreSpec, address: str, counters: ShadowCounters, counters_path: str) -> None:
        """``address``: the socket of the process. The rank's ``counters`` get those of the store, and are published in
        the file ``counters_path``."""
        self._spec, self._address, port = spec, address, spec.tcp_port
        self._close_port = (lambda: None) if port is None else weakref.finalize(self, os.close, port.descriptor)
        self._counters, self._counters_path = counters, counters_path
        self._published = b""
        #: held for a whole call; guards the next five fields
        self._lock = threading.RLock()
        #: None unless a process is attached
        self._channel: BufferedRWPair | None = None
        #: the process of the last connection; None if a full disk has kept it from being recorded
        self._process: linux.ProcessId | None = None
        self._stored_in = StoreMemory("", 0)
        #: The memory is mapped only while this is not 0, so that the kernel frees it when the process is killed.
        #: Another process does not know these pins, so the rank does not attach meanwhile.
        self._pinned_blocks = 0
        #: whether `clear` was called while no process was attached
        self._is_clear_due = False
        #: set when the first attempt to attach has ended, and when any attempt has succeeded
        self._has_tried, self._has_attached = threading.Event(), threading.Event()
        #: why the last attempt has failed
        self._problem = "no reply"
        self._start_deadline = clock.monotonic() + START_TIMEOUT_S
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kevlar-shadow-store", daemon=True)

    def start(self) -> None:
        """Waits briefly, because the requests that have waited for this rank need the KV at once."""
        self._thread.start()
        self._has_tried.wait(CALL_TIMEOUT_S)

    def wait_until_started(self) -> str:
        """Returns why no process has attached in time, or "" if one has."""
        has_attached = self._has_attached.wait(max(0.0, self._start_deadline - clock.monotonic()))
        return "" if has_attached else self._problem

    def stop(self) -> None:
        """The stored KV stays for the next rank."""
        self._stopping.set()
        self._thread.join()
        self._close_port()

    # -- calls; see `ShadowStore` and `ShadowServer`

    def held(self, keys: Sequence[bytes]) -> set[bytes]:
        return self._call(set(), "store.held", keys)

    def count(self, keys: Sequence[bytes]) -> int:
        return self._call(0, "store.count", keys)

    def blocks(self) -> int:
        return self._call(0, "store.__len__")

    def checkpoints(self, keys: Sequence[bytes], block: int) -> list[int]:
        return self._call([], "store.checkpoints", keys, block)

    def running(self) -> list[tuple[bytes, bytes, int]]:
        return self._call([], "store.running")

    def sequence(self, key: bytes) -> tuple[list[bytes], array[int], Origin] | None:
        return self._call(None, "store.sequence", key)

    def put(self, parcel: ParcelMessage, data: np.ndarray, source: bytes = b"") -> list[bytes]:
        return self._call(parcel.keys, "store.put", parcel, data, source)

    def capacity(self, for_running: bool = False) -> int:
        return self._call(0, "store.capacity", for_running)

    def clear(self) -> None:
        with self._lock:
            self._call(None, "store.clear")
            self._is_clear_due = self._channel is None

    def pin_unverified(self, keys: Sequence[bytes]) -> Pinned:
        with self._lock:
            pinned = self._call(Pinned([], []), "store.pin_unverified", keys)
            if pinned.slots and not self._pinned_blocks:
                try:
                    self._map()
                except OSError as error:
                    logger.error("Cannot map the memory of the KV replica store: %s", error)
                    self._call(None, "store.unpin", keys[: len(pinned.slots)])
                    return Pinned([], [])
            self._pinned_blocks += len(pinned.slots)
        return pinned

    def _map(self) -> None:
        with open(self._stored_in.path, "rb") as file:
            mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
            self.descriptor = os.dup(file.fileno())
        self.memory = np.frombuffer(mapped, np.uint8).reshape(self._stored_in.blocks, -1)
        self._close_descriptor = weakref.finalize(self, os.close, self.descriptor)

    def unpin(self, keys: Sequence[bytes]) -> None:
        with self._lock:
            self._call(None, "store.unpin", keys)
            self._pinned_blocks -= len(keys)
            if keys and not self._pinned_blocks:
                self._unmap()

    def _unmap(self) -> None:
        self._close_descriptor()
        del self.memory, self.descriptor

    def remove_damaged(self, key: bytes) -> None:
        self._call(None, "store.remove_damaged", key)

    def _fetch_counters(self) -> ShadowCounters | None:
        return self._call(None, "counters")

    def _call(self, when_empty: _T, method: str, *arguments: Any) -> _T:
        """Call a method of `StoreService`. ``when_empty`` is the result while no process is attached."""
        with self._lock:
            if self._channel is None:
                return when_empty
            try:
                return _exchange(self._channel, (method, arguments))
            except _CHANNEL_ERRORS as error:
                self._give_up(error)
                return when_empty
            except BaseException:
                self._channel = None  # a signal has ended the epoch, and the next call would take the reply to this one
                raise

    def _give_up(self, error: Exception) -> None:
        """The launcher replaces a process that has exited."""
        with self._lock:
            self._channel = None
            self._problem = describe(error)
            if isinstance(error, TimeoutError) and self._process is not None:
                logger.error("The process of the KV replica store does not reply; killing it")
                with contextlib.suppress(OSError):
                    linux.send_signal(self._process, signal.SIGKILL)

    # -- the thread

    def _run(self) -> None:
        while True:
            self._publish_counters()
            if not self._pinned_blocks:
                try:
                    with socket.socket(socket.AF_UNIX) as connection:
                        connection.settimeout(CALL_TIMEOUT_S)
                        connection.connect(self._address)
                        self._use(connection)
                except OSError as error:
                    # Without a process, the connection is refused. Closing a channel sends what a failed call has left.
                    self._problem = describe(error)
            self._has_tried.set()
            if self._stopping.wait(POLL_INTERVAL_S):
                return

    def _use(self, connection: socket.socket) -> None:
        """Attach to the process, and follow it until it fails or the rank stops."""
        self._process = recorded_owner(self._address)
        with connection.makefile("rwb") as channel:
            try:
                self._attach(connection, channel)
            except _CHANNEL_ERRORS as error:
                self._give_up(error)
            else:
                self._follow()
            with self._lock:
                self._channel = None

    def _attach(self, connection: socket.socket, channel: BufferedRWPair) -> None:
        port = self._spec.tcp_port
        socket.send_fds(connection, [b"."], [] if port is None else [port.descriptor])
        _exchange(channel, self._spec)
        connection.settimeout(START_TIMEOUT_S)
        stored_in: StoreMemory = _receive(channel)
        connection.settimeout(CALL_TIMEOUT_S)
        self._counters.store_capacity_tokens = stored_in.blocks * self._spec.layout.block_tokens
        with self._lock:
            self._channel, self._stored_in = channel, stored_in
            if self._is_clear_due:
                self.clear()
        self._has_attached.set()
        self._has_tried.set()

    def _follow(self) -> None:
        """Publish the counters until the process fails or the rank stops."""
        ours, before = self._counters, msgspec.structs.replace(self._counters)
        while (theirs := self._fetch_counters()) is not None:
            ours.store_tokens = theirs.store_tokens
            ours.evicted_tokens = before.evicted_tokens + theirs.evicted_tokens
            ours.rejected_frames = before.rejected_frames + theirs.rejected_frames
            for _ in range(POLLS_PER_FETCH):
                self._publish_counters()
                if self._stopping.wait(POLL_INTERVAL_S):
                    return
        ours.store_tokens = 0
        logger.error("The process of the KV replica store has failed. Its KV is lost; the launcher starts another.")

    def _publish_counters(self) -> None:
        """Write the counters, for other processes to read, if they have changed."""
        data = msgspec.json.encode(self._counters)
        if data == self._published:
            return
        self._published = data
        try:
            write_atomically(self._counters_path, data)
        except OSError as error:
            logger.warning("Cannot write the KV replication counters: %s", error)


def _exchange(channel: BufferedRWPair, message: object) -> Any:
    pickle.dump(message, channel, pickle.HIGHEST_PROTOCOL)
    channel.flush()
    return _receive(channel)


def _receive(channel: BufferedRWPair) -> Any:
    result, records = pickle.load(channel)
    for record in records:
        logging.getLogger(record.name).log(record.levelno, "%s", record.getMessage())
    return result
