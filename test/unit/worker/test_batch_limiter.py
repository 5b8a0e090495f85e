"""A batch limit changes how SGLang admits requests only while it chooses a prefill batch."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.core.batch_sizes import BatchSize  # noqa: E402
from sglang_kevlar.worker import batch_limiter  # noqa: E402

pytestmark = needs_1_0_2("earlier releases have other signatures; see test/e2e/test_limited_batches.py")


class Scheduler:
    spec_algorithm = SimpleNamespace(is_dflash_family=lambda: False)

    def __init__(self) -> None:
        self.min_free_slots_delayer = batch_limiter.MinFreeSlotsDelayer(min_free_slots=4)

    def get_num_allocatable_reqs(self, running_bs: int) -> int:
        return self.get_admission_cap() - running_bs

    def get_admission_cap(self) -> int:
        return 64


class Adder:
    def __init__(self) -> None:
        self.rem_chunk_tokens = 2048
        self.can_run_list = ["another request"]

    def chunk_budget(self, req: Any) -> int:
        return self.rem_chunk_tokens

    def add_chunked_req(self, req: Any, chunk_tokens: int, alignment: int, *, expandable: bool = False) -> Any:
        return chunk_tokens, alignment, expandable


def limited_adder(may_split: bool) -> Any:
    rules: Any = type("Rules", (), {"may_split": lambda self, req: may_split})()
    return batch_limiter._limited_adder(batch_limiter._Budget(256, 192, False, rules), Adder)()


@pytest.mark.parametrize(("may_split", "chunk"), [(True, (128, 64, True)), (False, (2048, 64, False))])
def test_only_a_prompt_that_may_be_split_continues_with_the_planned_chunk(may_split: bool, chunk: Any) -> None:
    adder = limited_adder(may_split)
    assert adder.add_chunked_req("request", 128, 64, expandable=True) == chunk
    assert adder.rem_chunk_tokens == 256


def test_a_whole_prompt_that_exceeds_the_limit_waits_for_the_next_batch() -> None:
    adder = limited_adder(may_split=False)
    adder._fits = lambda req: False
    outcome = adder.add_one_req("request")
    assert not outcome.admitted and outcome.scan_verdict.name == "OTHER"


def test_a_request_that_fits_is_delayed_for_a_few_steps_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_limiter, "get_schedule", lambda: SimpleNamespace(min_free_slots_delay=4))
    scheduler = Scheduler()

    def is_delayed() -> bool:
        with batch_limiter.limited(scheduler, BatchSize(requests=16)):
            delayer = scheduler.min_free_slots_delayer
            return bool(delayer.should_delay(running_bs=15, num_allocatable_reqs=1, num_waiting_reqs=1))

    assert is_delayed()
    assert not all(is_delayed() for _ in range(100))
