"""What we need of Linux beyond SGLang's needs, with a fallback for each call that a host may refuse.

Python has a wrapper for a system call only if the headers of its build had that call, and conda's builds use old
headers. So those calls go through libc. Old kernels, seccomp filters and gVisor refuse some calls too, and
`limitations` says what that costs. A lint rule (``banned-api`` in pyproject.toml) keeps the calls out of other files.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import select
import signal
import socket
import struct
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from sglang_cpu import cgroups

_libc = ctypes.CDLL(None, use_errno=True)
#: These numbers are the same on all architectures that PyTorch supports.
_SYS_PIDFD_SEND_SIGNAL = 424
_SYS_PIDFD_OPEN = 434
#: flag of pidfd_open(2) for a handle to a thread, which becomes readable when the thread exits (Linux 6.9)
_PIDFD_THREAD = os.O_EXCL
_MFD_CLOEXEC = 1
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
#: how kernels and sandboxes refuse a call, or one of its flags
_REFUSALS = (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENODEV, errno.EOPNOTSUPP)
#: the pid, uid and gid of ``struct ucred``; gVisor refuses to fill a part of it
_CREDENTIALS = struct.Struct("iII")

#: how often a process that is not a child is checked on a host without pidfds
EXIT_POLL_INTERVAL_S = 0.05
#: How many threads of a process are watched. The last thread to exit frees the memory, which may take long.
_THREADS_WATCHED = 3

#: what is added to an OOM score by default, in thousandths of the memory
_OOM_SCORE_STEP = 300
_OOM_SCORE_MAX = 1000
#: a step that reaches the highest score from any other
FIRST_OOM_VICTIM = 2 * _OOM_SCORE_MAX
_OOM_SCORE_FILE = Path("/proc/self/oom_score_adj")


def limitations() -> list[str]:
    """A line for the log about each call that this host refuses."""
    lines = []
    if not has_pidfds():
        lines.append(f"This host has no pidfds, so processes are polled for a crash every {EXIT_POLL_INTERVAL_S:g} s")
    if not can_release_pages():
        lines.append("This host lacks MADV_REMOVE, so a KV store returns memory to the host only when it is empty")
    return lines


def _call(function: str, *arguments: int | bytes) -> int | None:
    """Call a function of libc. Returns None if the host refuses the call, and raises OSError for other errors."""
    if not hasattr(_libc, function):
        return None
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = getattr(_libc, function)(*words)
    if result >= 0:
        return result
    code = ctypes.get_errno()
    if code in _REFUSALS:
        return None
    raise OSError(code, os.strerror(code))


# --- processes


class ProcessId(NamedTuple):
    """A pid with the time its process started (field 22 of /proc/PID/stat), which makes it unique."""

    pid: int
    start_ticks: int


class Stat(NamedTuple):
    state: str
    parent: int
    session: int
    flags: int
    threads: int
    start_ticks: int


def split_stat(content: bytes) -> list[bytes]:
    """The fields of /proc/PID/stat after the process name, which is in parentheses and may contain anything."""
    return content[content.rfind(b")") + 2 :].split()


def read_stat(pid: int | str) -> Stat | None:
    """None if the process is gone. ``pid`` may also name a thread, as ``PID/task/TID``."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = split_stat(file.read())
    except (FileNotFoundError, ProcessLookupError):
        return None
    return Stat(
        state=fields[0].decode(),
        parent=int(fields[1]),
        session=int(fields[3]),
        flags=int(fields[6]),
        threads=int(fields[17]),
        start_ticks=int(fields[19]),
    )


def identify(pid: int) -> ProcessId | None:
    """The process that has this pid now, or None."""
    stat = read_stat(pid)
    return None if stat is None else ProcessId(pid, stat.start_ticks)


class ProcessHandle:
    """Watches and signals one process, and never a later one with the same pid.

    Without pidfds, a thread watches the process, and the start time is checked right before each signal.
    """

    def __init__(self, pid: int, start_ticks: int | None = None) -> None:
        """Without ``start_ticks``, this is the process that has ``pid`` now.

        Raises ProcessLookupError if the process is gone, and another OSError if it cannot be watched.
        """
        pidfd = _call("syscall", _SYS_PIDFD_OPEN, pid, 0)
        try:
            # The pidfd was opened first. If it belonged to a later process with this pid, the start time would too.
            process = identify(pid)
            if process is None or start_ticks not in (None, process.start_ticks):
                raise _gone(pid)
        except OSError:
            if pidfd is not None:
                os.close(pidfd)
            raise
        self.process = process
        self._has_pidfd = pidfd is not None
        #: becomes readable when the process has exited; -1 after `close`
        self.exit_fd = _watch_in_thread(process) if pidfd is None else pidfd

    def signal(self, number: int) -> None:
        """Raises ProcessLookupError if the process is gone, and PermissionError if another user owns it."""
        if self._has_pidfd and _call("syscall", _SYS_PIDFD_SEND_SIGNAL, self.exit_fd, number, 0, 0) is not None:
            return
        if identify(self.process.pid) != self.process:
            raise _gone(self.process.pid)
        os.kill(self.process.pid, number)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for the exit, without reaping the process. Returns whether it has exited."""
        # After a SIGCHLD the caller must find the child exited, even if the watching thread has not run yet.
        if not self._has_pidfd and _has_exited(self.process):
            return True
        return _has_event(self.exit_fd, timeout_s)

    def close(self) -> None:
        if self.exit_fd >= 0:
            os.close(self.exit_fd)
            self.exit_fd = -1


def send_signal(process: ProcessId, number: int) -> bool:
    """Signal exactly this process. Returns False if it is gone. Raises PermissionError if another user owns it."""
    try:
        with contextlib.closing(ProcessHandle(*process)) as handle:
            handle.signal(number)
    except ProcessLookupError:
        return False
    return True


def has_pidfds() -> bool:
    return _could_open(_call("syscall", _SYS_PIDFD_OPEN, os.getpid(), 0))


def _could_open(descriptor: int | None) -> bool:
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is not None


def _gone(pid: int) -> ProcessLookupError:
    return ProcessLookupError(errno.ESRCH, f"process {pid} is gone")


def _has_event(descriptor: int, timeout_s: float | None) -> bool:
    """Whether the descriptor is readable, or its other end is closed. `select` cannot take high descriptors."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(None if timeout_s is None else 1000 * timeout_s))


