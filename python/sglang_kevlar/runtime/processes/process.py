"""Starts processes, and makes sure that none is confused with another, forgotten or orphaned.

Each child gets its own session. So Ctrl-C reaches only the launcher, and a child can be killed together with its
descendants. A child is killed when its parent exits: every entry point calls `die_with_parent` first. The run directory
has a record of each child for the janitor. This module needs Linux and only the standard library.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import IO, NoReturn

from sglang_kevlar.config import secret_flags
from sglang_kevlar.core import clock
from sglang_kevlar.runtime.processes.linux import (
    ProcessHandle,
    ProcessId,
    Stat,
    identify,
    kill_when_parent_exits,
    read_stat,
    split_stat,
)

#: pid of the process that started this one with `spawn`
PARENT_ENV = "SGLANG_KEVLAR_PARENT"

_SWITCHES = re.compile(rb"^voluntary_ctxt_switches:\s*(\d+)", re.MULTILINE)
#: Tools send these to a whole service to make it reload its configuration or reopen its log, as with ``systemctl kill
#: -s HUP``. By default they terminate a process.
RELOAD_SIGNALS = (signal.SIGHUP, signal.SIGUSR1)
#: how long the children of a dead process have between SIGTERM and SIGKILL
_TERM_GRACE_S = 1.0


#: Flags in /proc/PID/stat of a process that has received a fatal signal, or has begun to exit. The exit is
#: reported only when it is complete, which takes seconds with much memory or a core dump.
_EXITING = 0x4  # PF_EXITING
DYING = _EXITING | 0x400  # PF_SIGNALED


def is_ending(pid: int) -> bool:
    """Whether a process is dead or exiting."""
    stat = read_stat(pid)
    return stat is None or stat.state in "ZX" or bool(stat.flags & DYING)


def exit_status(pid: int) -> int | None:
    """Of a process that `is_ending`. None once it is reaped, and 0 where the kernel does not tell."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return os.waitstatus_to_exitcode(int(split_stat(file.read())[49]))
    except (OSError, ValueError, IndexError):
        return None


def times_run(pid: int) -> int:
    """A number that grows when the process runs, and stays the same while the process is stopped.

    It counts the main thread's voluntary context switches, and is 0 on a kernel that does not count them.
    """
    try:
        with open(f"/proc/{pid}/status", "rb") as file:
            found = _SWITCHES.search(file.read())
    except OSError:
        return 0
    return 0 if found is None else int(found[1])


def children(pid: int) -> list[int]:
    """Pids of the children of ``pid``, including those that have ended but were not reaped.

    This looks at all processes, because not every kernel lists the children of a thread in /proc.
    """
    return [child for child, stat in _all_processes() if stat.parent == pid]


def names_of_descendants(roots: Collection[int]) -> set[str]:
    """The command names of all processes below ``roots``."""
    below: dict[int, list[int]] = {}
    for pid, stat in _all_processes():
        below.setdefault(stat.parent, []).append(pid)
    names, waiting = set(), list(roots)
    while waiting:
        for child in below.pop(waiting.pop(), ()):
            waiting.append(child)
            with contextlib.suppress(OSError), open(f"/proc/{child}/comm", "rb") as file:
                names.add(file.read().strip().decode(errors="replace"))
    return names


def _all_processes() -> Iterator[tuple[int, Stat]]:
    for entry in os.listdir("/proc"):
        try:
            stat = read_stat(entry) if entry.isdecimal() else None
        except PermissionError:  # another user's process, where /proc is mounted with hidepid=1
            continue
        if stat is not None:
            yield int(entry), stat


def die_with_parent() -> None:
    """Make the kernel kill this process when its parent exits, or exit now if the parent is already gone.

    Entry points call this first. Imports take seconds, and a parent that exited during them would leave an orphan.
    """
    kill_when_parent_exits()
    if os.getppid() != int(os.environ.get(PARENT_ENV, os.getppid())):
        os._exit(1)


def end_process(status: int = 0) -> NoReturn:
    """Exit without the interpreter's finalization.

    With SGLang imported, finalization takes 1.5 s of CPU time, and triton's bindings print a page of leaked types.
    """
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


