"""Forced decode: which tokens are forced, how they replace sampled tokens, and that they are not sent again."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer  # noqa: E402
from sglang.srt.sampling.sampling_mask import SamplingMaskRows  # noqa: E402

from sglang_kevlar.upstream import sampling_guard  # noqa: E402
from sglang_kevlar.worker.forced_decode import (  # noqa: E402
    MAX_FORCED_TOKENS,
    ForcedDecode,
    ForcedOutputStreamer,
    first_forced_position,
)


class FakeReq:
    def __init__(self, prompt: int, delivered: int) -> None:
        self.rid = "r"
        self.origin_input_ids = array("q", range(prompt))
        self.output_ids = array("q", range(100, 100 + delivered))
        self.end: Any = None
        self.finished_len: int | None = None
        self.reasoning_tokens = 0
        self.return_sampling_mask, self.sampling_mask_rows = True, SamplingMaskRows()

    def finished(self) -> bool:
        return self.end is not None


class Sampler:
    """Samples token 7 for every row."""

    def forward(self, rows: int) -> torch.Tensor:
        return torch.full((rows,), 7, dtype=torch.int32)


class Worker:
    def __init__(self) -> None:
        self.model_runner = SimpleNamespace(sampler=Sampler())
        #: the tokens as the penalizers count them, right after the sampler
        self.counted: list[int] = []

    def forward_batch_generation(self, batch: Any) -> Any:
        tokens = self.model_runner.sampler.forward(len(batch.reqs))
        self.counted = tokens.tolist()
        return SimpleNamespace(next_token_ids=tokens)


@pytest.mark.parametrize(
    ("with_kv", "kept"),
    [
        (9, None),  # the prompt is not complete: it is prefilled, as it was the first time
        (10, None),
        (49 - MAX_FORCED_TOKENS - 1, None),  # too much is missing
        (49 - MAX_FORCED_TOKENS, 40 - MAX_FORCED_TOKENS),
        (48, 39),
        (49, None),  # nothing is missing but the last token, which is an input in any case
    ],
)
def test_forced_decode_starts_at_the_first_token_without_kv(with_kv: int, kept: int | None) -> None:
    assert first_forced_position(FakeReq(prompt=10, delivered=40), with_kv) == kept  # type: ignore[arg-type]


def test_delivered_tokens_replace_sampled_ones_until_they_are_used_up(sent: list[tuple[int, ...]]) -> None:
    worker = Worker()
    forced = ForcedDecode(worker)
    req, other = FakeReq(prompt=10, delivered=6), FakeReq(prompt=3, delivered=2)
    forced.begin(req, keep=3)  # type: ignore[arg-type]
    assert list(req.output_ids) == [100, 101, 102]
    for step in range(5):
        batch = SimpleNamespace(
            reqs=[other, req], device="cpu", seq_lens_cpu=torch.tensor([5 + step, 13 + step]), return_logprob=False
        )
        with forced.in_step(batch):
            result = worker.forward_batch_generation(batch)
        sampled = result.next_token_ids.tolist()
        assert worker.counted == sampled
        other.output_ids.append(sampled[0])
        req.output_ids.append(sampled[1])
        mask = np.zeros(5, np.int32)
        row = (mask, np.zeros(1, np.float32)) if IS_BEFORE_1_0_2 else (0.0, mask, np.zeros(5, np.float32))
        req.sampling_mask_rows.append(*row)
        stream(forced, batch.reqs)
        forced.check(batch)
    assert list(other.output_ids) == [100, 101, 7, 7, 7, 7, 7]
    assert list(req.output_ids) == [100, 101, 102, 103, 104, 105, 7, 7]
    assert sent == [(3,), (4,), (5,), (6, 7), (7, 8)]
    assert len(req.sampling_mask_rows.view().lengths) == 2, "the masks are not those of the tokens that are sent"
    assert not forced.is_active and "forward" not in vars(worker.model_runner.sampler)


@needs_1_0_2("earlier releases return sampling log-probabilities only with a mask")
def test_sampling_logprobs_of_forced_tokens_are_dropped_without_a_mask_too(sent: list[tuple[int, ...]]) -> None:
    forced = ForcedDecode(Worker())
    req: Any = FakeReq(prompt=10, delivered=6)
    req.return_sampling_mask, req.return_sampling_logprobs = False, True
    forced.begin(req, keep=3)
    req.sampling_mask_rows.append(0.0, np.zeros(0, np.int32), np.zeros(0, np.float32))
    stream(forced, [req])
    assert not sent and len(req.sampling_mask_rows.view().lengths) == 0


def test_a_token_that_was_not_forced_fails_the_check() -> None:
    forced = ForcedDecode(Worker())
    req = FakeReq(prompt=10, delivered=6)
    forced.begin(req, keep=3)  # type: ignore[arg-type]
    req.output_ids.append(7)
    with pytest.raises(AssertionError, match="token 3 was changed"):
        forced.check(SimpleNamespace(reqs=[req]))  # type: ignore[arg-type]


def test_a_request_aborted_during_forced_decode_finishes_with_all_delivered_tokens(sent: list[tuple[int, ...]]) -> None:
    forced = ForcedDecode(Worker())
    req = FakeReq(prompt=10, delivered=6)
    forced.begin(req, keep=3)  # type: ignore[arg-type]
    req.end = "abort"
    stream(forced, [req])
    forced.check(SimpleNamespace(reqs=[req]))  # type: ignore[arg-type]
    assert sent == [(6,)]
    # The client has all these tokens: from here on, no token is replaced or hidden.
    stream(forced, [req])
    assert sent == [(6,), (6,)]


def test_the_next_pass_gets_a_forced_token_whose_row_the_sampling_guard_has_marked() -> None:
    def forward(_: Any) -> Any:
        output = SimpleNamespace(kevlar_impossible=torch.tensor([[sampling_guard.IMPOSSIBLE]]))
        return SimpleNamespace(logits_output=output, next_token_ids=torch.tensor([7]))

    worker = SimpleNamespace(forward_batch_generation=forward, model_runner=SimpleNamespace(sampler=Sampler()))
    sampling_guard.mark_results(worker)
    forced, req = ForcedDecode(worker), FakeReq(prompt=10, delivered=6)
    forced.begin(req, keep=3)  # type: ignore[arg-type]
    batch: Any = SimpleNamespace(reqs=[req], device="cpu", seq_lens_cpu=torch.tensor([13]))
    with forced.in_step(batch):
        result = worker.forward_batch_generation(batch)
    relayed: list[int] = []
    sampling_guard.relay(lambda *args: relayed.extend(args[-1].next_token_ids.tolist()), None, None, None, result)
    assert relayed == result.next_token_ids.tolist() == [103]


def stream(forced: ForcedDecode, reqs: list[FakeReq]) -> None:
    streamer = object.__new__(ForcedOutputStreamer)
    streamer.forced = forced
    streamer.stream_output(reqs, False)  # type: ignore[arg-type]


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, ...]]:
    """For each step, the output lengths of the requests whose output was sent."""
    seen: list[tuple[int, ...]] = []
    monkeypatch.setattr(
        SchedulerOutputStreamer,
        "stream_output",
        lambda self, reqs, *_: seen.append(tuple(len(req.output_ids) for req in reqs)),
    )
    return seen
