"""A process of a worker group, as its supervisor sees it: how it is started, what it reports, when and why it ended."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE, member_record
from sglang_kevlar.runtime.processes.process import THREAD_END_CHECKS, describe_exit, open_threads, spawn
from sglang_kevlar.runtime.processes.status import StatusReader
from sglang_kevlar.runtime.supervisor.forkserver_client import ForkServerClient
from sglang_kevlar.runtime.supervisor.orders import Order, OrderWriter
from sglang_kevlar.runtime.supervisor.stderr import MemberStderr


class Member:
    """A rank or a detokenizer."""

    def __init__(self, name: str, command: Sequence[str], warm: ForkServerClient) -> None:
        """Raises OSError if there cannot be another process."""
        self.name = name
        #: the epoch that the process belongs to, or 0 if it has joined none yet
        self.epoch = 0
        #: whether the process serves in that epoch
        self.ready = False
        #: whether it has ever served
        self.has_served = False
        #: the message with which the process reported that it is ready
        self.init_info: dict[str, object] | None = None
        self.stderr = MemberStderr()
        self._status = StatusReader()
        self._orders = OrderWriter()
        ready, stderr, orders = self._status.writer, self.stderr.writer, self._orders.reader
        forked = warm.fork(name, command, stderr, ready, orders)
        if forked is not None:
            self._orders.let_go()  # a forked process waits for this, until we know its pid
        command = [*command, "--ready-fd", str(ready), "--orders-fd", str(orders)]
        try:
            self.process = forked or spawn(name, command, pass_fds=[ready, orders], stderr=stderr)
        except OSError:
            self.close()
            raise
        finally:
            self.stderr.close_writer()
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

    def let_go_on(self, order: Order) -> None:
        """The epoch has ended that served while this process joined its own."""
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
        """How the process ended. The last error that it wrote is included, if that can be the reason."""
        who = f"{self.name} (pid {self.process.pid})"
        if status == EXIT_WEIGHTS_GONE:
            return f"{who} ended because the weight cache daemon died, which held its weights"
        told = f"{who} {describe_exit(status)}"
        # If the process was killed from outside, its last error has nothing to do with its end.
        # Behind SIGBUS, the last lines only list modules.
        explained = status in (0, -signal.SIGKILL, -signal.SIGTERM, -signal.SIGBUS)
        quoted = "" if explained else self.stderr.last_error()
        return f"{told}: {quoted}" if quoted else told

    def close(self) -> None:
        self._status.close()
        self._orders.close()
        self.stderr.close()


class EarlyEnds:
    """Sees that a process ends, before all of it has ended. That takes long for one with much memory.

    A few threads of each process are watched, which end at once when the process is killed.
    """

    def __init__(
        self,
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
        on_ending: Callable[[Member], None],
    ) -> None:
        """``watch`` lets a function be called when a file descriptor is readable, and ``unwatch`` ends that."""
        self._watch = watch
        self._unwatch = unwatch
        self._on_ending = on_ending
        self._threads: set[int] = set()
        #: when to look at which process
        self._looks: list[tuple[float, Member]] = []

    @property
    def next_deadline(self) -> float:
        return min((when for when, _ in self._looks), default=float("inf"))

    def begin(self, members: Iterable[Member]) -> None:
        """These processes serve now, and no others."""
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
        self._looks.clear()

    def _on_thread_end(self, thread: int, member: Member) -> None:
        self._threads.discard(thread)
        self._unwatch(thread)
        os.close(thread)
        now = time.monotonic()
        self._looks += [(now + delay, member) for delay in THREAD_END_CHECKS]

    def step(self) -> None:
        """Look at the processes for which it is time."""
        now = time.monotonic()
        due = [member for when, member in self._looks if when <= now]
        self._looks = [(when, member) for when, member in self._looks if when > now]
        for member in due:
            if member.process.ending():
                self._on_ending(member)
                return
