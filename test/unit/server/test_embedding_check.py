"""Requests that the model does not support are refused."""

from __future__ import annotations

import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.server.request_validation import check_embeddings, check_generates

# isort: split
from sglang.srt.managers.embed_types import PositionalEmbeds
from sglang.srt.sampling.sampling_params import SamplingParams


@pytest.mark.parametrize("wanted", [None, 2, 128])
def test_generation_on_an_embedding_model_is_refused(wanted: int | None) -> None:
    request = tokenized("mine", [5], sampling_params=SamplingParams(max_new_tokens=wanted))
    check_generates(request, is_generation=True)
    with pytest.raises(InvalidRequestError, match="request mine: this model makes embeddings"):
        check_generates(request, is_generation=False)


def test_requests_that_the_scheduler_supports_are_accepted() -> None:
    check_generates(tokenized("mine", [5], sampling_params=SamplingParams(max_new_tokens=1)), is_generation=False)


def test_embeddings_must_match_the_models_size() -> None:
    check_embeddings(tokenized("a", [5]), 3)
    check_embeddings(tokenized("a", [5], input_embeds=[[0.5] * 3] * 2), 3)
    overrides = PositionalEmbeds(embeds=torch.zeros(1, 3), positions=[0])
    check_embeddings(tokenized("a", [5], positional_embed_overrides=overrides), 3)
    with pytest.raises(
        InvalidRequestError, match="request a: each embedding in input_embeds must have 4 numbers, got 3, 4"
    ):
        check_embeddings(tokenized("a", [5], input_embeds=[[0.5] * 3, [0.5] * 4]), 4)
    with pytest.raises(InvalidRequestError, match="positional_embed_overrides must have 4 numbers, got 3"):
        check_embeddings(tokenized("a", [5], positional_embed_overrides=overrides), 4)
