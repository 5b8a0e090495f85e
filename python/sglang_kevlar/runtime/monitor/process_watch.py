"""Monitors one process of a worker group: whether it is alive, its heartbeat, and how much CPU time it gets."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterable

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import CPU_SAMPLE_INTERVAL_S, is_in_long_phase, may_wait_for_compiler
from sglang_kevlar.core.group_messages import ProcessRef
from sglang_kevlar.core.heartbeat import CpuTime, Heartbeat, Observation, Phase
from sglang_kevlar.runtime.monitor.compilers import CompilerWatch
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.processes.linux import ProcessHandle, open_threads, split_stat
from sglang_kevlar.runtime.processes.process import DYING, children, times_run

_TICK_S = 1.0 / os.sysconf("SC_CLK_TCK")
#: how many threads of a process, and how many of its descendants, are counted for its CPU time
_MAX_THREADS = 512
_MAX_PROCESSES = 256


class ProcessWatch:
    """A handle to exactly the process that a ``ProcessRef`` names, and never to a later one with the same pid.

    ``heartbeat``: path of the heartbeat page, which need not exist yet; None for a process without one. Raises
    ProcessLookupError if the process is dead, and another OSError if it cannot be watched.
    """

    def __init__(self, ref: ProcessRef, heartbeat: str | None = None) -> None:
        self.ref = ref
        self._handle = ProcessHandle(ref.pid, ref.start_ticks)
        #: becomes readable when the process has exited
        self.exit_fd = self._handle.exit_fd
        self.sampled_at = 0.0
        #: each becomes readable when a thread exits (`watch_threads`)
        self.thread_pidfds: set[int] = set()
        self._reader = HeartbeatReader(heartbeat) if heartbeat is not None else None
        self._beat: Heartbeat | None = None
        try:
            self._stat = os.open(f"/proc/{ref.pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            self._handle.close()
            raise ProcessLookupError(f"{ref.name} (pid {ref.pid}) is gone") from None
        except OSError:
            self._handle.close()
            raise
        fields = self._fields()
        if fields is None or int(fields[19]) != ref.start_ticks or self._is_dead(fields):
            self.close()
            raise ProcessLookupError(f"{ref.name} (pid {ref.pid}) is gone")

    def close(self) -> None:
        self._handle.close()
        for fd in (self._stat, *self.thread_pidfds):
            if fd >= 0:
                os.close(fd)
        self.thread_pidfds.clear()
        self.exit_fd = self._stat = -1
        if self._reader is not None:
            self._reader.close()

    def watch_threads(self) -> set[int]:
        """Watch a few threads (`open_threads`), and return their pidfds. When a thread exits, check `state`."""
        opened = open_threads(self.ref.pid)
        self.thread_pidfds |= opened
        return opened

    def forget_thread(self, pidfd: int) -> None:
        self.thread_pidfds.discard(pidfd)
        os.close(pidfd)

    def state(self) -> str:
        """State letter of /proc/PID/stat ("T": stopped, "t": stopped by a debugger). "X" stands for a process that is
        dead or about to be."""
        fields = self._fields()
        if fields is None or self._is_dead(fields):
            return "X"
        return fields[0].decode()

    def heartbeat(self) -> tuple[Heartbeat | None, bool]:
        """The last heartbeat, or None if there was none yet; and whether it is new since the last call."""
        if self._reader is None:
            return None, False
        before, self._beat = self._beat, self._reader.read()
        return self._beat, self._beat != before

    def cpu_time(self) -> CpuTime:
        """CPU time of the process and its descendants. A rank may wait for a compiler that it has started (JIT
        kernels).

        On a kernel without schedstat the waiting time is 0.
        """
        run, waits = 0, {}
        pids = [self.ref.pid]
        for pid in pids:  # this list grows in the loop by the children of each process
            fields = self._fields() if pid == self.ref.pid else _stat_fields(pid)
            if fields is None:
                continue
            # This includes reaped children, so the sum does not fall when a compiler has finished.
            run += sum(map(int, fields[11:15]))
            for task in _tasks(pid):
                waits[int(os.path.basename(task))] = _schedstat_wait(task) / 1e9
                pids += _children(task)[: _MAX_PROCESSES - len(pids)]
        return CpuTime(run * _TICK_S, waits)

    def kill(self) -> None:
        """Send SIGKILL. Nothing happens if the process is dead."""
        with contextlib.suppress(ProcessLookupError):
            self._handle.signal(signal.SIGKILL)

    def _fields(self) -> list[bytes] | None:
        """The fields of /proc/PID/stat from the state on; None if the process is gone."""
        try:
            return split_stat(os.pread(self._stat, 1024, 0))
        except ProcessLookupError:
            return None

    @staticmethod
    def _is_dead(fields: list[bytes]) -> bool:
        return fields[0] in (b"Z", b"X") or bool(int(fields[6]) & DYING)


def observe(
    processes: Iterable[ProcessWatch],
    args: KevlarArgs,
    now: float,
    leave_out: Phase | None = None,
    compilers: CompilerWatch | None = None,
) -> tuple[Observation, list[ProcessRef]]:
    """Sample all processes of an epoch. Returns the observation for `EpochWatch`, and the dead processes.

    Heartbeats in the phase ``leave_out`` are omitted.
    """
    beats: dict[str, Heartbeat] = {}
    cpu: dict[str, CpuTime] = {}
    stopped: dict[str, int] = {}
    traced, dead = set(), []
    for process in processes:
        name = process.ref.name
        beat, _ = process.heartbeat()
        # A new heartbeat does not prove that the process is alive: it may have crashed right after the write.
        state = process.state()
        if state == "X":
            dead.append(process.ref)
        elif state == "T":
            stopped[name] = times_run(process.ref.pid)
        elif state == "t":
            traced.add(name)
        if beat is None or beat.phase is leave_out:
            continue
        beats[name] = beat
        if now - process.sampled_at >= CPU_SAMPLE_INTERVAL_S and is_in_long_phase(beat, args, now):
            cpu[name] = process.cpu_time()
            process.sampled_at = now
    compiling = (
        compilers is not None
        and any(may_wait_for_compiler(beat, args, now) for beat in beats.values())
        and compilers.is_compiling(now)
    )
    return Observation(beats, frozenset(stopped), cpu, frozenset(traced), stopped, compiling), dead


def _stat_fields(pid: int) -> list[bytes] | None:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return split_stat(file.read())
    except OSError:
        return None


def _tasks(pid: int) -> list[str]:
    """The directories in /proc of all threads of a process."""
    try:
        return [f"/proc/{pid}/task/{task}" for task in os.listdir(f"/proc/{pid}/task")[:_MAX_THREADS]]
    except OSError:
        return []


def _schedstat_wait(task: str) -> int:
    """For how many nanoseconds a thread was ready to run but had no CPU."""
    try:
        with open(f"{task}/schedstat", "rb") as file:
            return int(file.read().split()[1])
    except (OSError, IndexError):
        return 0


def _children(task: str) -> list[int]:
    """The processes that a thread started.

    If the kernel has no per-thread list, the main thread gets the children of all threads.
    """
    try:
        with open(f"{task}/children", "rb") as file:
            return [int(pid) for pid in file.read().split()]
    except FileNotFoundError:
        process, _, thread = task.removeprefix("/proc/").partition("/task/")
        return children(int(process)) if thread == process else []
    except OSError:
        return []
