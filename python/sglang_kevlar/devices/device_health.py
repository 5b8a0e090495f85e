"""A host's record of one device, and the rule for when its devices are tested. Nothing here does I/O."""

from __future__ import annotations

import msgspec

from sglang_kevlar.devices.device_check import Result
from sglang_kevlar.devices.protocol import Command, DeviceReport, GroupHealth
from sglang_kevlar.devices.quarantine import Quarantine

#: One failure is a crash. After this many in a row, or after a hardware error, the group's devices are tested.
REPEATED_FAILURES = 2
#: A restart that takes twice as long as the last start, plus this, may hang on a device.
SLOW_RESTART_MARGIN_S = 60.0
#: the least time between two tests of a device that has passed, however often its group fails
MIN_TEST_INTERVAL_S = 10.0


class DeviceHealth:
    def __init__(self, report: DeviceReport, now: float) -> None:
        """``report``: the first one, or the last one of an earlier agent."""
        self.report = report
        self.memory_bytes = 0
        #: when the last finished test began
        self.tested_at = float("-inf")
        self._quarantine = Quarantine()
        if report.state in ("failed", "corrupt"):
            self._quarantine.on_failure(report.reason, now)

    def is_test_due(self, group: GroupHealth | None, now: float) -> bool:
        """``group``: the one that uses the device. A test needs memory, so it never runs beside a serving rank."""
        if group is not None and group.is_ready:
            if self.report.state in ("testing", "failed"):
                self._on_success(now)
            return False
        if self.report.is_quarantined:
            return now >= self._quarantine.next_test_at
        if group is not None and self.tested_at < group.failed_at and now - self.tested_at > MIN_TEST_INTERVAL_S:
            is_slow = group.failures and now - group.since > 2 * group.start_s + SLOW_RESTART_MARGIN_S
            has_moved_in_vain = group.revision and group.faults.count and not group.was_ready
            if group.failures >= REPEATED_FAILURES or group.faults.is_hardware or has_moved_in_vain or is_slow:
                self._change(state="testing")
        return self.report.state == "testing"

    def on_result(self, result: Result, began_at: float, now: float) -> None:
        is_first, self.tested_at = self.tested_at == float("-inf"), began_at
        self.memory_bytes = result.memory_bytes or self.memory_bytes
        if self.report.state == "ordered":
            return
        if is_first and result.verdict == "failed" and self.report.state == "testing":
            return  # no failure of a group supports this result, so a second test has to
        if result.verdict in ("failed", "corrupt"):
            self._quarantine.on_failure(result.reason, now)
            self._change(state="corrupt" if self.report.is_barred else result.verdict, reason=result.reason)
            self._change(is_confirmed=result.is_confirmed)
        elif result.verdict == "inconclusive" and self.report.is_quarantined:
            self._quarantine.on_inconclusive(now)
        else:
            self._on_success(now)

    def on_command(self, command: Command) -> None:
        """A release also clears the device's record of earlier failures."""
        if command.id == self.report.command:
            return
        self._quarantine = Quarantine()
        if command.reason:
            self._change(state="ordered", reason=command.reason)
        elif self.report.is_quarantined:
            self._change(state="testing", reason="")
        self._change(command=command.id, is_confirmed=False)

    def _on_success(self, now: float) -> None:
        self._quarantine.on_success(now)
        self._change(is_confirmed=False)
        if self._quarantine.reason:
            self._change(reason=f"it passes its tests, but has failed repeatedly: {self._quarantine.reason}")
        else:
            self._change(state="healthy", reason="")

    def _change(self, **fields: object) -> None:
        self.report = msgspec.structs.replace(self.report, **fields)