#: When a thread exits, its process may be exiting too. The process is checked after these delays, in seconds.
THREAD_END_CHECKS = (0.0, 0.001, 0.003, 0.01)


class Child:
    """A child process, which has a session of its own.

    Until `reap` returns the exit status, the kernel keeps the pid. So a signal cannot reach another process.
    """

    def __init__(self, name: str, pid: int, wait: Callable[[], int]) -> None:
        """``wait`` reaps the process and returns its exit status. A negative status is the number of a signal."""
        self.name = name
        self.pid = pid
        self._wait = wait
        self._status: int | None = None
        self._handle = ProcessHandle(pid)
        self.identity = self._handle.process
        #: becomes readable when the process has exited; `reap` closes it
        self.exit_fd = self._handle.exit_fd

    def signal(self, number: int) -> None:
        """Send a signal to the process. Nothing happens if it has exited."""
        if self._status is None:
            with contextlib.suppress(ProcessLookupError):
                self._handle.signal(number)

    def stopped(self) -> bool:
        """Whether the process is stopped (/proc state T), as after SIGSTOP."""
        stat = read_stat(self.pid)
        return stat is not None and stat.state == "T"

    def times_run(self) -> int:
        return times_run(self.pid)

    def ending(self) -> bool:
        """Whether the process is dead or exiting. A large process may need seconds to exit completely."""
        return is_ending(self.pid)

    def early_status(self) -> int:
        """The exit status of a process that is `ending`, as far as it can be known."""
        status = exit_status(self.pid)
        return -signal.SIGKILL if status is None else status

    def can_run(self) -> bool:
        """Whether any thread of the process may still run. A thread that has begun to exit never returns to user code.

        So once this is False, a killed process writes nothing more to shared memory, although its exit may take long.
        """
        try:
            threads = os.listdir(f"/proc/{self.pid}/task")
        except OSError:
            return False
        stats = [read_stat(f"{self.pid}/task/{thread}") for thread in threads]
        return any(stat is not None and stat.state not in "ZX" and not stat.flags & _EXITING for stat in stats)

    def kill(self) -> None:
        """Kill the process with SIGKILL, and send SIGTERM to its process group.

        The group may contain Python's resource tracker, which removes the named semaphores of the dead process. The
        tracker ignores SIGTERM and exits when it has finished. `kill_recorded` kills other processes that ignore
        SIGTERM.
        """
        if self._status is None:
            self.signal(signal.SIGKILL)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGTERM)

    def ended(self) -> bool:
        return self._status is not None or self._handle.wait(0)

    def reap(self) -> int | None:
        """The exit status, or None while the process runs. A negative status is the number of a signal."""
        if self._status is None and self.ended():
            self.kill()
            self._status = self._wait()
            self._handle.close()
        return self._status

    def wait(self) -> int:
        """Like `reap`, but blocks until the process has exited."""
        while (status := self.reap()) is None:
            self._handle.wait()
        return status


