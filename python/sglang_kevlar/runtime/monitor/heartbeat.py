"""Writes and reads heartbeat pages (`runtime.monitor.heartbeat_page` has their layout).

Writing means two copies into mapped memory, which take a few microseconds and no system call. The page lies in memory
without a name, and its path is a link to that. On a disk, the kernel would protect the page while it writes it back,
and the next heartbeat would have to wait. In /dev/shm there may be no room, and systemd deletes the files of a user who
logs out (RemoveIPC=).
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import time

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.heartbeat import LAYOUT, PAGE_SIZE, Heartbeat, Phase, pack, unpack

_SEQUENCE = struct.Struct("<I")
_SEQUENCE_OFFSET = 4
_READ_ATTEMPTS = 50
#: seconds between two turns of a loop that has nothing to do
TURN = 0.5


class HeartbeatWriter:
    """Writes the page of this process. Only one thread may use it."""

    def __init__(self, path: str) -> None:
        """Create the page at ``path``, for as long as this object exists. It begins in the phase STARTING."""
        self._sequence = 0
        self._steps = 0
        self._phase = Phase.STARTING
        self._phase_start = time.monotonic_ns()
        self._tokens = 0
        self._file = os.memfd_create("kevlar heartbeat", os.MFD_CLOEXEC)
        os.ftruncate(self._file, PAGE_SIZE)
        self._page = mmap.mmap(self._file, PAGE_SIZE)
        self._write(self._phase_start)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        os.symlink(f"/proc/{os.getpid()}/fd/{self._file}", path)

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            os.close(self._file)

    def start(self) -> None:
        """The process is not ready to serve, though it may have computed something already."""
        self._begin(Phase.STARTING, 0)

    def forward(self, tokens: int) -> None:
        """A forward step over ``tokens`` tokens begins."""
        self._begin(Phase.FORWARD, tokens)

    def control(self) -> None:
        """A control request begins."""
        self._begin(Phase.CONTROL, 0)

    def wait(self) -> None:
        """The process has nothing to do until another process sends something, however long that takes."""
        self._begin(Phase.WAITING, 0)

    def detokenize(self, tokens: int = 0) -> None:
        """The process begins to work on a batch of outputs."""
        self._begin(Phase.DETOKENIZE, tokens)

    def idle(self) -> None:
        """The loop found nothing to do in this turn. That begins a phase only if the process was not idle before."""
        self._turn(Phase.IDLE)

    def listen(self) -> None:
        """The loop turns, and would do so whatever other processes do. To be called every `TURN`, or more often."""
        self._turn(Phase.LISTENING)

    def _turn(self, phase: Phase) -> None:
        now = time.monotonic_ns()
        if self._phase is not phase:
            self._phase, self._phase_start, self._tokens = phase, now, 0
        self._write(now)

    def _begin(self, phase: Phase, tokens: int) -> None:
        now = time.monotonic_ns()
        self._phase, self._phase_start, self._tokens = phase, now, tokens
        self._steps += 1
        self._write(now)

    def _write(self, now: int) -> None:
        # On x86 other processes see these stores in their order. On other machines a reader could see half a write; the
        # next heartbeat corrects that.
        odd = self._sequence + 1
        beat = Heartbeat(self._phase, self._tokens, self._phase_start, now, self._steps)
        _SEQUENCE.pack_into(self._page, _SEQUENCE_OFFSET, odd)
        self._page[: LAYOUT.size] = pack(odd, beat)
        self._sequence = (odd + 1) & 0xFFFFFFFE
        _SEQUENCE.pack_into(self._page, _SEQUENCE_OFFSET, self._sequence)


class HeartbeatReader:
    """Reads the page of another process."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._page: mmap.mmap | None = None
        self._last: Heartbeat | None = None

    def read(self) -> Heartbeat | None:
        """The last complete heartbeat; None if there is no page, or the writer ended before the first call.

        A writer that was stopped in the middle of a write leaves an incomplete page. Then the heartbeat before still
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

    def close(self) -> None:
        if self._page is not None:
            self._page.close()
            self._page = None

    def _open(self) -> bool:
        try:
            descriptor = os.open(self._path, os.O_RDONLY)
        except OSError:
            return False  # the writer has not begun or is just ending, or this process can open no more files
        try:
            self._page = mmap.mmap(descriptor, PAGE_SIZE, prot=mmap.PROT_READ)  # which opens one more
        except OSError:
            return False
        finally:
            os.close(descriptor)
        return True


def loop_heartbeat(paths: Paths) -> HeartbeatWriter:
    """The heartbeat of this process, if the launcher watches its loop (`runtime.launcher.hangs`)."""
    return HeartbeatWriter(paths.loop_heartbeat(os.getpid()))
