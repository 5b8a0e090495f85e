"""Tiny draft models for speculative decoding, which predict many tokens of their target, the llama of `make_models`.

A draft model with random weights would never be right, and verification would have nothing to accept. So these have the
embedding, the first layer and the head of their target, and leave its other layers out.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from make_models import HEADS, HIDDEN, _llama_config, _mla_config, _weights
from model_parts import copy_tokenizer, save_tensors, write_json

if TYPE_CHECKING:
    import torch

FIRST = "model.layers.0."


def _target(seed: int, layers: int) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    config = _llama_config() | {"num_hidden_layers": layers}
    return config, _weights(config, seed)


def _write(out: Path, config: dict[str, Any], tensors: dict[str, torch.Tensor], dtype: str) -> None:
    save_tensors(tensors, dtype, out / "model.safetensors")
    write_json(out / "config.json", config | {"num_hidden_layers": 1, "dtype": dtype, "torch_dtype": dtype})
    copy_tokenizer(out)


def make_small(out: Path, dtype: str, seed: int, layers: int) -> None:
    """A model of its own, for STANDALONE."""
    config, weights = _target(seed, layers)
    shared = ("model.embed_tokens.", "model.norm.", "lm_head.", FIRST)
    _write(out, config, {name: weight for name, weight in weights.items() if name.startswith(shared)}, dtype)


def make_eagle(out: Path, dtype: str, seed: int, layers: int) -> None:
    """A head for EAGLE. It reads the last token and the target's state, of which it ignores the state here."""
    import torch

    config, weights = _target(seed, layers)
    tensors = {
        name.removeprefix("model."): weight
        for name, weight in weights.items()
        if name.startswith(FIRST) and "input_layernorm" not in name
    }
    tensors["fc.weight"] = torch.cat([torch.eye(HIDDEN), torch.zeros(HIDDEN, HIDDEN)], dim=1)
    tensors["fc.bias"] = torch.zeros(HIDDEN)
    _write(out, config | {"architectures": ["LlamaForCausalLMEagle"]}, tensors, dtype)


def make_eagle3(out: Path, dtype: str, seed: int, layers: int) -> None:
    """A head for EAGLE3, which lacks the last token's embedding in its own state.

    So its attention looks at little but the last token, and copies the embedding from there.
    """
    import torch

    config, weights = _target(seed, layers)
    copied, ignored = torch.eye(HIDDEN), torch.zeros(HIDDEN, HIDDEN)
    layer = {
        "self_attn.q_proj": torch.cat([3 * copied, ignored], dim=1),
        "self_attn.k_proj": torch.cat([3 * copied, ignored], dim=1),
        "self_attn.v_proj": torch.cat([copied, ignored], dim=1),
        "self_attn.o_proj": 8 * copied,
        "input_layernorm": torch.ones(HIDDEN),
        "hidden_norm": torch.ones(HIDDEN),
        "post_attention_layernorm": torch.ones(HIDDEN),
    }
    tensors = {f"midlayer.{name}.weight": weight for name, weight in layer.items()}
    tensors |= {name.replace(FIRST, "midlayer."): weight for name, weight in weights.items() if f"{FIRST}mlp" in name}
    tensors |= {"norm.weight": weights["model.norm.weight"], "lm_head.weight": weights["lm_head.weight"]}
    config |= {
        "architectures": ["LlamaForCausalLMEagle3"],
        "num_key_value_heads": HEADS,
        "draft_vocab_size": config["vocab_size"],
        "eagle_config": {"eagle_aux_hidden_state_layer_ids": [0], "use_aux_hidden_state": True},
    }
    _write(out, config, tensors, dtype)


def make_mtp(out: Path, dtype: str, seed: int, layers: int) -> None:
    """A model with latent attention that brings a layer for drafts along, for NEXTN."""
    import torch

    config = _mla_config() | {"num_hidden_layers": layers, "first_k_dense_replace": layers}
    weights = _weights(config, seed)
    experts, width = config["n_routed_experts"], config["intermediate_size"]
    last = f"model.layers.{layers}."
    drafts = {
        name.replace(FIRST, last).replace(".mlp.", ".mlp.shared_experts."): weight.clone()
        for name, weight in weights.items()
        if name.startswith(FIRST)
    }
    drafts |= {f"{last}{name}.weight": torch.ones(HIDDEN) for name in ("enorm", "hnorm", "shared_head.norm")}
    drafts[f"{last}eh_proj.weight"] = torch.cat([torch.eye(HIDDEN), torch.zeros(HIDDEN, HIDDEN)], dim=1)
    # This layer must have experts. They add nothing.
    drafts[f"{last}mlp.gate.weight"] = torch.zeros(experts, HIDDEN)
    drafts[f"{last}mlp.gate.e_score_correction_bias"] = torch.zeros(experts)
    for expert in range(experts):
        for name, shape in (
            ("gate_proj", (width, HIDDEN)),
            ("up_proj", (width, HIDDEN)),
            ("down_proj", (HIDDEN, width)),
        ):
            drafts[f"{last}mlp.experts.{expert}.{name}.weight"] = torch.zeros(shape)
    save_tensors(weights | drafts, dtype, out / "model.safetensors")
    config |= {
        "architectures": ["DeepseekV3ForCausalLM"],
        "model_type": "deepseek_v3",
        "num_nextn_predict_layers": 1,
        "moe_intermediate_size": width,
        "topk_method": "noaux_tc",
        "scoring_func": "sigmoid",
    }
    write_json(out / "config.json", config | {"dtype": dtype, "torch_dtype": dtype})
    write_json(out / "generation_config.json", {"bos_token_id": 0, "eos_token_id": [2, 0], "pad_token_id": 0})
    copy_tokenizer(out)


KINDS = {"draft": make_small, "eagle": make_eagle, "eagle3": make_eagle3, "mtp": make_mtp}
