"""A process of a worker group, as its supervisor sees it: how it starts, what it reports, and when and why it exits."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterable, Iterator, Sequence

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE, member_record
from sglang_kevlar.core import clock
from sglang_kevlar.runtime.monitor.stacks import StackClient
from sglang_kevlar.runtime.processes.linux import open_threads
from sglang_kevlar.runtime.processes.process import THREAD_END_CHECKS, describe_exit, spawn
from sglang_kevlar.runtime.processes.status import StatusReader
from sglang_kevlar.runtime.supervisor.forkserver_client import ForkServerClient
from sglang_kevlar.runtime.supervisor.orders import Order, OrderWriter
from sglang_kevlar.runtime.supervisor.stderr import MemberStderr


class Member:
    """A rank or a detokenizer."""

    def __init__(self, name: str, command: Sequence[str], warm: ForkServerClient) -> None:
        """Fork the member with ``warm`` if possible, else spawn it. Raises OSError if no process can be created."""
        self.name = name
        #: the epoch that the process belongs to, or 0 if it has joined none yet
        self.epoch = 0
        #: whether the process serves in that epoch
        self.ready = False
        #: the message with which the process reported that it is ready
        self.init_info: dict[str, object] | None = None
        self.stderr = MemberStderr()
        self.stacks = StackClient()
        self._status = StatusReader()
        self._orders = OrderWriter()
        ready, stderr, orders = self._status.writer, self.stderr.writer, self._orders.reader
        stacks = self.stacks.theirs.fileno()
        forked = warm.fork(name, command, [stderr, stacks, ready, orders])
        if forked is not None:
            self._orders.release()  # a forked process waits until the supervisor knows its pid
        command = [*command, "--stacks-fd", str(stacks), "--ready-fd", str(ready), "--orders-fd", str(orders)]
        try:
            self.process = forked or spawn(name, command, pass_fds=[stacks, ready, orders], stderr=stderr)
        except OSError:
            self.close()
            raise
        finally:
            self.stderr.close_writer()
            self.stacks.theirs.close()
            self._orders.close_reader()
            os.close(ready)

    @property
    def ready_fd(self) -> int:
        return self._status.fileno()

    @property
    def ready_closed(self) -> bool:
        return self._status.closed

    @property
    def record_name(self) -> str:
        """The last part of the name under which this process is recorded in the run directory."""
        return member_record(self.name, self.process.pid)

    def join(self, order: Order) -> None:
        """Tell the process to join an epoch."""
        self.epoch, self.ready, self.init_info = order.epoch, False, None
        self._orders.send(order)

    def promote(self, order: Order) -> None:
        """Promote this member of a warm standby."""
        self._orders.send(order)

    def messages(self) -> Iterator[dict[str, object]]:
        """The messages that came since the last call. Those about earlier epochs are left out."""
        for message in self._status.read():
            if message.get("epoch", self.epoch) != self.epoch:
                continue
            if message.get("status") == "ready":
                self.ready, self.init_info = True, message
            yield message

    def describe_exit(self, status: int) -> str:
        """How the process exited, with the last error that it logged if that can be the cause."""
        name = f"{self.name} (pid {self.process.pid})"
        if status == EXIT_WEIGHTS_GONE:
            return f"{name} exited because the weight cache daemon that held its weights crashed"
        text = f"{name} {describe_exit(status)}"
        # If the process was killed from outside, its last error is unrelated. After SIGBUS, the last lines only list
        # modules.
        explained = status in (0, -signal.SIGKILL, -signal.SIGTERM, -signal.SIGBUS)
        quoted = "" if explained else self.stderr.last_error()
        return f"{text}: {quoted}" if quoted else text

    def close(self) -> None:
        self._status.close()
        self._orders.close()
        self.stderr.close()
        self.stacks.close()


def has_failed_by_itself(status: int) -> bool:
    """Whether a process with this exit status failed by itself, rather than being killed."""
    return status not in (-signal.SIGKILL, -signal.SIGTERM, EXIT_WEIGHTS_GONE)


class EarlyEnds:
    """Detects that a process is exiting, before the exit is complete, which takes long with much memory.

    It watches a few threads of each process, which exit immediately when the process is killed.
    """

    def __init__(
        self,
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
        on_ending: Callable[[Member], None],
    ) -> None:
        """``watch`` and ``unwatch`` add and remove a descriptor's handler in the supervisor's loop. ``on_ending`` is
        called with a member that is exiting.
        """
        self._watch = watch
        self._unwatch = unwatch
        self._on_ending = on_ending
        self._threads: set[int] = set()
        #: when to check which process
        self._checks: list[tuple[float, Member]] = []

    @property
    def next_deadline(self) -> float:
        return min((when for when, _ in self._checks), default=float("inf"))

    def begin(self, members: Iterable[Member]) -> None:
        """Watch these members, and no others."""
        self.end()
        for member in members:
            for thread in open_threads(member.process.pid):
                self._threads.add(thread)
                self._watch(thread, lambda thread=thread, member=member: self._on_thread_end(thread, member))  # type: ignore[misc]

    def end(self) -> None:
        for thread in self._threads:
            self._unwatch(thread)
            os.close(thread)
        self._threads.clear()
        self._checks.clear()

    def _on_thread_end(self, thread: int, member: Member) -> None:
        self._threads.discard(thread)
        self._unwatch(thread)
        os.close(thread)
        now = clock.monotonic()
        self._checks += [(now + delay, member) for delay in THREAD_END_CHECKS]

    def step(self) -> None:
        """Check the processes that are due."""
        now = clock.monotonic()
        due = [member for when, member in self._checks if when <= now]
        self._checks = [(when, member) for when, member in self._checks if when > now]
        for member in due:
            if member.process.ending():
                self._on_ending(member)
                return
