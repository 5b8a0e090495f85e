"""Random weights for any model of SGLang, also for one whose files transformers cannot write."""

from __future__ import annotations

import zlib

import torch


def fill(model: torch.nn.Module) -> None:
    """Attention and logits become as sharp as in the models of `tools/tiny_models/make_models.py`."""
    for name, tensor in model.state_dict().items():
        if not tensor.is_floating_point():
            continue
        if tensor.dim() < 2:
            tensor.fill_(name.endswith("weight"))  # norms, and biases
            continue
        gain = 3.0 if "lm_head" in name else 1.8 if "qkv" in name else 1.0
        generator = torch.Generator().manual_seed(zlib.crc32(name.encode()))
        tensor.normal_(0.0, 1.0 if "embed" in name else gain / tensor.shape[-1] ** 0.5, generator=generator)
