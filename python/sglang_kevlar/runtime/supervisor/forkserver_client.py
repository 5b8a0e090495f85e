"""Starts the members of a group through the fork server (`runtime.supervisor.forkserver`), and decides when to start
them cold instead.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence

from sglang_kevlar.core import clock
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.runtime.processes.process import Child, adopted, spawn
from sglang_kevlar.runtime.supervisor.forkserver import ARROW, MAX_MESSAGE_BYTES, OMP_ENV, TORCH

#: how long the fork server has to reply. A fork takes a few milliseconds.
_REPLY_TIMEOUT_S = 5.0
#: the first and the longest delay before a failed fork server is replaced
_RESTART_BACKOFF_S = (1.0, 60.0)


class ForkServerClient:
    """The supervisor's side of the fork server.

    A *warm* start forks the fork server, and a *cold* start runs a new interpreter. If something does not survive the
    fork, the member fails to start. So a failed warm start is followed by a cold one. If that succeeds, the fork may
    have been the cause. If the same happens again, a circuit breaker opens, and starts are cold until it closes.
    """

    def __init__(
        self,
        command: Sequence[str] | None,
        import_timeout: float,
        log: Callable[[str], None],
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
    ) -> None:
        """``command``: the fork server's command line; None if all starts are cold. ``import_timeout``: seconds that
        its imports may take. ``watch`` and ``unwatch`` add and remove a descriptor's handler in the supervisor's loop.
        """
        self._command = command
        self._import_timeout = import_timeout
        self._log = log
        self._watch = watch
        self._unwatch = unwatch
        self._backoff = Backoff(*_RESTART_BACKOFF_S)
        self._child: Child | None = None
        self._channel: socket.socket | None = None
        self._ready_at: float | None = None
        self._deadline = float("inf")
        #: when to start the next fork server, in monotonic seconds
        self._due = float("inf") if command is None else 0.0
        #: whether the current epoch began with a warm start
        self.warm = False
        #: whether the last start was warm and failed
        self.suspect = False
        self._breaker = CircuitBreaker()

    def hand_to(
        self,
        log: Callable[[str], None],
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
    ) -> None:
        """Another supervisor of this process takes over."""
        self._log, self._watch, self._unwatch = log, watch, unwatch
        self.forget()  # starts have failed because of the devices that the group now leaves
        if self._channel is not None:
            watch(self._channel.fileno(), self._on_message)

    # -- for the supervisor's loop

    @property
    def pids(self) -> set[int]:
        return set() if self._child is None else {self._child.pid}

    @property
    def importing(self) -> bool:
        """Whether the fork server is still importing. Waiting for it is then faster than a cold start."""
        return not self.suspect and self._child is not None and self._ready_at is None

    @property
    def next_deadline(self) -> float:
        return min(self._deadline, self._due)

    def step(self) -> Child | None:
        """Kill a fork server that has timed out, or start one when it is due. Returns one that was just started."""
        now = clock.monotonic()
        if now >= self._deadline and self._channel is not None and select.select([self._channel], [], [], 0)[0]:
            self._on_message()  # the reply came in time, but this process was not scheduled
        elif now >= self._deadline:
            self._discard(f"its imports take longer than {self._import_timeout:g} s")
        if now < self._due:
            return None
        try:
            return self._start(now)
        except OSError as error:
            self._discard(f"it cannot be started: {error}")
            return None

    def end(self) -> None:
        """Kill the fork server. The members that it has forked keep running."""
        self._due = self._deadline = float("inf")
        if self._child is not None and self._channel is not None:
            self._unwatch(self._channel.fileno())
            self._channel.close()
            self._child.kill()
            while self._child.reap() is None:
                time.sleep(0.001)
        self._child = self._channel = self._ready_at = None

    # -- for starts

    def begin(self, cold: bool = False) -> None:
        """Choose a warm or a cold start. Call this when an epoch begins.

        ``cold``: force a cold start, because the epoch retries something else that may fail. With both at once, a
        failure could not be attributed.
        """
        self.warm = self._ready_at is not None and not self.suspect and not cold

    def fork(self, name: str, command: Sequence[str], descriptors: Sequence[int]) -> Child | None:
        """Fork a member, which runs ``command``, a Python module. Returns None if the member has to be started cold.

        ``descriptors``: see `forkserver`. The member begins when it gets one byte (`orders.OrderWriter.release`).
        """
        if not self.warm or self._channel is None:
            return None
        python, option, module, *argv = command
        assert (python, option) == (sys.executable, "-m")
        request = json.dumps({"module": module, "argv": argv}).encode()
        try:
            socket.send_fds(self._channel, [request], descriptors)
            reply = self._receive()
            if isinstance(pid := reply.get("pid"), int):
                return self._adopt(name, pid)
            reason = str(reply.get("error", "no reply"))
        except OSError as error:
            reason = str(error)
        self._discard(f"it does not fork: {reason}")
        return None

    def _adopt(self, name: str, pid: int) -> Child | None:
        """None if the member has not become this process's child. gVisor may accept a subreaper, and ignore it."""
        stat = linux.read_stat(pid)
        if stat is None or stat.parent == os.getpid():
            return adopted(name, pid)
        linux.send_signal(linux.ProcessId(pid, stat.start_ticks), signal.SIGKILL)
        self.warm = False
        self._give_up("this host does not let a process adopt orphans (PR_SET_CHILD_SUBREAPER)")
        return None

    def succeeded(self) -> None:
        """To be called when the epoch is ready."""
        now = clock.monotonic()
        if self.suspect:
            self._breaker.failed(now)
            if self._breaker.is_open(now):
                rest = self._breaker.open_until - now
                why = f"{self._breaker.failures} warm starts in a row failed, and each succeeded when retried cold"
                self._log(f"starts are cold for {rest:.0f} s, with all imports: {why}")
                self.end()
                self._due = self._breaker.open_until
        elif self.warm:
            self._breaker.succeeded()
        self.suspect = False

    def failed(self) -> None:
        """Call this when the epoch failed by itself before it was ready."""
        # If this was a cold start, the fork is not to blame.
        self.suspect = self.warm

    def forget(self) -> bool:
        """Allow warm starts again, because an operator may have removed the cause. Returns whether they were off."""
        was_open = self._breaker.is_open(clock.monotonic())
        if was_open:
            self._due = 0.0
        self._breaker.succeeded()
        self.suspect = False
        return was_open

    # -- the fork server process

    def _start(self, now: float) -> Child:
        assert self._command is not None
        self._due = float("inf")
        self._deadline = now + self._import_timeout
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.settimeout(_REPLY_TIMEOUT_S)
        command = [*self._command, "--channel-fd", str(theirs.fileno())]
        environment = {**ARROW, **os.environ, **TORCH, OMP_ENV: os.environ.get("OMP_NUM_THREADS", "")}
        child = self._child = spawn("template", command, pass_fds=[theirs.fileno()], environment=environment)
        theirs.close()
        self._channel = ours
        self._watch(ours.fileno(), self._on_message)
        return child

    def _on_message(self) -> None:
        """The fork server has reported that it is ready or cannot be forked, or it has exited."""
        message = self._receive()
        if message.get("ready"):
            self._ready_at, self._deadline = clock.monotonic(), float("inf")
        elif reason := message.get("unfit"):
            self._give_up(str(reason))
        else:
            self._discard("it exited")

    def _receive(self) -> dict[str, object]:
        """The fork server's next message. Empty if none came, or if it is malformed."""
        assert self._channel is not None
        try:
            message = json.loads(self._channel.recv(MAX_MESSAGE_BYTES) or b"{}")
        except (OSError, ValueError):
            return {}
        return message if isinstance(message, dict) else {}

    def _discard(self, reason: str) -> None:
        """Kill this fork server, and start another one later. Until then, starts are cold."""
        now = clock.monotonic()
        delay = self._backoff.failed(0.0 if self._ready_at is None else now - self._ready_at)
        self._log(f"fork server discarded: {reason}; next start in {delay:g} s")
        self.end()
        self._due = now + delay

    def _give_up(self, reason: str) -> None:
        self._log(f"starts are cold from now on, with all imports: {reason}")
        self.end()
