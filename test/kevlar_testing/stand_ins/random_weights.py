"""Weights for ``--load-format dummy`` with which the output depends on the whole context.

SGLang's dummy weights are so close to zero that wrong KV would change nothing.
"""

from __future__ import annotations

import math
import re
import zlib

import torch
from sglang.srt.model_loader import weight_utils
from sglang.srt.runtime_context import get_spec

from kevlar_testing.stand_ins.patching import replace

#: Queries and keys are amplified, so that attention prefers some tokens.
_ATTENTION_SCORES = re.compile(r"\b(q_proj|k_proj|qkv_proj|q_b_proj|wq_b)\.weight")
_EMBEDDINGS = re.compile(r"embed_tokens|word_embeddings|ngram_embedding")
_CENTERED_NORMS = re.compile(r"Gemma|ZeroCentered")
#: With speculative decoding, target and draft nearly always choose one of these two tokens. So a random draft is right
#: about half of the time, and steps accept several drafts. The logprobs still depend on the whole hidden state.
_FAVORITES, _FAVORITE_GAIN = (300, 301), 24


def install() -> None:
    replace(weight_utils, initialize_dummy_weights=_initialize)


def _initialize(model, *_, **__) -> None:
    for name, weight in model.named_parameters():
        if weight.is_floating_point():
            noise = torch.randn(weight.shape, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))
            layer = model.get_submodule(name.rpartition(".")[0])
            weight.data.copy_(_from_noise(name, noise, type(layer).__name__))


def _from_noise(name: str, noise: torch.Tensor, layer_class: str) -> torch.Tensor:
    # These two give a recurrent state a memory of some hundred tokens.
    if "A_log" in name:
        return 0.3 * noise - 1
    if "dt_bias" in name:
        return noise - 3
    is_projection = "proj" in name and name.endswith("weight")
    if noise.dim() > 1 and (is_projection or noise.numel() > noise.shape[-1]):
        return _matrix(name, noise)
    if re.search("bias|base|sink", name) or _CENTERED_NORMS.search(layer_class):
        return 0.1 * noise
    return 0.1 * noise + (2 if re.search(r"\bq_norm", name) else 1)


def _matrix(name: str, noise: torch.Tensor) -> torch.Tensor:
    if _EMBEDDINGS.search(name):
        return noise
    inputs = math.prod(noise.shape[1:]) if "patch_embed" in name else noise.shape[-1]
    matrix = noise / math.sqrt(inputs)
    if "lm_head" not in name:
        return 1.8 * matrix if _ATTENTION_SCORES.search(name) else matrix
    if get_spec().speculative_algorithm is None:
        return 3 * matrix
    one, other = _FAVORITES
    matrix[one] *= _FAVORITE_GAIN
    matrix[other] = -matrix[one]
    return matrix
