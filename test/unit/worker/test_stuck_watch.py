"""A scheduler counts as stuck only on evidence. And the ranks agree on whether all of them have raised."""

from __future__ import annotations

import time
from array import array
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput  # noqa: E402

from sglang_kevlar.worker import poison_bisect, stuck_watch, synthetic  # noqa: E402
from sglang_kevlar.worker.stuck_watch import StuckReq, StuckWatch  # noqa: E402

HANG_TIMEOUT_S = 30.0


def verdict(
    monkeypatch: pytest.MonkeyPatch, leak: str = "", admits_probe: bool = False, **changes: Any
) -> tuple[float, str] | None:
    """When a request that waits for three minutes gets its scheduler declared stuck, and why."""
    monkeypatch.setattr(stuck_watch.scheduler_api, "find_leak", lambda _: leak)
    message = synthetic.synthetic_request(TokenizedGenerateReqInput, "a", array("q", [1]))
    scheduler = SimpleNamespace(
        forward_ct=0,
        waiting_queue=[SimpleNamespace(rid="a", kevlar_message=message)],
        weight_updater=SimpleNamespace(offload_tags=set()),
        session_controller=SimpleNamespace(sessions={}),
        is_fully_idle=lambda ignore_waiting: True,
    )
    vars(scheduler).update(changes)
    watch = StuckWatch(HANG_TIMEOUT_S)
    for now in (step / 250 for step in range(180 * 250)):
        watch.on_idle(scheduler, now)
        sent = watch.messages.pop() if watch.messages else None
        if isinstance(sent, StuckReq):
            return now, sent.evidence
        if sent is not None and admits_probe:
            scheduler.forward_ct += 1
        elif sent is not None:
            scheduler.waiting_queue.append(sent)
    return None


def test_a_leak_is_evidence_after_the_hang_timeout_even_with_sessions(monkeypatch) -> None:
    at, evidence = verdict(monkeypatch, leak="total=9", session_controller=SimpleNamespace(sessions={"s": None}))
    assert at == pytest.approx(HANG_TIMEOUT_S, abs=0.1) and evidence.endswith("KV slots: total=9")


def test_a_probe_that_is_not_admitted_is_evidence(monkeypatch) -> None:
    at, evidence = verdict(monkeypatch)
    assert at == pytest.approx(HANG_TIMEOUT_S + stuck_watch.PROBE_TIMEOUT_S, abs=0.1) and "probe" in evidence


@pytest.mark.parametrize(
    "situation",
    [
        {"admits_probe": True},
        {"waiting_queue": [], "leak": "SGLang finds this itself"},
        {"weight_updater": SimpleNamespace(offload_tags={"kv_cache"}), "leak": "the pool is gone"},
        {"is_fully_idle": lambda ignore_waiting: False, "leak": "a transfer holds slots"},
        {"session_controller": SimpleNamespace(sessions={"s": None})},
    ],
    ids=["adapter or prefetch", "no request", "released memory", "grammar or transfer", "session"],
)
def test_a_request_may_wait_for_a_good_reason(monkeypatch, situation) -> None:
    assert verdict(monkeypatch, **situation) is None


def test_a_late_rank_gets_the_same_result_of_the_barrier_as_the_others_and_can_pass_the_next(monkeypatch) -> None:
    store = torch.distributed.HashStore()
    assert [poison_bisect._all_arrive(store, rank, 2) for rank in (1, 0)] == [False, False]
    monkeypatch.setattr(poison_bisect, "_BARRIER_TIMEOUT_S", 60.0)

    def arrive(rank: int) -> bool:
        time.sleep(0.05 * rank)
        return poison_bisect._all_arrive(store, rank, 2)

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(arrive, (0, 1))] == [True, True]
