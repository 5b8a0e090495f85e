"""A profile that fails is stopped, and does not crash the scheduler."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failure_detection import deadline
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader, HeartbeatWriter
from sglang_kevlar.worker.intake import guard_profiler
from sglang_kevlar.worker.scheduler import KevlarScheduler


class FakeProfiler:
    def __init__(self) -> None:
        self.folder: str | None = None
        self.batches = 0

    def _profile(self, request: Any) -> str:
        self.folder = request.output_dir
        return "started"

    def _profile_batch_predicate(self, batch: Any) -> None:
        if self.folder == "not writable":
            raise PermissionError(self.folder)
        self.batches += 1


@pytest.fixture
def scheduler() -> Any:
    scheduler = SimpleNamespace()

    def make() -> None:
        scheduler.profiler_manager = FakeProfiler()

    guard_profiler(scheduler, make, nullcontext)
    return scheduler


def start(scheduler: Any, folder: str, **fields: Any) -> Any:
    request = SimpleNamespace(**{"output_dir": folder, "profile_by_stage": False, "num_steps": None, **fields})
    return scheduler.profiler_manager._profile(request)


def test_a_profile_by_stage_without_num_steps_is_rejected(scheduler: Any) -> None:
    with pytest.raises(ValueError, match="profile_by_stage needs num_steps"):
        start(scheduler, "fine", profile_by_stage=True)
    assert start(scheduler, "fine", profile_by_stage=True, num_steps=1) == "started"


def test_a_failed_profile_is_stopped_and_another_one_can_start(scheduler: Any) -> None:
    profiler = scheduler.profiler_manager
    for _ in range(2):
        assert start(scheduler, "not writable") == "started"
        for _ in range(3):
            scheduler.profiler_manager._profile_batch_predicate("a batch")
        # The first batch ended the profile, and the others had a new profiler.
        assert scheduler.profiler_manager.batches == 2
    assert scheduler.profiler_manager is profiler, "DP attention would vote with the methods of another profiler"
    assert start(scheduler, "fine") == "started"


def test_a_trace_that_takes_minutes_to_write_is_no_hang_and_the_pass_after_it_has_its_deadline(tmp_path: Path) -> None:
    path, beats = str(tmp_path / "heartbeat"), []
    scheduler = SimpleNamespace(heartbeat=HeartbeatWriter(path), profiler_manager=FakeProfiler())
    scheduler._report_passes = partial(scheduler.heartbeat.forward, 0)
    scheduler.profiler_manager._profile_batch_predicate = lambda batch: beats.append(HeartbeatReader(path).read())
    guard_profiler(scheduler, lambda: None, partial(KevlarScheduler._outside_pass, scheduler))
    start(scheduler, "fine", num_steps=1)
    scheduler._report_passes()
    scheduler.profiler_manager._profile_batch_predicate("a batch")

    args = KevlarArgs()
    assert deadline(beats[0], args) == 2 * args.control_timeout > 108
    assert deadline(HeartbeatReader(path).read(), args) == args.hang_timeout
