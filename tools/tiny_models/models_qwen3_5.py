"""A tiny Qwen3.5 that reads images, as Qwen3.8-27B does: linear and full attention behind a vision tower.

`make_models.py` makes it as the kind ``qwen3.5-vision``.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from make_tokenizer import SPECIAL_TOKENS, VOCAB_SIZE
from model_parts import random_tensor, write_json
from models_vision import ALL_TOKENS, IMAGE, VIDEO, VISION_END, VISION_START, make_vision

HIDDEN = 128
PATCH = 16

_VISION: dict[str, Any] = {
    "depth": 2,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_heads": 2,
    "patch_size": PATCH,
    "out_hidden_size": HIDDEN,
    "num_position_embeddings": 256,
    "deepstack_visual_indexes": [],
}


def _text(layers: int) -> dict[str, Any]:
    return {
        "vocab_size": ALL_TOKENS,
        "hidden_size": HIDDEN,
        "intermediate_size": 256,
        "num_hidden_layers": layers,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 32,
        "partial_rotary_factor": 0.25,
        "max_position_embeddings": 32768,
        "rope_parameters": {
            "rope_type": "default",
            "rope_theta": 10000.0,
            "partial_rotary_factor": 0.25,
            "mrope_section": [2, 1, 1],
            "mrope_interleaved": True,
        },
        "layer_types": ["linear_attention", "full_attention"] * (layers // 2),
        "full_attention_interval": 2,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
        "linear_conv_kernel_dim": 4,
        "bos_token_id": 0,
        "eos_token_id": 2,
        "pad_token_id": 0,
    }


def _make(out: Path, dtype: str, seed: int, layers: int) -> None:
    import torch

    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
    from transformers import Qwen3_5Config, Qwen3_5ForConditionalGeneration
    from transformers.utils import logging

    make_vision(out, dtype, seed, layers)  # its tokenizer and template
    config = Qwen3_5Config(
        text_config=_text(layers),
        vision_config=_VISION,
        image_token_id=IMAGE,
        video_token_id=VIDEO,
        vision_start_token_id=VISION_START,
        vision_end_token_id=VISION_END,
        tie_word_embeddings=False,
    )
    torch.manual_seed(seed)  # for what is no matrix
    logging.disable_progress_bar()
    model = Qwen3_5ForConditionalGeneration(config).float()
    with torch.no_grad():
        for name, tensor in model.named_parameters():
            if tensor.dim() > 1 and "conv" not in name:
                flat = random_tensor(name, (tensor.shape[0], math.prod(tensor.shape[1:])), seed, _gain(name))
                tensor.copy_(flat.reshape(tensor.shape))
        for rows in (slice(len(SPECIAL_TOKENS)), slice(VOCAB_SIZE, None)):
            model.lm_head.weight[rows] = 0.0
    model.to(getattr(torch, dtype)).save_pretrained(out)
    written = json.loads((out / "config.json").read_text())
    write_json(out / "config.json", written | {"dtype": dtype, "torch_dtype": dtype})
    processor = json.loads((out / "preprocessor_config.json").read_text())
    pixels = {"min_pixels": 4 * (PATCH * 2) ** 2, "max_pixels": 16384 * (PATCH * 2) ** 2}
    kind = {"processor_class": "Qwen3VLProcessor", "patch_size": PATCH}
    write_json(out / "preprocessor_config.json", processor | kind | pixels)


def _gain(name: str) -> float:
    """As in `make_models` and `models_vision`."""
    if name.endswith(("q_proj.weight", "k_proj.weight")):
        return 1.8
    if name == "lm_head.weight":
        return 3.0
    if name.endswith("embed_tokens.weight"):
        return math.sqrt(HIDDEN)
    return 2.0 if "merger" in name else 1.0


KINDS = {"qwen3.5-vision": _make}
