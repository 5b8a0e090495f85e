"""An error in a custom logit processor affects only the requests that cause it."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.sampling.custom_logit_processor import DisallowedTokensLogitsProcessor  # noqa: E402

from sglang_kevlar.upstream import logit_processors  # noqa: E402

NAME = DisallowedTokensLogitsProcessor.to_str()


def run(processor: Callable[..., Any], params: list[Any]) -> list[list[bool]]:
    """Which tokens are possible for each request."""
    guarded = logit_processors.GuardedProcessor(hash(NAME), processor)
    return guarded(torch.zeros(len(params), 4), params).isfinite().tolist()


def test_requests_with_different_disallowed_tokens_are_processed_separately() -> None:
    possible = run(DisallowedTokensLogitsProcessor(), [{"token_ids": [0]}, {"token_ids": [1, 2]}])
    assert possible == [[False, True, True, True], [True, False, False, True]]


def test_a_failing_processor_masks_its_request_and_reports_the_error_once() -> None:
    possible = run(DisallowedTokensLogitsProcessor(), [{"token_ids": [0]}, {"token_ids": [99]}])
    assert possible == [[False, True, True, True], [False] * 4]
    req: Any = SimpleNamespace(custom_logit_processor=NAME)
    assert "IndexError" in (logit_processors.error_of(req) or "")
    assert logit_processors.error_of(req) is None


def test_a_result_of_another_shape_is_an_error() -> None:
    assert run(lambda logits, _: logits.sum(), [None]) == [[False] * 4]


def test_an_unreadable_processor_aborts_the_request_before_it_is_batched() -> None:
    ended: list[str] = []
    for text in ("garbage", "{}"):
        req: Any = SimpleNamespace(custom_logit_processor=text, set_finish_with_abort=ended.append)
        logit_processors.refuse_unreadable(req)
        assert req.custom_logit_processor is None
    assert len(ended) == 2 and all("custom_logit_processor" in message for message in ended)
    logit_processors.refuse_unreadable(SimpleNamespace(custom_logit_processor=NAME))  # type: ignore[arg-type]


def test_sglang_still_recognizes_the_class_of_a_guarded_processor() -> None:
    """It allows a sampling mask only with one class of processor."""

    class Known:
        pass

    assert isinstance(logit_processors.GuardedProcessor(hash(NAME), Known()), Known)  # type: ignore[arg-type]
