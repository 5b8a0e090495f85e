"""Generate a tiny model of any transformers class, taking the tensor names and shapes from that class."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from make_tokenizer import SPECIAL_TOKENS, VOCAB_SIZE
from model_parts import copy_tokenizer, random_tensor, write_json

HIDDEN = 128
#: what most config classes take
COMMON: dict[str, Any] = {
    "vocab_size": VOCAB_SIZE,
    "hidden_size": HIDDEN,
    "intermediate_size": 256,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "max_position_embeddings": 32768,
    "rms_norm_eps": 1e-6,
    "tie_word_embeddings": False,
    "bos_token_id": 0,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
#: Of these, transformers writes its own words, which SGLang does not know for each family.
_WORDS = ("layer_types", "block_type", "architectures")
_EMBEDDINGS = ("embed_tokens", "embed_positions", "wte", "wpe")
#: tensors that make queries and keys, alone or together with values
_SCORES = ("q_proj", "k_proj", "qkv_proj", "q_b_proj", "c_attn", "query_key_value")


def make_model(out: Path, config: Any, fields: dict[str, Any], dtype: str, seed: int) -> None:
    """``config``: of transformers, made with ``fields`` among others."""
    import torch
    import transformers

    transformers.utils.logging.disable_progress_bar()
    torch.manual_seed(seed)  # for what is no matrix
    model = transformers.AutoModelForCausalLM.from_config(config).float()
    head, tied = model.get_output_embeddings().weight, model.config.tie_word_embeddings
    with torch.no_grad():
        for name, tensor in model.named_parameters():
            if tensor.dim() > 1 and "conv" not in name:
                tensor.copy_(random_tensor(name, tuple(tensor.shape), seed, _gain(name, tensor is head, tied)))
            elif name.endswith("sinks"):
                tensor.copy_(torch.arange(len(tensor)))
        head[: len(SPECIAL_TOKENS)] = 0.0
    model.to(getattr(torch, dtype)).save_pretrained(out)
    written = json.loads((out / "config.json").read_text())
    types = {key: value for key, value in fields.items() if key.endswith(_WORDS)}
    write_json(out / "config.json", written | types | {"dtype": dtype, "torch_dtype": dtype})
    copy_tokenizer(out)


def _gain(name: str, head: bool, tied: bool) -> float:
    """As in `make_models`."""
    part = name.removesuffix(".weight")
    if part.endswith(_EMBEDDINGS):
        # With its usual size, a token would make itself the likeliest next one where it is in the head, too.
        return math.sqrt(HIDDEN) * (0.02 if tied else 1.0)
    if head:
        return 3.0
    return 1.8 if part.endswith(_SCORES) else 1.0
