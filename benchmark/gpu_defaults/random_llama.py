"""A model of Llama 3.1 8B's shape, with random weights in bf16. Making it takes a GPU, and 16 GB of disk."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path

import torch
from safetensors.torch import save_file

TOKENIZER = Path(__file__).resolve().parents[2] / "python/sglang_kevlar/demo/model"
LAYERS, HIDDEN, INTERMEDIATE, KV_WIDTH, VOCABULARY = 32, 4096, 14336, 1024, 128256
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "num_hidden_layers": LAYERS,
    "hidden_size": HIDDEN,
    "intermediate_size": INTERMEDIATE,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": VOCABULARY,
    "max_position_embeddings": 131072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500000.0,
    "hidden_act": "silu",
    "tie_word_embeddings": False,
    "dtype": "bfloat16",
    "bos_token_id": 0,
    "eos_token_id": 2,
    "transformers_version": "5.0.0",
}
#: The shape and the gain of each matrix. Attention is sharp, so that wrong KV changes the output. Each layer adds
#: little to the residual stream, so that rounding does not.
LAYER_MATRICES = {
    "self_attn.q_proj": (HIDDEN, HIDDEN, 1.8),
    "self_attn.k_proj": (KV_WIDTH, HIDDEN, 1.8),
    "self_attn.v_proj": (KV_WIDTH, HIDDEN, 1.0),
    "self_attn.o_proj": (HIDDEN, HIDDEN, 0.3),
    "mlp.gate_proj": (INTERMEDIATE, HIDDEN, 1.0),
    "mlp.up_proj": (INTERMEDIATE, HIDDEN, 1.0),
    "mlp.down_proj": (HIDDEN, INTERMEDIATE, 0.3),
}


def make(folder: Path) -> None:
    """Does nothing if the folder has the model already."""
    if (folder / "config.json").exists():
        return
    folder.mkdir(parents=True, exist_ok=True)
    torch.manual_seed(0)
    for number in range(LAYERS):
        tensors = {name: _matrix(*shape) for name, shape in LAYER_MATRICES.items()}
        tensors |= {"input_layernorm": _norm(), "post_attention_layernorm": _norm()}
        named = {f"model.layers.{number}.{name}.weight": tensor for name, tensor in tensors.items()}
        save_file(named, folder / f"layer-{number:02}.safetensors")
    ends = {
        "model.embed_tokens.weight": _matrix(VOCABULARY, HIDDEN, math.sqrt(HIDDEN)),
        "model.norm.weight": _norm(),
        "lm_head.weight": _matrix(VOCABULARY, HIDDEN, 3.0),
    }
    save_file(ends, folder / "ends.safetensors")
    _write_tokenizer(folder)
    (folder / "config.json").write_text(json.dumps(CONFIG))
    torch.cuda.empty_cache()


def _matrix(rows: int, columns: int, gain: float) -> torch.Tensor:
    return (torch.randn(rows, columns, device="cuda") * gain / math.sqrt(columns)).bfloat16().cpu()


def _norm() -> torch.Tensor:
    return torch.ones(HIDDEN, dtype=torch.bfloat16)


def _write_tokenizer(folder: Path) -> None:
    """The demo model's tokenizer, with a word for each further token."""
    for name in ("tokenizer_config.json", "chat_template.jinja"):
        shutil.copy(TOKENIZER / name, folder)
    tokenizer = json.loads((TOKENIZER / "tokenizer.json").read_bytes())
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary |= {f"Ġw{token}": token for token in range(len(vocabulary), VOCABULARY)}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
