"""Detects a stuck scheduler: its loop runs, but it admits none of the requests that wait.

Heartbeats do not show this, and SGLang checks its pools for leaks only while its queue is empty. Requests may also wait
for good reasons, such as an adapter, a prefetch or KV that sessions pin. So after --hang-timeout without a batch, the
watch looks for evidence: slots that nothing accounts for, or a minimal request that is not admitted either.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.messages import ADMISSION_PROBE_RID
from sglang_kevlar.worker.poison_bisect import harmless

#: The probe has failed after both: SGLang may delay a prefill by some iterations, and a process may be stopped.
PROBE_TIMEOUT_S, PROBE_ITERATIONS = 5.0, 1000


class SchedulerStuckError(Exception):
    """All ranks that have the waiting requests raise this in the same step."""


@dataclass
class StuckReq:
    """The first rank's verdict, for its broadcast."""

    evidence: str


class StuckWatch:
    """Runs on a rank that receives requests."""

    def __init__(self, hang_timeout_s: float) -> None:
        self._hang_timeout_s = hang_timeout_s
        #: for the next broadcast: the probe, or a `StuckReq`
        self.messages: list[Any] = []
        #: since when requests have waited without a batch; None while none waits
        self._since: float | None = None
        self._forward_ct = 0
        #: when the probe was sent; None before that
        self._probed_at: float | None = None
        self._iterations_since_probe = 0

    def restart(self) -> None:
        """The time so far does not count."""
        self._since = None
        self._probed_at = None

    def on_idle(self, scheduler: Any, now: float) -> None:
        """An iteration has run no batch, and no connector has work."""
        has_run = scheduler.forward_ct != self._forward_ct
        self._forward_ct = scheduler.forward_ct
        if has_run or not scheduler.waiting_queue:
            self.restart()
        elif self._since is None:
            self._since = now
        elif self._probed_at is not None:
            self._check_probe(scheduler, now - self._probed_at)
        elif now - self._since >= self._hang_timeout_s:
            self._look_for_evidence(scheduler, now)

    def _look_for_evidence(self, scheduler: Any, now: float) -> None:
        is_memory_released = bool(scheduler.weight_updater.offload_tags)
        if is_memory_released or not scheduler.is_fully_idle(ignore_waiting=True):
            self.restart()
        elif leak := scheduler_api.find_leak(scheduler):
            self._declare_stuck(f"nothing accounts for some KV slots: {leak}")
        elif scheduler.session_controller.sessions:
            self.restart()  # they may pin what even the probe needs
        else:
            self._send_probe(scheduler, now)

    def _send_probe(self, scheduler: Any, now: float) -> None:
        waiting = (req.__dict__.get("kevlar_message") for req in scheduler.waiting_queue)
        if (message := next(filter(None, waiting), None)) is not None and not _has_probe(scheduler):
            probe = harmless(message)
            probe.rid = ADMISSION_PROBE_RID
            self.messages.append(probe)
        self._probed_at = now
        self._iterations_since_probe = 0

    def _check_probe(self, scheduler: Any, waited_s: float) -> None:
        self._iterations_since_probe += 1
        if waited_s < PROBE_TIMEOUT_S or self._iterations_since_probe < PROBE_ITERATIONS:
            return
        if _has_probe(scheduler) and not scheduler.session_controller.sessions:
            self._declare_stuck("a probe of two tokens is not admitted either")
        else:
            self.restart()

    def _declare_stuck(self, evidence: str) -> None:
        waited = f"requests wait, but no batch has run for {self._hang_timeout_s:g} s (--hang-timeout)"
        self.messages.append(StuckReq(f"{waited}, and {evidence}"))
        self.restart()


def _has_probe(scheduler: Any) -> bool:
    return any(req.rid == ADMISSION_PROBE_RID for req in scheduler.waiting_queue)


def raise_if_stuck(messages: list[Any]) -> None:
    for message in messages:
        if isinstance(message, StuckReq):
            raise SchedulerStuckError(message.evidence)
