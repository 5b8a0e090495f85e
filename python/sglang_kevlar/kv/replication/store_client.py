"""A rank's side of its shadow store, which is in a process of its own (`kv.replication.store_process`).

The rank maps the store's memory, and calls the process for everything that needs the index. While no process is ready,
the store is empty. A process that crashes or hangs is replaced, and its sources send their KV again. So a failure of
the store costs a recomputation at most, and never the rank.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import logging
import mmap
import os
import pickle
import socket
import sys
import threading
import weakref
from array import array
from collections.abc import Sequence
from io import BufferedRWPair
from typing import Any, TypeVar

import msgspec
import numpy as np

from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.counters import CountersFile
from sglang_kevlar.kv.replication.index import Origin
from sglang_kevlar.kv.replication.protocol import ParcelMessage, ShadowCounters
from sglang_kevlar.kv.replication.store import Pinned, Store
from sglang_kevlar.kv.replication.store_service import StoreSpec
from sglang_kevlar.runtime.processes.process import Child, describe_exit, spawn

logger = logging.getLogger(__name__)

#: how long the process may take for its imports and its transports
START_TIMEOUT_S = 120.0
#: A process that does not reply for this long is killed. The scheduler waits meanwhile, and must not count as stalled
#: (`core.failure_detection.MIN_STALL_S`).
CALL_TIMEOUT_S = 2.0
#: `wait_until_started` gives up after so many processes have failed
MAX_AWAITED_STARTS = 3
#: how often the counters are published
POLL_INTERVAL_S = 0.5
#: The store's own counters are fetched less often, because a call takes the GIL from the scheduler several times.
POLLS_PER_FETCH = 4
#: The delay before a restart doubles with each failure, unless the process has run for the longest delay.
MIN_RESTART_DELAY_S, MAX_RESTART_DELAY_S = 0.5, 300.0
_COMMAND = (sys.executable, "-m", "sglang_kevlar.kv.replication.store_process")
_CHANNEL_ERRORS = (OSError, EOFError, pickle.UnpicklingError)
_T = TypeVar("_T")


class StoreClient(Store):
    """Runs the store's process on a thread of its own, from `start` until `stop`. Any thread may call the methods."""

    def __init__(self, spec: StoreSpec, counters: ShadowCounters, counters_path: str) -> None:
        """The rank's ``counters`` get those of the store, and are published in the file ``counters_path``."""
        # The memory has no name, so a crash cannot leak it. It is allocated on first write.
        self.descriptor = os.memfd_create("kevlar-shadow")
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        os.ftruncate(self.descriptor, spec.capacity * spec.layout.block_bytes)
        mapped = mmap.mmap(self.descriptor, 0, prot=mmap.PROT_READ)
        self.memory = np.frombuffer(mapped, np.uint8).reshape(spec.capacity, -1)
        self._spec = dataclasses.replace(spec, descriptor=self.descriptor)
        port = spec.tcp_port
        self._close_port = (lambda: None) if port is None else weakref.finalize(self, os.close, port.descriptor)
        self._counters, self._report = counters, CountersFile(counters_path, counters)
        #: held for a whole call; guards the next three fields
        self._lock = threading.RLock()
        #: None unless the process is ready. No KV arrives while this is None, so the store need not be cleared then.
        self._channel: BufferedRWPair | None = None
        self._process: Child | None = None
        #: The rank may be reading these blocks, which a new process would overwrite. So a restart waits for 0.
        self._pinned_blocks = 0
        #: set when a process is ready, or `MAX_AWAITED_STARTS` have failed
        self._has_started = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kevlar-shadow-store", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wait_until_started(self) -> None:
        self._has_started.wait(START_TIMEOUT_S)

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join()
        self._close_port()

    # -- calls; see `ShadowStore` and `ShadowServer`

    def __contains__(self, key: bytes) -> bool:
        return self.count([key]) > 0

    def count(self, keys: Sequence[bytes]) -> int:
        return self._call(0, "store.count", keys)

    def checkpoints(self, keys: Sequence[bytes], block: int) -> list[int]:
        return self._call([], "store.checkpoints", keys, block)

    def running(self) -> list[tuple[bytes, bytes, int]]:
        return self._call([], "store.running")

    def sequence(self, key: bytes) -> tuple[list[bytes], array[int], Origin] | None:
        return self._call(None, "store.sequence", key)

    def put(self, parcel: ParcelMessage, data: np.ndarray, source: bytes = b"") -> list[bytes]:
        return self._call(parcel.keys, "store.put", parcel, data, source)

    def clear(self) -> None:
        self._call(None, "store.clear")

    def pin_unverified(self, keys: Sequence[bytes]) -> Pinned:
        with self._lock:
            pinned = self._call(Pinned([], []), "store.pin_unverified", keys)
            self._pinned_blocks += len(pinned.slots)
        return pinned

    def unpin(self, keys: Sequence[bytes]) -> None:
        with self._lock:
            self._call(None, "store.unpin", keys)
            self._pinned_blocks -= len(keys)

    def remove_damaged(self, key: bytes) -> None:
        self._call(None, "store.remove_damaged", key)

    def sources(self) -> list[tuple[str, str]]:
        return self._call([], "server.sources")

    def _fetch_counters(self) -> ShadowCounters | None:
        return self._call(None, "counters")

    def _call(self, when_empty: _T, method: str, *arguments: Any) -> _T:
        """Call a method of `StoreService`. ``when_empty`` is the result while no process is ready."""
        with self._lock:
            if self._channel is None:
                return when_empty
            try:
                result: _T = _exchange(self._channel, (method, arguments))
            except _CHANNEL_ERRORS as error:
                self._kill(error)
                return when_empty
            except BaseException:
                self._kill()  # a signal has ended the epoch, and the next call would take the reply to this one
                raise
            return result

    def _kill(self, error: Exception | None = None) -> None:
        if isinstance(error, TimeoutError):
            logger.error("The process of the KV replica store does not reply; killing it")
        with self._lock:
            self._channel = None
            if self._process is not None:
                self._process.kill()

    # -- the thread

    def _run(self) -> None:
        self._report.write()
        delay_s = MIN_RESTART_DELAY_S
        for starts in itertools.count(1):
            started_at, outcome = clock.monotonic(), self._run_process()
            if starts == MAX_AWAITED_STARTS:
                self._has_started.set()
            if self._stopping.is_set():
                return
            if clock.monotonic() - started_at > MAX_RESTART_DELAY_S:
                delay_s = MIN_RESTART_DELAY_S
            logger.error(
                "The process of the KV replica store has failed (%s); restarting it in %g s. Until then, this rank "
                "holds no KV of other worker groups.",
                outcome,
                delay_s,
            )
            if not self._prepare_restart(clock.monotonic() + delay_s):
                return
            delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)

    def _run_process(self) -> str:
        """Start a process, and follow it until it fails or the rank stops. Returns how it has ended."""
        try:
            connection, process = self._spawn()
        except OSError as error:
            return str(error)
        # Closing the channel sends what a failed call has left in its buffer.
        with contextlib.suppress(OSError), connection, connection.makefile("rwb") as channel:
            try:
                connection.settimeout(START_TIMEOUT_S)
                _exchange(channel, self._spec)
                connection.settimeout(CALL_TIMEOUT_S)
                with self._lock:
                    _exchange(channel, ("server.start", ()))
                    self._channel = channel
                self._has_started.set()
            except _CHANNEL_ERRORS as error:
                self._kill(error)
            self._follow()
            self._kill()
        with self._lock:
            self._process = None
        return describe_exit(process.wait())

    def _spawn(self) -> tuple[socket.socket, Child]:
        ours, theirs = socket.socketpair()
        shared = [theirs.fileno(), self.descriptor]
        if self._spec.tcp_port is not None:
            shared.append(self._spec.tcp_port.descriptor)
        # NumPy would start a thread for each core.
        environment = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        with theirs:
            self._process = spawn("store", [*_COMMAND, str(shared[0])], pass_fds=shared, environment=environment)
        return ours, self._process

    def _follow(self) -> None:
        """Publish the counters until the process fails or the rank stops."""
        ours, before = self._counters, msgspec.structs.replace(self._counters)
        while (theirs := self._fetch_counters()) is not None:
            ours.store_tokens = theirs.store_tokens
            ours.evicted_tokens = before.evicted_tokens + theirs.evicted_tokens
            ours.rejected_frames = before.rejected_frames + theirs.rejected_frames
            for _ in range(POLLS_PER_FETCH):
                self._report.write()
                if self._stopping.wait(POLL_INTERVAL_S):
                    return
        ours.store_tokens = 0

    def _prepare_restart(self, restart_at: float) -> bool:
        """Free the memory once no block is pinned, and wait until ``restart_at``. Returns False if the rank stops."""
        is_freed = False
        while not is_freed or clock.monotonic() < restart_at:
            if not (is_freed or self._pinned_blocks):
                # The kernel may have killed the process for lack of memory.
                os.ftruncate(self.descriptor, 0)
                os.ftruncate(self.descriptor, self.memory.nbytes)
                is_freed = True
            self._report.write()
            if self._stopping.wait(POLL_INTERVAL_S):
                return False
        return True


def _exchange(channel: BufferedRWPair, message: object) -> Any:
    pickle.dump(message, channel, pickle.HIGHEST_PROTOCOL)
    channel.flush()
    result, records = pickle.load(channel)
    for record in records:
        logging.getLogger(record.name).log(record.levelno, "%s", record.getMessage())
    return result
