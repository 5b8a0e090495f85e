"""Guards against input that SGLang's scheduler accepts and later crashes on: it is rejected, or converted.

* **Prompts as embeddings** (``input_embeds``). SGLang rounds them to bfloat16, which fails in models of another dtype.
  It also mixes up the prompts of a batch if one has embeddings and another has tokens. Overrides for single tokens work
  well, so here each token of such a prompt gets an override.
* **LoRA adapters** (`worker.adapter_check`).
"""

from __future__ import annotations

import inspect
from array import array
from typing import Any

import torch
from sglang.srt.layers.vocab_parallel_embedding import ParallelLMHead, VocabParallelEmbedding
from sglang.srt.managers.embed_types import PositionalEmbeds
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.model_executor import model_runner

from sglang_kevlar.upstream import contract


def install() -> None:
    """Call this before the model is loaded."""
    if contract.holds("adapter-check"):
        from sglang_kevlar.worker.adapter_check import CheckedLoRAManager

        model_runner.LoRAManager = CheckedLoRAManager


#: the token id that SGLang uses in place of an embedding
_PLACEHOLDER = 1


def place_embeddings(message: TokenizedGenerateReqInput, model: Any, first_stage: bool) -> None:
    """Convert a message's ``input_embeds`` to per-token overrides. Raises ValueError if the model accepts none.

    ``first_stage``: whether this rank is in the first pipeline stage. Later stages get hidden states instead.
    """
    parameters = inspect.signature(model.forward).parameters.values()
    if not any(parameter.name == "input_embeds" or parameter.kind is parameter.VAR_KEYWORD for parameter in parameters):
        raise ValueError(f"{type(model).__name__} takes no input_embeds")
    embeddings = torch.tensor(message.input_embeds)
    if not embeddings.isfinite().all():
        raise ValueError("input_embeds has a number that is out of range")
    count = len(embeddings)
    message.input_embeds, message.input_ids = None, array("q", [_PLACEHOLDER]) * count
    if first_stage:
        if not hasattr(model, "get_input_embeddings"):
            layer = _input_layer(model)
            model.get_input_embeddings = lambda: layer
        message.positional_embed_overrides = PositionalEmbeds(embeds=embeddings, positions=list(range(count)))


def _input_layer(model: torch.nn.Module) -> torch.nn.Module:
    """The token embedding layer. Not every SGLang model has ``get_input_embeddings``."""
    layers = (VocabParallelEmbedding, torch.nn.Embedding)
    for module in model.modules():
        if isinstance(module, layers) and not isinstance(module, ParallelLMHead):
            return module
    raise ValueError(f"{type(model).__name__} has no token embedding layer")
