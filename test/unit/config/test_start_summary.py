"""The sentence in the log that says what a server consists of."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.start_summary import fates, never_ran, summary
from sglang_kevlar.config.support_served import AGAIN, ERROR, Kind, Served


@pytest.mark.parametrize(
    ("args", "gpu_ids", "devices", "said"),
    [
        ({}, [[0], [1]], 8, "2 worker groups on 2 of 8 GPUs; a lost group's requests go on in the other"),
        (
            {"worker_groups": 4, "standby_groups": 1}, [[0, 1], [2, 3], [4, 5], [6, 7]], 8,
            "4 worker groups (1 on standby) on 8 of 8 GPUs; a lost group's requests go on in the others",
        ),
        (
            {"worker_groups": 3, "prefill_groups": 1}, [[0]] * 3, None,
            "3 worker groups, of which 1 for prompts, on the CPU; a lost group's requests go on in the others",
        ),
        (
            {"worker_groups": 1}, [[0]], 1,
            "1 worker group on 1 of 1 GPU; if it is lost, its requests wait up to 60 s for it to come back, and go on "
            "there",
        ),
        ({}, [[0], [0]], None, "2 worker groups on the CPU; a lost group's requests go on in the other"),
        (
            {"worker_groups": 1, "listen": "h:1"}, [[0]], 1,
            "1 worker group on 1 of 1 GPU; if it is lost, its requests go on in groups that join at h:1, or wait up to "
            "60 s for a group",
        ),
        (
            {"worker_groups": 0, "listen": "h:1"}, [], 0,
            "no worker groups on this host; requests go to groups that join at h:1, and wait up to 60 s for one",
        ),
        (
            {"worker_groups": 0, "worker_urls": ("http://a:1", "http://b:1")}, [], None,
            "a router in front of 2 plain SGLang servers; requests of one that is lost go on in another one",
        ),
        (
            {"worker_urls": ("http://a:1",)}, [[0], [0]], None,
            "2 worker groups on the CPU, beside 1 plain SGLang server; a lost group's requests go on in the others",
        ),
    ],
)  # fmt: skip
def test_what_it_says(args: dict[str, object], gpu_ids: list[list[int]], devices: int | None, said: str) -> None:
    assert summary(KevlarArgs(**args), gpu_ids, devices) == said


def test_why_there_are_no_more() -> None:
    said = summary(KevlarArgs(worker_groups=1), [[0]], 1, "another would take 1 GPU(s) more")
    assert said.startswith("1 worker group on 1 of 1 GPU, because another would take 1 GPU(s) more; if it is lost")
    said = summary(KevlarArgs(worker_groups=1), [[0] * 4], None, "each rank needs a core", "no GPU was found")
    assert said.startswith("1 worker group on the CPU (no GPU was found), because each rank needs a core; if it is")


def test_what_becomes_of_requests() -> None:
    exact, again = Served("tp_size", ran="a"), Served("dcp_size", fate=AGAIN)
    twice = [Served("dllm_algorithm", fate=ERROR)] * 2
    kind = Kind("Strange models", bool, fate=ERROR)
    assert fates([exact], []) == "Requests of a lost worker group are continued exactly"
    assert fates([exact, again, *twice], [kind]) == (
        "Requests of a lost worker group are continued by computing again, because of --dcp-size; those that use "
        "--dllm-algorithm, strange models end with a clear error"
    )
    assert never_ran([exact], []) == ""
    said = "Served, but never run in a test of SGLang-Kevlar: --dcp-size, --dllm-algorithm, strange models"
    assert never_ran([exact, again, *twice], [kind]) == said


def test_a_lone_group_whose_next_epoch_is_made_ahead() -> None:
    said = summary(KevlarArgs(worker_groups=1), [[0]], None, makes_next=True)
    assert said.endswith("processes that are made while it serves go on with its requests")
