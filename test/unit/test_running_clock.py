"""The clock of tests with threads follows the wall clock, and skips a pause of the process."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kevlar_testing import running_clock


def test_a_pause_counts_as_one_step(monkeypatch):
    readings = iter([100.0, 100.01, 105.0, 105.02])
    monkeypatch.setattr(running_clock, "time", SimpleNamespace(monotonic=lambda: next(readings)))
    clock, step = running_clock.RunningClock(), running_clock.MAX_STEP_S
    assert [clock(), clock(), clock()] == pytest.approx([100.01, 100.01 + step, 100.03 + step])
