"""Audits learn what a restart of a replica would take from a trainer."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang

# isort: split
from sglang.srt.managers import io_struct

from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.weights.control_replay import ReplayingControlRequests
from sglang_kevlar.weights.update_log import UpdateLog


def after(*updates: object) -> ReplayingControlRequests:
    log = UpdateLog(frozenset())
    for update in updates:
        log.record(update)
    control = ReplayingControlRequests(MagicMock(), lambda _: None, log, 1, 20.0, NoMetrics())
    log.settle(())
    return control


async def test_weights_from_files_survive_a_restart_until_the_files_are_deleted(tmp_path: Path) -> None:
    assert not after().why_restart_harms()
    (checkpoint := tmp_path / "checkpoint").touch()
    control = after(io_struct.UpdateWeightFromDiskReqInput(model_path=str(checkpoint)))
    assert not control.why_restart_harms()
    checkpoint.unlink()
    assert "weights" in control.why_restart_harms()


async def test_weights_from_a_trainers_memory_do_not() -> None:
    update = io_struct.UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[])
    assert "weights" in after(update).why_restart_harms()


async def test_a_process_group_of_the_ranks_does_not_until_it_is_destroyed() -> None:
    control = after()
    join = io_struct.InitWeightsUpdateGroupReqInput(
        master_address="h", master_port=1, rank_offset=1, world_size=2, group_name="trainer"
    )
    control.update_groups.messages(join, [(0, 1)])
    assert "process group" in control.why_restart_harms()
    control.update_groups.messages(io_struct.DestroyWeightsUpdateGroupReqInput(group_name="trainer"), [(0, 1)])
    assert not control.why_restart_harms()


async def test_a_restart_waits_for_the_end_of_a_pause() -> None:
    assert "paused" in after(io_struct.PauseGenerationReqInput(mode="in_place")).why_restart_harms()
