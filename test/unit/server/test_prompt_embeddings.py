"""A prompt of ``input_embeds`` becomes a prompt of placeholder tokens with positional embedding overrides."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.worker.guarded_requests import place_embeddings

ROWS = [[0.1, 0.2], [0.3, 0.4], [0.5, 0.6]]


class Model(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embed_tokens = torch.nn.Embedding(5, 2)

    def forward(self, input_ids: Any, input_embeds: Any = None) -> None: ...


class NamesItsLayer(Model):
    def get_input_embeddings(self) -> str:
        return "named"


class WithoutEmbeddings(Model):
    def forward(self, input_ids: Any) -> None: ...  # type: ignore[override]


def message() -> Any:
    return tokenized("a", [], input_embeds=[*ROWS], input_ids=None)


def test_input_embeds_become_positional_overrides() -> None:
    placed, model = message(), Model()
    place_embeddings(placed, model, first_stage=True)
    assert placed.input_embeds is None and len(placed.input_ids) == 3
    assert placed.positional_embed_overrides.positions == [0, 1, 2]
    assert torch.equal(placed.positional_embed_overrides.embeds, torch.tensor(ROWS))
    assert model.get_input_embeddings() is model.embed_tokens
    named = NamesItsLayer()
    place_embeddings(message(), named, first_stage=True)
    assert named.get_input_embeddings() == "named"


def test_later_pipeline_stages_get_only_placeholder_tokens() -> None:
    placed = message()
    place_embeddings(placed, Model(), first_stage=False)
    assert placed.input_embeds is placed.positional_embed_overrides is None and len(placed.input_ids) == 3


def test_embeddings_that_the_model_cannot_compute_are_refused() -> None:
    with pytest.raises(ValueError, match="WithoutEmbeddings takes no input_embeds"):
        place_embeddings(message(), WithoutEmbeddings(), first_stage=True)
    wrong = message()
    wrong.input_embeds[1] = [0.1, 1e300]
    with pytest.raises(ValueError, match="out of range"):
        place_embeddings(wrong, Model(), first_stage=True)
