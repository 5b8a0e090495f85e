"""The architectures that SGLang recommends resume exactly from replicated KV. Their CUDA kernels are stand-ins."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference
from kevlar_testing.e2e.recommended_kills import DEPLOYMENTS, serving
from sglang_kevlar import recommended

pytestmark = [pytest.mark.gate, pytest.mark.timeout(1200)]

IN_THE_GATE = {("deepseek-v4-dspark", 2)}
ONE_FOR_EACH_POOL = ("hy4", "deepseek-v4-dspark", "ernie-dspark", "qwen-flash-next-nextn", "minimax")
ONE_FOR_EACH_POOL += ("minimax-nvfp4-dspark", "ling-nextn", "flint", "k2-horizon")
#: The others accept several drafts in one step before the kill. The weights are random, and the same in each run.
ACCEPT_SINGLE_DRAFTS = ("deepseek-v4-dspark",)


@pytest.mark.parametrize(
    ("name", "replicas"),
    [
        pytest.param(name, replicas, marks=() if (name, replicas) in IN_THE_GATE else pytest.mark.slow)
        for name in DEPLOYMENTS
        for replicas in (2, 1)
    ],
)
def test_a_killed_request_resumes_exactly(models: Path, tmp_path: Path, name: str, replicas: int) -> None:
    with serving(DEPLOYMENTS[name], models, tmp_path, replicas) as bed:
        features = {(row["feature"], row["state"], row["reason"]) for row in bed.server.status()["features"]}
        assert features >= {(feature, "on", "") for feature in ("sampling-guard", "known-answer-audit", "kv-audit")}
        baseline = bed.run()
        resumed = bed.run_through_a_kill()
        print(f"recomputed {resumed.recomputed} of at most {bed.max_recomputed}, {bed.most_drafts_accepted()} drafts")
        print(f"logprobs within {(difference := largest_difference([baseline], [resumed])):.1e}")
        assert difference <= LOGPROB_TOLERANCE
        assert 0 < resumed.recomputed <= bed.max_recomputed
        assert not resumed.approximate
        if DEPLOYMENTS[name].algorithm:
            assert bed.most_drafts_accepted() >= (1 if name in ACCEPT_SINGLE_DRAFTS else 2)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, each in DEPLOYMENTS.items() if "--attn-dp-size" not in each.flags])
def test_a_request_resumes_exactly_after_a_reset(models: Path, tmp_path: Path, name: str) -> None:
    deployment = replace(DEPLOYMENTS[name], flags=f"{DEPLOYMENTS[name].flags} --next-epoch off")
    with serving(deployment, models, tmp_path, replicas=1) as bed:
        baseline, pids = bed.run(), bed.server.group(0)["pids"]["ranks"]
        resumed = bed.run_through_an_exception()
        assert bed.server.group(0)["pids"]["ranks"] == pids, bed.server.log_end()
        assert largest_difference([baseline], [resumed]) <= LOGPROB_TOLERANCE
        assert 0 < resumed.recomputed <= bed.max_recomputed
        assert not resumed.approximate


@pytest.mark.slow
@pytest.mark.parametrize("name", ONE_FOR_EACH_POOL)
def test_a_blank_part_of_the_kv_changes_the_resumed_response(models: Path, tmp_path: Path, name: str) -> None:
    with serving(DEPLOYMENTS[name], models, tmp_path, replicas=2) as bed:
        baseline, parts = bed.run(), bed.promoted_parts()
        print(f"parts: {parts}")
        assert "KV" in parts
        for part in parts:
            resumed = bed.run_through_a_kill(blank_part=part)
            has_same_tokens = resumed.token_ids == baseline.token_ids
            assert not has_same_tokens or largest_difference([baseline], [resumed]) > LOGPROB_TOLERANCE, part


def test_the_report_counts_the_architectures_and_drafts_of_this_file() -> None:
    drafts: dict[str, set[str]] = {}
    for deployment in DEPLOYMENTS.values():
        for name in deployment.names:
            drafts.setdefault(name, set()).update(filter(None, [deployment.algorithm]))
            real = {command.setup.architecture for command in recommended.commands() if command.model == name}
            assert real == set(deployment.model.config["architectures"])
    assert drafts == {name: set(algorithms) for name, algorithms in recommended.TESTED_DRAFTS.items()}
