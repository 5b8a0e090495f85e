"""The test of a device, in its real process, and when it runs."""

from __future__ import annotations

import time

import pytest

from kevlar_testing.waiting import eventually
from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import device_check, faults
from sglang_kevlar.devices.device_check import DeviceCheck, Result
from sglang_kevlar.devices.device_health import DeviceHealth
from sglang_kevlar.devices.protocol import DeviceReport, GroupHealth

pytestmark = pytest.mark.gate


@pytest.mark.parametrize(
    ("fault", "verdict", "reason"),
    [
        (None, "passed", ""),
        ("dead", "failed", "uncorrectable ECC"),
        ("busy", "inconclusive", "busy or unavailable"),
        ("reset", "failed", "it needs a reset"),
        ("lost", "failed", "off the bus"),
        ("link", "passed", ""),
        ("corrupt", "corrupt", "wrong result"),
        ("hung", "failed", "timed out"),
    ],
)
def test_a_test_tells_a_broken_device_from_a_busy_one(tmp_path, monkeypatch, fault, verdict, reason):
    if fault is not None:
        faults.inject(tmp_path, 3, fault)
    if fault == "hung":
        monkeypatch.setattr(device_check, "TEST_TIMEOUT_S", 0.5)
    simulated = {"faults": str(tmp_path), "uuids": {3: "simulated-3"}}
    devices = DeviceArgs(kind="cpu", indices=[[3]], layout=Layout(1, 1), argv=[], **simulated)
    check = DeviceCheck(devices, 3, time.monotonic())
    result = eventually(lambda: check.poll(time.monotonic()), 200)
    eventually(lambda: check.process.reap() is not None)
    assert result.verdict == verdict and reason in result.reason


@pytest.mark.parametrize(
    ("group", "is_due"),
    [
        (GroupHealth(failures=1, failed_at=990, since=990), False),
        (GroupHealth(failures=2, failed_at=990, since=980), True),
        (GroupHealth(failures=1, failed_at=700, since=700, start_s=100), True),
        (GroupHealth(failures=1, failed_at=700, since=700, start_s=200), False),
        (GroupHealth(failures=5, failed_at=990, is_ready=True), False),
    ],
)
def test_a_device_is_tested_after_repeated_failures_or_a_stuck_restart(group, is_due):
    assert DeviceHealth(DeviceReport(index=0), 0).is_test_due(group, 1000) == is_due


def test_a_busy_device_is_neither_quarantined_nor_released():
    device = DeviceHealth(DeviceReport(index=0, state="testing"), 0)
    states = []
    for verdict in ("inconclusive", "failed", "inconclusive", "passed"):
        device.on_result(Result(verdict, "why"), 0, 0)
        states.append(device.report.state)
    assert states == ["healthy", "failed", "failed", "healthy"]


def test_a_quarantined_device_is_tested_with_backoff():
    device, tests = DeviceHealth(DeviceReport(index=0, state="failed", reason="why"), 0), []
    for now in range(2000):
        if device.is_test_due(None, now):
            device.on_result(Result("failed", "why"), now, now)
            tests.append(now)
    assert tests == [5, 15, 35, 75, 155, 315, 635, 1235, 1835]
