"""Writes and reads heartbeat pages (`core.heartbeat` has their layout).

A write only stores into mapped memory: a few microseconds, and no system call. The page is a memfd, and its path is a
symlink to that. On a disk, the kernel would write-protect the page during writeback, which would delay the next
heartbeat. /dev/shm may be full, and systemd deletes a user's files there at logout (RemoveIPC=).
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import time
from functools import lru_cache

import msgspec

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.batch_sizes import BatchSize, LastBatches
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.heartbeat import (
    BATCHES_LAYOUT,
    BATCHES_OFFSET,
    FACTS_LAYOUT,
    FACTS_OFFSET,
    LAYOUT,
    MAGIC,
    PAGE_SIZE,
    WAITS_FOR_DEVICE_OFFSET,
    Heartbeat,
    Phase,
    unpack,
)
from sglang_kevlar.runtime.processes import linux

_SEQUENCE = struct.Struct("<I")
_SEQUENCE_OFFSET = 4
#: what follows the magic and the sequence number
_BEAT, _BEAT_OFFSET = struct.Struct("<" + LAYOUT.format.removeprefix("<II")), 8
_FACTS_START = FACTS_OFFSET + FACTS_LAYOUT.size
_READ_ATTEMPTS = 50
_MAX_TOKENS = 2**32 - 1
_UNTIMED = 0.0, False, 0.0, False
#: the time between two heartbeats of an idle loop
IDLE_INTERVAL_S = 0.5


class HeartbeatWriter:
    """Writes the page of this process. Only one thread may use it."""

    def __init__(self, path: str) -> None:
        """Create the page at ``path``, for as long as this object exists. It begins in the phase STARTING."""
        self._steps = 0
        self._phase = Phase.STARTING
        self._phase_start = time.monotonic_ns()
        self._tokens = 0
        #: the fields of `Heartbeat` from ``usual_s`` on
        self._timing = _UNTIMED
        self._file = linux.memory_file("kevlar heartbeat")
        os.ftruncate(self._file, PAGE_SIZE)
        self._page = mmap.mmap(self._file, PAGE_SIZE)
        _SEQUENCE.pack_into(self._page, 0, MAGIC)
        self._sequence = memoryview(self._page)[_SEQUENCE_OFFSET:_BEAT_OFFSET].cast("I")
        self._write(self._phase_start)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.symlink(f"/proc/{os.getpid()}/fd/{self._file}", path)

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            os.close(self._file)

    def start(self) -> None:
        """The process is not ready to serve, although it may have run a warm-up already."""
        self._begin(Phase.STARTING, 0)

    def forward(self, tokens: int, usual_s: float = 0.0, expected_s: float = 0.0) -> None:
        """A forward step over ``tokens`` tokens begins. See `Heartbeat` for the times."""
        self._begin(Phase.FORWARD, tokens, (usual_s, False, expected_s, False))

    def schedule(self, tokens: int, expected_s: float) -> None:
        """The scheduler works on new messages, while passes over ``tokens`` tokens may be in flight."""
        self._begin(Phase.FORWARD, tokens, (0.0, False, expected_s, True))

    def wait_for_device(self, is_waiting: bool) -> None:
        """Within the current phase, a wait for the GPU begins or ends."""
        self._page[WAITS_FOR_DEVICE_OFFSET] = is_waiting

    def batches(self, record: LastBatches | None) -> None:
        """None withdraws the record."""
        if record is None:
            self._page[BATCHES_OFFSET] = False
            return
        running, ran_well = record.running, record.ran_well
        sizes = running.prefill_tokens, running.requests, ran_well.prefill_tokens, ran_well.requests
        BATCHES_LAYOUT.pack_into(self._page, BATCHES_OFFSET, True, *sizes, record.is_too_large)

    def crash(self, facts: FailureFacts) -> None:
        """The loop has raised an exception. A later call replaces the facts."""
        encoded = msgspec.msgpack.encode(facts)[: PAGE_SIZE - _FACTS_START]
        self._page[_FACTS_START : _FACTS_START + len(encoded)] = encoded
        FACTS_LAYOUT.pack_into(self._page, FACTS_OFFSET, len(encoded))

    def control(self) -> None:
        """A control request begins."""
        self._begin(Phase.CONTROL, 0)

    def wait(self) -> None:
        """The process waits, without a time limit, for a message from another process."""
        self._begin(Phase.WAITING, 0)

    def detokenize(self, tokens: int = 0) -> None:
        """The process begins to work on a batch of outputs."""
        self._begin(Phase.DETOKENIZE, tokens)

    def idle(self) -> None:
        """This loop iteration found no work. A new phase begins only if the process was not idle before."""
        self._continue(Phase.IDLE)

    def listen(self) -> None:
        """One iteration of a loop that depends on no other process. Call this at least every `IDLE_INTERVAL_S`."""
        self._continue(Phase.LISTENING)

    def _continue(self, phase: Phase) -> None:
        now = time.monotonic_ns()
        if self._phase is not phase:
            self._phase, self._phase_start, self._tokens, self._timing = phase, now, 0, _UNTIMED
        self._write(now)

    def _begin(self, phase: Phase, tokens: int, timing: tuple[float, bool, float, bool] = _UNTIMED) -> None:
        now = time.monotonic_ns()
        self._phase, self._phase_start, self._tokens, self._timing = phase, now, tokens, timing
        self._steps += 1
        self._write(now)

    def _write(self, now: int) -> None:
        # On x86, other processes see these stores in order. On other architectures a reader could see a torn write,
        # which the next heartbeat corrects.
        self._sequence[0] |= 1
        tokens = self._tokens if self._tokens < _MAX_TOKENS else _MAX_TOKENS
        beat = self._phase, tokens, self._phase_start, now, self._steps, *self._timing
        _BEAT.pack_into(self._page, _BEAT_OFFSET, *beat)
        self._sequence[0] = (self._sequence[0] + 1) & 0xFFFFFFFE


class HeartbeatReader:
    """Reads the page of another process."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._page: mmap.mmap | None = None
        self._last: Heartbeat | None = None

    def read(self) -> Heartbeat | None:
        """The last complete heartbeat; None if there is no page, or the writer exited before the first call.

        A writer that was stopped in the middle of a write leaves an incomplete page. The previous heartbeat then still
        counts.
        """
        if self._page is None and not self._open():
            return None
        assert self._page is not None
        for _ in range(_READ_ATTEMPTS):
            found = unpack(self._page[: LAYOUT.size])
            if found is None:
                break
            sequence, beat = found
            if sequence % 2 == 0 and sequence == _SEQUENCE.unpack_from(self._page, _SEQUENCE_OFFSET)[0]:
                self._last = beat
                break
        return self._last

    def read_batches(self) -> LastBatches | None:
        """What the rank has written last. After its exit, this needs an earlier `read`, which has mapped the page."""
        if self._page is None:
            return None
        exists, tokens, requests, good_tokens, good_requests, is_too_large = BATCHES_LAYOUT.unpack_from(
            self._page, BATCHES_OFFSET
        )
        record = LastBatches(BatchSize(tokens, requests), BatchSize(good_tokens, good_requests), is_too_large)
        return record if exists else None

    def read_crash(self) -> FailureFacts | None:
        """None if the rank has raised no exception, or was killed as it wrote. Otherwise as `read_batches`."""
        if self._page is None:
            return None
        (length,) = FACTS_LAYOUT.unpack_from(self._page, FACTS_OFFSET)
        try:
            return msgspec.msgpack.decode(self._page[_FACTS_START : _FACTS_START + length], type=FailureFacts)
        except msgspec.DecodeError:
            return None

    def close(self) -> None:
        if self._page is not None:
            self._page.close()
            self._page = None

    def _open(self) -> bool:
        try:
            descriptor = os.open(self._path, os.O_RDONLY)
        except OSError:
            return False  # the writer has not started or is exiting, or descriptors have run out
        try:
            self._page = mmap.mmap(descriptor, PAGE_SIZE, prot=mmap.PROT_READ)  # needs another descriptor
        except (OSError, ValueError):  # ValueError: the writer's descriptor has been reused for a smaller file
            return False
        finally:
            os.close(descriptor)
        return True


def loop_heartbeat(paths: Paths) -> HeartbeatWriter:
    """The heartbeat of this process, if the launcher watches its loop (`runtime.launcher.hangs`)."""
    return _writer_of_process(paths.loop_heartbeat(os.getpid()))


#: The launcher maps a process's page once, and a supervisor may be succeeded within its process.
_writer_of_process = lru_cache(maxsize=1)(HeartbeatWriter)
