"""A profile that fails is stopped, and does not crash the scheduler."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest

from sglang_kevlar.worker.intake import guard_profiler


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
    for _ in range(2):
        assert start(scheduler, "not writable") == "started"
        for _ in range(3):
            scheduler.profiler_manager._profile_batch_predicate("a batch")
        # The first batch ended the profile, and the others had a new profiler.
        assert scheduler.profiler_manager.batches == 2
    assert start(scheduler, "fine") == "started"
