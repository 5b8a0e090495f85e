"""New processes under ``--reform on``, whose ranks load their weights before they create a scheduler.

Only such ranks can outlive their epoch, but SGLang loads in the other order. When a start fails that may be due to
this, the next start loads weights as SGLang does. If that start succeeds, the following ones do the same while the
circuit breaker is open.
"""

from __future__ import annotations

from sglang_kevlar.core.circuit_breaker import CircuitBreaker
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd, M
from sglang_kevlar.runtime.supervisor.new_processes import NewProcesses

#: With this flag a rank loads its weights within its epoch, as in SGLang, and exits with that epoch.
IN_PLACE = "--in-place"


class PreloadingProcesses(NewProcesses[M]):
    def __init__(self, group: EpochController[M]) -> None:
        super().__init__(group)
        self.breaker = CircuitBreaker(failures=1)
        #: whether the group became ready with weights loaded first, and no such start has failed since
        self.is_proved = False
        #: whether the last start failed, perhaps because weights were loaded first
        self._is_suspect = False
        #: whether the ranks of the last start load their weights when SGLang does
        self.loads_in_place = False

    def _start_members(self) -> None:
        group = self.group
        self.loads_in_place = self._is_suspect or self.suspended_s > 0
        is_retry = not self.loads_in_place and self.breaker.failures > 0
        group.fork_server.begin(cold=is_retry)
        if is_retry:
            group.log(f"epoch {group.epoch}: weights are loaded first again, after {in_a_row(self.breaker)}")
        group.fill({}, [IN_PLACE] if self.loads_in_place else [])

    def on_ready(self, now: float) -> None:
        if self.group.method is not self:
            return
        if self._is_suspect:
            self._is_suspect = False
            self.breaker.failed(now)
            self.group.log(self.describe_suspension())
        elif not self.loads_in_place:
            self.breaker.succeeded()
            self.is_proved = True

    def record(self, end: EpochEnd) -> None:
        super().record(end)
        if self.group.served_s is None and end.by_itself:
            # If loading weights first has worked before, it is suspected only after a second failure. If the start also
            # fails without it, it was not the cause.
            has_loaded_first = not self.loads_in_place
            self._is_suspect = has_loaded_first and not self.is_proved
            self.is_proved = self.is_proved and not has_loaded_first

    def describe_suspension(self) -> str:
        effect = "weights are not loaded first, and no rank outlives an epoch"
        return f"for {self.suspended_s:.0f} s {effect}, because {in_a_row(self.breaker)}"

    def forget(self) -> bool:
        self._is_suspect = False
        return super().forget()

    def may_fix_failed_start(self) -> bool:
        return self._is_suspect or super().may_fix_failed_start()


def in_a_row(breaker: CircuitBreaker) -> str:
    return "1 failed" if breaker.failures == 1 else f"{breaker.failures} in a row failed"
