"""The startup log lines that describe a server."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.start_summary import (
    fates,
    flag_warnings,
    handoff_warning,
    router_summary,
    summary,
    untested_warning,
)
from sglang_kevlar.config.support_table import ERROR, RECOMPUTED, SERVED, Kind, Served


@pytest.mark.parametrize(
    ("args", "gpu_ids", "devices", "line"),
    [
        ({}, [[0], [1]], 8, "2 worker groups on 2 of 8 GPUs; a failed group's requests resume on the other"),
        (
            {"worker_groups": 4, "standby_groups": 1}, [[0, 1], [2, 3], [4, 5], [6, 7]], 8,
            "4 worker groups (1 on standby) on 8 of 8 GPUs; a failed group's requests resume on the others",
        ),
        (
            {"worker_groups": 3, "prefill_groups": 1}, [[0]] * 3, None,
            "3 worker groups, of which 1 for prefill, on the CPU; a failed group's requests resume on the others",
        ),
        (
            {"worker_groups": 1}, [[0]], 1,
            "1 worker group on 1 of 1 GPU; if it fails, its requests wait up to 60 s for it to restart, and then "
            "resume",
        ),
        ({}, [[0], [0]], None, "2 worker groups on the CPU; a failed group's requests resume on the other"),
        (
            {"worker_groups": 1, "listen": "h:1"}, [[0]], 1,
            "1 worker group on 1 of 1 GPU; if it fails, its requests resume on remote groups that join at h:1, or "
            "wait up to 60 s for a group",
        ),
        (
            {"worker_groups": 0, "listen": "h:1"}, [], 0,
            "no worker groups on this host; requests go to remote groups that join at h:1, "
            "and wait up to 60 s for such a group",
        ),
        (
            {"worker_urls": ("http://a:1",)}, [[0], [0]], None,
            "2 worker groups on the CPU, plus 1 external worker; a failed group's requests resume on the others",
        ),
    ],
)  # fmt: skip
def test_summary_describes_the_groups_and_their_failover(
    args: dict[str, object], gpu_ids: list[list[int]], devices: int | None, line: str
) -> None:
    assert summary(KevlarArgs(**args), gpu_ids, devices) == line


def test_summary_of_a_router_counts_its_workers() -> None:
    line = router_summary(KevlarArgs(worker_groups=0, worker_urls=("http://a:1", "http://b:1")))
    assert line == "a router in front of 2 external workers; if one fails, its requests resume on another"


def test_summary_says_why_there_are_not_more_groups() -> None:
    line = summary(KevlarArgs(worker_groups=1), [[0]], 1, "another would need 1 more GPU(s)")
    assert line.startswith("1 worker group on 1 of 1 GPU, because another would need 1 more GPU(s); if it fails")
    line = summary(KevlarArgs(worker_groups=1), [[0] * 4], None, "each rank needs a core", "no GPU was found")
    assert line.startswith("1 worker group on the CPU (no GPU was found), because each rank needs a core; if it")


def test_recovery_modes_and_untested_features_are_listed() -> None:
    exact, again = Served("tp_size", ran="a"), Served("dcp_size", recovery_mode=RECOMPUTED)
    twice = [Served("dllm_algorithm", recovery_mode=ERROR)] * 2
    kind = Kind("Strange models", bool, recovery_mode=ERROR)
    assert fates([exact], []) == "After a failover, requests resume exactly"
    assert fates([exact, again, *twice], [kind]) == (
        "After a failover, requests resume with their KV cache recomputed, because of --dcp-size; requests that use "
        "--dllm-algorithm, strange models fail with an error"
    )
    assert untested_warning([exact], []) == ""
    line = "Accepted, but untested with SGLang-Kevlar: --dcp-size, --dllm-algorithm, strange models"
    assert untested_warning([exact, again, *twice], [kind]) == line


def test_an_approximate_prefill_is_named_with_the_flag_that_avoids_it() -> None:
    used = [row for row in SERVED if row.field == "enable_decoder_swa_bounded_replay"]
    line = fates(used, [], "bfloat16", on_gpu=True)
    assert "marked approximate" in line and "--no-enable-decoder-swa-bounded-replay avoids that" in line
    assert "rounding" not in line


def test_a_handoff_without_kv_gets_a_warning() -> None:
    plan: Any = SimpleNamespace(kevlar=KevlarArgs(prefill_groups=1), transfers_kv=False)
    assert "recomputes the context" in handoff_warning(plan, {"persistent-kv": 100})
    assert handoff_warning(plan, {"kv-replication": 100}) == ""
    plan.transfers_kv = True
    assert handoff_warning(plan, {}) == ""


def test_summary_mentions_the_warm_standby_of_a_single_group() -> None:
    line = summary(KevlarArgs(worker_groups=1), [[0]], None, makes_next=True)
    assert line.endswith("its requests resume on its warm standby")


def test_elastic_ep_gets_a_warning_that_points_to_the_router() -> None:
    warning, _ = flag_warnings(SERVED)
    assert warning.startswith("--elastic-ep-backend: ") and "whole group restarts" in warning and "router" in warning


def test_the_ignored_shm_budget_gets_a_warning_that_names_our_limit() -> None:
    _, warning = flag_warnings(SERVED)
    assert warning.startswith("--mm-feature-shm-budget-mb: Ignored") and "--media-memory" in warning