@contextlib.contextmanager
def blocking_reload_signals() -> Iterator[None]:
    """Processes that are started in this block, and their descendants, have `RELOAD_SIGNALS` blocked."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, RELOAD_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def spawn(
    name: str,
    command: Sequence[str],
    *,
    pass_fds: Sequence[int] = (),
    stdout: int | None = None,
    stderr: int | IO[bytes] | None = None,
    environment: Mapping[str, str] | None = None,
) -> Child:
    """Start ``command``. If it has secret flags, the child must call `secret_flags.restored`.

    Call this only in a thread that outlives the child: the kernel kills the child when that thread exits.
    """
    command, secrets = secret_flags.hidden(command)
    with blocking_reload_signals():
        popen = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            pass_fds=pass_fds,
            start_new_session=True,
            env={**(os.environ if environment is None else environment), **secrets, PARENT_ENV: str(os.getpid())},
        )
    return Child(name, popen.pid, popen.wait)


def adopted(name: str, pid: int) -> Child:
    """A child that another process forked, and that this one adopted when its parent exited (`adopt_orphans`)."""
    return Child(name, pid, lambda: os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))


def reap_adopted(own: Collection[int]) -> None:
    """Reap the exited children that are not in ``own``, which are adopted orphans.

    PID 1 of a container adopts all orphans, other processes only after `adopt_orphans`. An exited child in ``own``
    hides those that exited after it, and the kernel signals no exit twice. So call this at SIGCHLD, and again after a
    child in ``own`` was reaped.
    """
    try:
        while (ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
            if ended.si_pid in own:
                return
            os.waitpid(ended.si_pid, 0)
    except ChildProcessError:
        pass  # there are no children


def describe_exit(status: int) -> str:
    """Describe an exit status, such as ``killed by SIGKILL`` or ``exited with status 3``."""
    if status >= 0:
        return f"exited with status {status}"
    if status == -signal.SIGBUS:
        return "killed by SIGBUS, as when /dev/shm or a disk is full"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def record(directory: str, name: str, process: ProcessId) -> None:
    """Record ``process`` under ``name`` for `kill_recorded`, replacing an earlier record of that name."""
    temporary = f"{directory}/.{name}"
    # A full disk must not stop the caller, whose other children serve. The process still exits with its parent.
    with contextlib.suppress(OSError):
        os.makedirs(directory, mode=0o700, exist_ok=True)
        with open(temporary, "w", encoding="utf-8") as file:
            file.write(f"{process.pid} {process.start_ticks}")
        os.replace(temporary, f"{directory}/{name}")


def forget(directory: str, name: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(f"{directory}/{name}")


def recorded(directory: str, prefix: str = "", part: str = "") -> list[ProcessId]:
    """The recorded processes whose names begin with ``prefix`` and contain ``part``. They may have ended long ago."""
    try:
        names = os.listdir(directory)
    except FileNotFoundError:
        return []
    processes = []
    for name in names:
        if name.startswith(prefix) and part in name and not name.startswith("."):
            try:
                with open(f"{directory}/{name}", encoding="utf-8") as file:
                    pid, start_ticks = map(int, file.read().split())
            except (FileNotFoundError, ValueError):
                continue
            processes.append(ProcessId(pid, start_ticks))
    return processes


def _left_in_sessions(leaders: Iterable[ProcessId]) -> list[ProcessId]:
    """The processes that remain in the sessions of the recorded ``leaders``."""
    since = {leader.pid: leader.start_ticks for leader in leaders}
    for pid in list(since):
        now = identify(pid)
        if now is not None and now.start_ticks != since[pid]:
            del since[pid]  # another process has this pid now
    left = []
    for pid, stat in _all_processes():
        leader_start = since.get(stat.session)
        if stat.state not in "ZX" and leader_start is not None and stat.start_ticks >= leader_start:
            left.append(ProcessId(pid, stat.start_ticks))
    return left


def kill_recorded(directory: str, prefix: str = "", wait: float = 10.0) -> bool:
    """Kill all recorded processes whose names begin with ``prefix``, and what is left in their sessions.

    Recorded processes get SIGKILL immediately; the others get SIGTERM and a short grace period first. The caller is
    never killed. Returns whether all were gone within ``wait`` seconds.
    """
    leaders = recorded(directory, prefix)
    gone = _send(leaders, signal.SIGKILL, wait)
    if left := _left_in_sessions(leaders):
        gone = (_send(left, signal.SIGTERM, _TERM_GRACE_S) or _send(left, signal.SIGKILL, wait)) and gone
    return gone


def _send(processes: Iterable[ProcessId], number: int, wait: float) -> bool:
    """Send a signal to these processes, except to the caller.
    Returns whether they were gone within ``wait`` seconds."""
    with contextlib.ExitStack() as stack:
        handles = []
        for process in processes:
            if process.pid != os.getpid():
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    handle = stack.enter_context(contextlib.closing(ProcessHandle(*process)))
                    handles.append(handle)
                    handle.signal(number)
        deadline = clock.monotonic() + wait
        return all(handle.wait(max(0.0, deadline - clock.monotonic())) for handle in handles)
