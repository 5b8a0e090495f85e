"""The product's GPU code on a simulated GPU, which runs each operation as late as synchronization allows."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing import warm
from kevlar_testing.gpu_simulated import compiled

pytestmark = pytest.mark.gate

HERE = Path(__file__).parent
PROGRAM = HERE / "programs" / "run_on_simulated_gpu.py"


@pytest.fixture(scope="module", autouse=True)
def device() -> None:
    if reason := compiled.why_not():
        pytest.skip(reason)
    compiled.library()


def on_simulated_gpu(module: str, *arguments: str) -> Any:
    done = warm.program(PROGRAM, module, *arguments)
    assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]
    print(done.stderr[-5000:])  # a rank that has raised does not end the program
    return json.loads(done.stdout.splitlines()[-1])


def test_cuda_stream_tests_pass_on_the_simulated_gpu() -> None:
    assert on_simulated_gpu("streams_on_device") == {"status": 0}


def test_requests_resume_exactly_from_kv_replicated_between_passes(models: Path) -> None:
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"))
    assert result["unordered"] == ""
    assert result["as in the pool"] == result["copies"] > 5
    assert result["exact"] == result["moved"] == 5
    assert result["promoted tokens"] > 200
    assert result["checked"] > 5000


def test_requests_resume_exactly_without_the_overlap_schedule(models: Path) -> None:
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"), "--disable-overlap-schedule")
    # SGLang's first list of free slots belongs to another stream, which is idle by then.
    assert "sglang_kevlar/kv/replication" not in result["unordered"]
    assert result["as in the pool"] == result["copies"] > 5
    assert result["exact"] == result["moved"] == 5


#: Planted bugs that each remove one synchronization between streams.
WAITS = ("slots_are_not_kept", "rows_are_not_kept", "copies_run_beside_passes", "writes_are_not_waited_for")


@pytest.mark.parametrize("fault", WAITS)
def test_a_missing_stream_sync_is_reported_with_its_source_file(models: Path, fault: str) -> None:
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"), fault)
    assert "and nothing orders them" in result["unordered"]
    assert "replication/pool_rows.py" in result["unordered"]


@pytest.mark.slow
def test_an_upload_that_is_not_waited_for_changes_responses(models: Path) -> None:
    """The simulated GPU runs an operation only when another waits for it, so it sees no race here."""
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"), "uploads_are_not_waited_for")
    assert result["exact"] < result["moved"], result


def test_a_missing_wait_for_slot_indices_is_found(models: Path) -> None:
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"), "slots_are_not_waited_for")
    assert "IndexError" in result["error"]


def test_copies_that_are_read_too_early_are_wrong(models: Path) -> None:
    result = on_simulated_gpu("migrated_requests", str(models / "llama-bf16"), "copies_are_read_too_early")
    assert result["as in the pool"] < result["copies"]


STATE_AND_WINDOW = ["qwen3.5-f32", "gpt-oss-f32"]


@pytest.mark.parametrize("model", STATE_AND_WINDOW)
@pytest.mark.parametrize("flags", [(), pytest.param(("--disable-overlap-schedule",), marks=pytest.mark.slow)])
def test_requests_resume_exactly_from_checkpoints_copied_between_passes(
    models: Path, model: str, flags: tuple[str, ...]
) -> None:
    result = on_simulated_gpu("migrated_checkpoints", str(models / model), *flags)
    assert result["unordered"] == "", result["unordered"]
    assert result["cached"] == result["last checkpoints"]
    assert result["logprob difference"] < 1e-4


@pytest.mark.parametrize("model", [STATE_AND_WINDOW[0], pytest.param(STATE_AND_WINDOW[1], marks=pytest.mark.slow)])
def test_checkpoints_that_are_copied_beside_passes_are_reported(models: Path, model: str) -> None:
    result = on_simulated_gpu("migrated_checkpoints", str(models / model), "checkpoints_are_copied_beside_passes")
    assert "and nothing orders them" in result["unordered"]
    assert "replication/pool_rows.py" in result["unordered"]


@pytest.mark.slow
@pytest.mark.parametrize("model", STATE_AND_WINDOW)
def test_checkpoints_that_are_read_too_early_change_the_logprobs(models: Path, model: str) -> None:
    result = on_simulated_gpu("migrated_checkpoints", str(models / model), "checkpoints_are_read_too_early")
    assert result["cached"] == result["last checkpoints"]
    assert result["logprob difference"] > 1e-4


def test_a_rank_serves_in_a_new_epoch_and_leaks_no_gpu_memory(models: Path) -> None:
    result = on_simulated_gpu("epochs", str(models / "llama-bf16"))
    assert result["left"] == ["", "", None]
    after_one, after_two = result["free"]
    assert after_one == after_two
    first, cut, last = result["answers"]
    assert first == last != cut
    assert result["unordered"] == ""


def test_memory_of_the_device_outlives_a_process_that_is_killed_while_it_writes() -> None:
    assert on_simulated_gpu("persistent_gpu_memory") == {
        "killed by": signal.SIGKILL,
        "missing": [],
        "wrong": [],
        "late": [],
    }


def test_ranks_restore_the_kv_of_ranks_killed_during_forward_passes(models: Path) -> None:
    pytest.importorskip("cuda.bindings")
    result = on_simulated_gpu("persistent_pool", str(models / "llama-bf16"), "1000", "9")
    assert result["wrong"] == 0 and result["unordered"] == ""
    assert result["answers"] > 5
    assert len(result["recomputed"]) > 10 and max(result["recomputed"]) == 1, result


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        None,
        "numbers_are_not_compared",
    ],
)
def test_overwritten_kv_is_not_restored(models: Path, fault: str | None) -> None:
    pytest.importorskip("cuda.bindings")
    result = on_simulated_gpu("persistent_pool", str(models / "llama-bf16"), "300", "14", *([fault] if fault else []))
    assert bool(result["wrong"]) is bool(fault)
    assert result["unordered"] == ""
    assert result["answers"] > 10 and min(result["recomputed"]) == 1, result


@pytest.mark.slow
def test_ranks_serve_without_persistent_kv_if_descriptors_cannot_be_kept(models: Path) -> None:
    pytest.importorskip("cuda.bindings")
    result = on_simulated_gpu("persistent_pool", str(models / "llama-bf16"), "1000", "4", "nobody_keeps_descriptors")
    assert result["wrong"] == 0 and result["answers"] >= 5
    assert min(result["recomputed"]) > 30, result


def warm_standby_on_device(models: Path, *how: str) -> Any:
    pytest.importorskip("cuda.bindings")
    return on_simulated_gpu("warm_standby_on_device", str(models / "llama-bf16"), "1000", *how)


def test_a_warm_standby_takes_over_from_a_rank_killed_during_forward_passes(models: Path) -> None:
    result = warm_standby_on_device(models, "4")
    assert result["wrong"] == 0 and result["unordered"] == ""
    assert len(result["recomputed"]) > 5 and set(result["recomputed"]) == {1}, result
    assert result["weights"] == ["shared memory"] * 4 and result["unfit"] == 0


def test_a_warm_standby_starts_beside_a_pool_that_is_larger_than_the_mapping_granularity(models: Path) -> None:
    pytest.importorskip("cuda.bindings")
    result = on_simulated_gpu("warm_standby_on_device", str(models / "llama-bf16"), "40000", "2")
    assert (result["wrong"], result["unfit"], result["weights"]) == (0, 0, ["shared memory"] * 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        None,
        "the_pool_is_mapped_at_once",
    ],
)
def test_a_warm_standby_cannot_overwrite_the_serving_ranks_kv(models: Path, fault: str | None) -> None:
    result = warm_standby_on_device(models, "2", "first_passes_use_any_slot", *([fault] if fault else []))
    assert bool(result["wrong"]) is bool(fault)


def test_a_warm_standby_is_not_promoted_if_the_weights_have_changed(models: Path) -> None:
    result = warm_standby_on_device(models, "3", "weights_change_at_last")
    assert result["weights"] == ["shared memory", "files"] and result["unfit"] == 1
    assert result["wrong"] == 0


def test_weights_outlive_their_rank_and_corrupted_weights_are_reloaded(models: Path) -> None:
    pytest.importorskip("cuda.bindings")
    ranks = on_simulated_gpu("persistent_weights", str(models / "llama-bf16"))
    # The third rank changes a value, and the fourth rank swaps two rows.
    assert [rank["origin"] for rank in ranks] == ["files", "shared memory", "shared memory", "files", "files"]
    assert all(rank["tokens"] == ranks[0]["tokens"] != [] for rank in ranks)
    assert [rank["unordered"] for rank in ranks] == [""] * 5
    # SGLang adds these bytes to the memory that it found free, by which it sizes the KV pool.
    first, *later = (rank["preloaded"] for rank in ranks)
    assert first == 0 and len(set(later)) == 1 and later[0] > 1 << 20


def test_tensors_that_loading_replaces_are_freed_at_once_and_the_weights_are_not_kept(models: Path) -> None:
    pytest.importorskip("cuda.bindings")
    replacing, successor = on_simulated_gpu("persistent_weights", str(models / "llama-bf16"), "replaced", "")
    mapped = replacing["mapped"]
    assert len(mapped) > 2 and mapped == [*range(mapped[0], mapped[0] - len(mapped), -1)]
    assert (successor["origin"], successor["preloaded"]) == ("files", 0)
    assert replacing["tokens"] == successor["tokens"] != [] and replacing["unordered"] == ""
