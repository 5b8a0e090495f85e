"""Starts members of a group by forking the template (`runtime.supervisor.forkserver`), and decides when that is better
not done."""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Sequence

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.runtime.processes.process import Child, adopted, spawn
from sglang_kevlar.runtime.supervisor.forkserver import ARROW, MESSAGE_LIMIT, OMP_ENV, TORCH

#: seconds that the template has to answer. A fork takes some milliseconds.
_ANSWER = 5.0
#: A template that dies is replaced after the first number of seconds, and after longer times if that happens again. The
#: second number is the longest.
_REPLACE = (1.0, 60.0)


class ForkServerClient:
    """The supervisor's side of the template.

    A *warm* start forks the template, and a *cold* one starts Python anew. If something does not survive the fork, the
    member fails to start. So after a warm start that failed, the next one is cold. If that succeeds, the fork may have
    been to blame. If the same happens again, starts are cold for some time.
    """

    def __init__(
        self,
        template: Sequence[str] | None,
        patience: float,
        log: Callable[[str], None],
        watch: Callable[[int, Callable[[], None]], None],
        unwatch: Callable[[int], None],
    ) -> None:
        """``template`` is the template's command line, or None if all starts are to be cold. ``patience`` is how many
        seconds its imports may take.

        ``watch`` lets a function be called when a file descriptor is readable, and ``unwatch`` ends that.
        """
        self._template = template
        self._patience = patience
        self._log = log
        self._watch = watch
        self._unwatch = unwatch
        self._backoff = Backoff(*_REPLACE)
        self._child: Child | None = None
        self._channel: socket.socket | None = None
        self._ready_at: float | None = None
        self._deadline = float("inf")
        #: when to start the next template, in monotonic seconds
        self._due = float("inf") if template is None else 0.0
        #: whether the current epoch began with a warm start
        self.warm = False
        #: whether the last start was warm and failed
        self.suspect = False
        self._trust = CircuitBreaker()

    # -- for the supervisor's loop

    @property
    def pids(self) -> set[int]:
        return set() if self._child is None else {self._child.pid}

    @property
    def importing(self) -> bool:
        """Whether the template is still importing. To wait for it is then faster than a cold start."""
        return not self.suspect and self._child is not None and self._ready_at is None

    @property
    def next_deadline(self) -> float:
        return min(self._deadline, self._due)

    def step(self) -> Child | None:
        """End a template that takes too long, or start one when it is time.

        Returns a template that was just started.
        """
        now = time.monotonic()
        if now >= self._deadline and self._channel is not None and select.select([self._channel], [], [], 0)[0]:
            self._on_message()  # it answered in time, but this process did not get to run
        elif now >= self._deadline:
            self._discard(f"its imports take longer than {self._patience:g} s")
        if now < self._due:
            return None
        try:
            return self._start(now)
        except OSError as error:
            self._discard(f"it cannot be started: {error}")
            return None

    def end(self) -> None:
        """Kill the template. The members that it has forked go on."""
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
        """To be called when an epoch begins. With ``cold``, its start is cold, because it tries something else that may
        fail: if both were tried at once, nobody would know which one failed."""
        self.warm = self._ready_at is not None and not self.suspect and not cold

    def fork(self, name: str, command: Sequence[str], stderr: int, ready: int, orders: int) -> Child | None:
        """Fork a member, which runs ``command``, a Python module. Returns None if the member has to be started cold.

        The member begins when it gets one byte (`orders.OrderWriter.let_go`).
        """
        if not self.warm or self._channel is None:
            return None
        python, option, module, *argv = command
        assert (python, option) == (sys.executable, "-m")
        request = json.dumps({"module": module, "argv": argv}).encode()
        try:
            socket.send_fds(self._channel, [request], [stderr, ready, orders])
            answer = self._receive()
            if isinstance(pid := answer.get("pid"), int):
                return adopted(name, pid)
            reason = str(answer.get("error", "no answer"))
        except OSError as error:
            reason = str(error)
        self._discard(f"it does not fork: {reason}")
        return None

    def succeeded(self) -> None:
        """To be called when the epoch is ready."""
        now = time.monotonic()
        if self.suspect:
            self._trust.failed(now)
            if self._trust.is_open(now):
                rest = self._trust.open_until - now
                why = (
                    f"{self._trust.failures} warm starts in a row failed, and each succeeded when it was repeated cold"
                )
                self._log(f"starts are cold for {rest:.0f} s, with all imports: {why}")
                self.end()
                self._due = self._trust.open_until
        elif self.warm:
            self._trust.worked()
        self.suspect = False

    def failed(self) -> None:
        """To be called when the epoch failed before it was ready, and nobody had ended it from outside."""
        # If this was a cold start, the fork is not to blame.
        self.suspect = self.warm

    def forget(self) -> bool:
        """Allow warm starts again, because an operator may have removed the cause. Returns whether they were off."""
        aside = self._trust.is_open(time.monotonic())
        if aside:
            self._due = 0.0
        self._trust.worked()
        self.suspect = False
        return aside

    # -- the template

    def _start(self, now: float) -> Child:
        assert self._template is not None
        self._due = float("inf")
        self._deadline = now + self._patience
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        ours.settimeout(_ANSWER)
        command = [*self._template, "--channel-fd", str(theirs.fileno())]
        environment = {**ARROW, **os.environ, **TORCH, OMP_ENV: os.environ.get("OMP_NUM_THREADS", "")}
        child = self._child = spawn("template", command, pass_fds=[theirs.fileno()], environment=environment)
        theirs.close()
        self._channel = ours
        self._watch(ours.fileno(), self._on_message)
        return child

    def _on_message(self) -> None:
        """The template has reported that it is ready, or that it cannot be forked, or it has died."""
        message = self._receive()
        if message.get("ready"):
            self._ready_at, self._deadline = time.monotonic(), float("inf")
        elif reason := message.get("unfit"):
            self._give_up(str(reason))
        else:
            self._discard("it ended")

    def _receive(self) -> dict[str, object]:
        """The template's next message. Empty if none came, or one that cannot be read."""
        assert self._channel is not None
        try:
            message = json.loads(self._channel.recv(MESSAGE_LIMIT) or b"{}")
        except (OSError, ValueError):
            return {}
        return message if isinstance(message, dict) else {}

    def _discard(self, reason: str) -> None:
        """End this template, and start another one later. Until then, starts are cold."""
        now = time.monotonic()
        delay = self._backoff.failed(0.0 if self._ready_at is None else now - self._ready_at)
        self._log(f"template given up: {reason}; another one in {delay:g} s")
        self.end()
        self._due = now + delay

    def _give_up(self, reason: str) -> None:
        self._log(f"starts are cold from now on, with all imports: {reason}")
        self.end()
