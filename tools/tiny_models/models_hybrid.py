"""Tiny models with experts, sliding windows or recurrent states, one of each family: kinds of `make_models.py`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from by_transformers import COMMON, HIDDEN, make_model

#: smaller than the prompts of the tests
WINDOW = 64

_EXPERTS: dict[str, Any] = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 64,
    "norm_topk_prob": True,
}
_LINEAR: dict[str, Any] = {
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "linear_conv_kernel_dim": 4,
}
_STATE_SPACE: dict[str, Any] = {
    "mamba_n_heads": 4,
    "mamba_d_head": 32,
    "mamba_d_state": 16,
    "mamba_chunk_size": 64,
}


def _mellum(layers: int) -> dict[str, Any]:
    return _EXPERTS | {
        "sliding_window": WINDOW,
        "layer_types": ["sliding_attention", "full_attention"] * (layers // 2),
        "mlp_layer_types": ["dense"] + ["sparse"] * (layers - 1),
    }


def _qwen3_moe(_layers: int) -> dict[str, Any]:
    return _EXPERTS


def _gpt_oss(layers: int) -> dict[str, Any]:
    return {
        "sliding_window": WINDOW,
        "layer_types": ["sliding_attention", "full_attention"] * (layers // 2),
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    }


def _qwen3_next(layers: int) -> dict[str, Any]:
    return (
        _EXPERTS
        | _LINEAR
        | {
            "layer_types": ["linear_attention", "full_attention"] * (layers // 2),
            "full_attention_interval": 2,
            "shared_expert_intermediate_size": 64,
            "partial_rotary_factor": 0.5,
        }
    )


def _qwen3_5(layers: int) -> dict[str, Any]:
    return _LINEAR | {
        "layer_types": ["linear_attention", "full_attention"] * (layers // 2),
        "full_attention_interval": 2,
    }


def _falcon_h1(layers: int) -> dict[str, Any]:
    return _STATE_SPACE | {"mamba_d_ssm": HIDDEN, "mamba_n_groups": 2}


def _granite(layers: int) -> dict[str, Any]:
    return _STATE_SPACE | {
        "layer_types": ["mamba", "attention"] * (layers // 2),
        "mamba_expand": 1,
        "mamba_n_groups": 1,
        "num_local_experts": 4,
        "shared_intermediate_size": 64,
        "attention_multiplier": 32**-0.5,
        "position_embedding_type": "rope",
    }


def _nemotron_h(layers: int) -> dict[str, Any]:
    return {
        "layers_block_type": (["mamba", "attention", "mlp"] * layers)[:layers],
        "ssm_state_size": 16,
        "mamba_num_heads": 8,
        "mamba_head_dim": 16,
        "n_groups": 8,  # what SGLang takes whatever is said here
        "expand": 1,
        "chunk_size": 64,
    }


#: the name of the config in transformers, and what the family needs beside `COMMON`
_FAMILIES: dict[str, tuple[str, Callable[[int], dict[str, Any]]]] = {
    "mellum": ("MellumConfig", _mellum),
    "qwen3-moe": ("Qwen3MoeConfig", _qwen3_moe),
    "gpt-oss": ("GptOssConfig", _gpt_oss),
    "qwen3-next": ("Qwen3NextConfig", _qwen3_next),
    "falcon-h1": ("FalconH1Config", _falcon_h1),
    "granite-hybrid": ("GraniteMoeHybridConfig", _granite),
    "nemotron-h": ("NemotronHConfig", _nemotron_h),
    "qwen3.5": ("Qwen3_5TextConfig", _qwen3_5),
}


def _make(family: str, out: Path, dtype: str, seed: int, layers: int) -> None:
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
    import transformers

    config_name, extra = _FAMILIES[family]
    fields = extra(layers)
    config = getattr(transformers, config_name)(**(COMMON | {"num_hidden_layers": layers} | fields))
    make_model(out, config, fields, dtype, seed)


KINDS = {family: partial(_make, family) for family in _FAMILIES}