def _has_exited(process: ProcessId) -> bool:
    try:
        stat = read_stat(process.pid)
    except OSError:
        return False  # running out of descriptors proves nothing about the process
    if stat is None or stat.start_ticks != process.start_ticks:
        return True
    # The state is that of the main thread, which may exit before the others.
    return stat.state in "ZX" and stat.threads <= 1


def _watch_in_thread(process: ProcessId) -> int:
    """A pipe that becomes readable when the process has exited, like a pidfd."""
    reader, writer = os.pipe()
    try:
        threading.Thread(target=_report_exit, args=(process, writer), name="kevlar-exit-watch", daemon=True).start()
    except RuntimeError as error:
        os.close(reader)
        os.close(writer)
        raise OSError(errno.EAGAIN, f"cannot watch process {process.pid}: {error}") from error
    return reader


def _report_exit(process: ProcessId, writer: int) -> None:
    with contextlib.suppress(BrokenPipeError), open(writer, "wb", buffering=0) as pipe:
        try:
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        except OSError:  # it is not a child of this process
            while not _has_exited(process):
                if _has_event(writer, EXIT_POLL_INTERVAL_S):
                    return  # the handle was closed
        pipe.write(b".")


def open_threads(pid: int) -> set[int]:
    """Pidfds of a few threads besides the main thread; none on kernels without thread pidfds.

    The exit of a process is reported only when its memory is freed, which may be seconds after it was killed. Its
    other threads exit immediately. But a thread may also exit while its process keeps running.
    """
    opened: set[int] = set()
    with contextlib.suppress(OSError):  # the process is gone, which its own handle reports
        threads = [int(name) for name in os.listdir(f"/proc/{pid}/task") if int(name) != pid]
        for thread in threads[:_THREADS_WATCHED]:
            pidfd = _call("syscall", _SYS_PIDFD_OPEN, thread, _PIDFD_THREAD)
            if pidfd is None:
                break
            opened.add(pidfd)
    return opened


def kill_when_parent_exits() -> None:
    """If the host refuses this, the janitor or the parent's successor kills the orphan."""
    _call("prctl", _PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def adopt_orphans() -> None:
    """Become the subreaper of all descendants. The caller must reap those that it adopts (`process.reap_adopted`)."""
    _call("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def peer_credentials(connection: socket.socket) -> tuple[int, int]:
    """The pid and the uid at the other end of a Unix socket. Older releases of gVisor give the caller's own."""
    pid, uid, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
    return pid, uid


# --- memory


def memory_file(name: str) -> int:
    """The descriptor of an empty file without a path: a memfd, or else a removed temporary file."""
    descriptor = _call("memfd_create", name.encode(), _MFD_CLOEXEC)
    if descriptor is not None:
        return descriptor
    with tempfile.NamedTemporaryFile(prefix=name.replace("/", "-")) as file:  # /proc shows the name, as of a memfd
        return os.dup(file.fileno())


def has_memfds() -> bool:
    return _could_open(_call("memfd_create", b"kevlar probe", _MFD_CLOEXEC))


def advise(mapping: mmap.mmap, advice: str, *span: int) -> bool:
    """Call madvise(2), and return whether the host has taken the advice.

    ``advice``: a name such as ``MADV_HUGEPAGE``. ``span``: the offset and the length; all of the mapping by default.
    """
    try:
        mapping.madvise(getattr(mmap, advice), *span)
    except (AttributeError, OSError):
        return False
    return True


def release_pages(mapping: mmap.mmap, *span: int) -> bool:
    """Free pages of a shared mapping, which then read as zeros. Returns False if they are unchanged."""
    return advise(mapping, "MADV_REMOVE", *span)


def can_release_pages() -> bool:
    with mmap.mmap(-1, mmap.PAGESIZE) as page:
        return release_pages(page)


def raise_oom_score(step: int = _OOM_SCORE_STEP) -> int | None:
    """Make the OOM killer prefer this process to those that all clients depend on.

    Returns the previous score, or None if the score is unchanged. Where all processes of a container are killed
    together, a higher score would only make the whole server the first victim of a neighbour's leak.
    """
    if cgroups.is_killed_together():
        return None
    try:
        before = int(_OOM_SCORE_FILE.read_text(encoding="utf-8"))
        _OOM_SCORE_FILE.write_text(str(min(_OOM_SCORE_MAX, before + step)), encoding="utf-8")
    except OSError:
        return None
    return before


@contextlib.contextmanager
def raised_oom_score() -> Iterator[None]:
    """Raise the OOM score by one more step for the duration of the block."""
    before = raise_oom_score()
    yield
    if before is not None:
        with contextlib.suppress(OSError):
            _OOM_SCORE_FILE.write_text(str(before), encoding="utf-8")
