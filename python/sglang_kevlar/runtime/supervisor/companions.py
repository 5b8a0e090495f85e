"""Processes that a plugin runs beside a group. They start as members do, but belong to no epoch."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes.process import forget, record
from sglang_kevlar.runtime.processes.run_dir import end_recorded
from sglang_kevlar.runtime.supervisor import group_files
from sglang_kevlar.runtime.supervisor.forkserver_client import ForkServerClient
from sglang_kevlar.runtime.supervisor.member import Member

OnStatus = Callable[[Member, dict[str, object]], None]
#: gets the process and its exit status
OnExit = Callable[[Member, int], None]


class Companions:
    def __init__(
        self,
        paths: Paths,
        launch_id: str,
        group: int,
        forks: ForkServerClient,
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
        write: Callable[[bytes], None],
    ) -> None:
        """``watch`` and ``unwatch`` add and remove a descriptor's handler in the supervisor's loop. ``write``: passes
        on a process's standard error.
        """
        self._paths = paths
        self._launch_id = launch_id
        self._group = group
        self._forks = forks
        self._watch = watch
        self._unwatch = unwatch
        self._write = write
        self._running: list[Member] = []

    @property
    def pids(self) -> set[int]:
        return {member.process.pid for member in self._running}

    def start(self, name: str, command: Sequence[str], on_status: OnStatus, on_exit: OnExit) -> Member:
        """Raises OSError."""
        member = Member(name, command, self._forks)
        self._running.append(member)
        record(self._paths.processes, self._record_name(member), member.process.identity)
        self._watch(member.process.exit_fd, partial(self._on_exit, member, on_status, on_exit))
        self._watch(member.ready_fd, partial(self._read_status, member, on_status))
        self._watch(member.stderr.fileno(), partial(self._read_stderr, member))
        return member

    def end(self) -> None:
        """Kill all, and wait a limited time for their exit. Call this after the supervisor's loop."""
        for member in self._running:
            member.process.kill()
        for member in list(self._running):
            self._remove(member)
            member.process.reap()

    def _record_name(self, member: Member) -> str:
        return f"g{self._group}.{member.record_name}"

    def _read_status(self, member: Member, on_status: OnStatus) -> None:
        for message in member.messages():
            on_status(member, message)
        if member.ready_closed:
            self._unwatch(member.ready_fd)

    def _read_stderr(self, member: Member) -> None:
        data = member.stderr.read()
        if data is None:
            self._unwatch(member.stderr.fileno())
        elif data:
            self._write(data)

    def _on_exit(self, member: Member, on_status: OnStatus, on_exit: OnExit) -> None:
        self._read_status(member, on_status)  # its last message may say more than its exit status
        while data := member.stderr.read():
            self._write(data)
        self._unwatch(member.process.exit_fd)
        status = member.process.wait()
        self._remove(member)
        on_exit(member, status)

    def _remove(self, member: Member) -> None:
        """With its children and its shared memory."""
        self._running.remove(member)
        self._unwatch(member.ready_fd)
        self._unwatch(member.stderr.fileno())
        member.close()
        if end_recorded(self._paths, self._record_name(member)):
            forget(self._paths.processes, self._record_name(member))
        group_files.remove_of_process(self._launch_id, self._group, member.process.pid)
