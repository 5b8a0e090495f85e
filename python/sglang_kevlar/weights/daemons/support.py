"""Decides whether a launch starts weight cache daemons, or recommends them. SGLang must be loaded."""

from __future__ import annotations

import os
import re
from typing import Any

from sglang.srt.weight_cache.protocol import is_ipc_quant_supported

from sglang_kevlar.config.cli import option
from sglang_kevlar.core.feature_switches import WEIGHT_DAEMONS
from sglang_kevlar.upstream import contract

ADVICE = "With --weight-cache-mode daemon, a restart maps the weights instead. That flag rules out weight updates"

#: Their logits are equal through daemons (test/e2e/test_daemon_architectures.py), so only they get the `ADVICE`.
EQUAL_ARCHITECTURES = frozenset(
    {
        "Gemma2ForCausalLM",
        "Gemma3ForCausalLM",
        "GraniteForCausalLM",
        "Lfm2ForCausalLM",
        "LlamaForCausalLM",
        "MistralForCausalLM",
        "Phi3ForCausalLM",
        "Qwen2ForCausalLM",
        "Qwen2MoeForCausalLM",
        "Qwen3ForCausalLM",
        "Qwen3MoeForCausalLM",
        "Qwen3_5MoeForCausalLM",
    }
)
#: A rank gets only registered parameters and buffers. These keep other tensors, such as the experts' `correction_bias`,
#: and fail after the whole load, as MLA does for its `w_kc`. DeepSeek V4 starts, but has given other logits.
BROKEN_ARCHITECTURES = frozenset(
    {
        "BailingMoeV2ForCausalLM",
        "BailingMoeV3ForCausalLM",
        "BailingMoeV3VLForConditionalGeneration",
        "DeepseekV4ForCausalLM",
        "Ernie4_5_MoeForCausalLM",
        "Glm4MoeForCausalLM",
        "HYV3ForCausalLM",
        "NemotronH_Omni_Reasoning_V3",
    }
)
BROKEN_ATTENTION = frozenset({"MLA"})
#: those whose tensors PyTorch can share between processes
SHARING_DEVICES = ("cuda", "npu")
#: With these fields of SGLang's arguments, ranks write to their weights, keep them elsewhere, or delay their load.
_UNSUPPORTED_FIELDS = (
    "enable_memory_saver",
    "checkpoint_engine_wait_weights_before_ready",
    "cpu_offload_gb",
    "enable_paged_experts",
    "ple_offload_embedding",
    "kt_weight_path",
    "gated_launch_port",
    "remote_instance_weight_loader_start_seed_via_transfer_engine",
)
#: The same holds if one of these is above 1.
_UNSUPPORTED_SIZES = ("offload_group_size", "dwdp_size", "dense_dwdp_size", "shared_experts_dwdp_size")
#: formats for which a trainer or another server sends the weights to the ranks themselves
_UNSUPPORTED_FORMATS = ("dummy", "remote_instance", "flash_rl")
_ALLOCATOR_VARIABLES = ("PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF")
_QUANTIZING_VARIABLE = "SGLANG_OPT_GLM53_KDA_PTPC_MODULES"


def unsupported(view: Any, model: Any) -> str:
    """What SGLang's daemons do not support about this launch; empty if they support all of it.

    ``view``: SGLang's arguments that are in effect. ``model``: its model configuration.
    """
    obstacles = {
        "a CPU" if view.device == "cpu" else f"--device {view.device}": view.device not in SHARING_DEVICES,
        "speculative decoding": view.speculative_algorithm is not None,
        "--enable-eplb": view.enable_eplb,
        "--elastic-ep-backend": view.elastic_ep_backend not in (None, "none"),
        "FP4 experts": model.is_fp4_experts,
        f"the quantization {model.quantization}": not has_plain_quantization(model),
        f"the architecture {_architecture(model)}": _architecture(model) in BROKEN_ARCHITECTURES,
        "MLA": model.attention_arch.name in BROKEN_ATTENTION,
    }
    if not why_not_startable():  # otherwise this release may lack the fields
        obstacles |= _rare_obstacles(view, model)
    return next((name for name, holds in obstacles.items() if holds), "")


def is_recommended(model: Any) -> bool:
    """For a launch that is not `unsupported`."""
    return _architecture(model) in EQUAL_ARCHITECTURES


def _architecture(model: Any) -> str:
    return str((model.hf_config.architectures or [""])[0])


def _rare_obstacles(view: Any, model: Any) -> dict[str, object]:
    shares_allocations = view.weight_cache_transport != "vmm_fd"
    return {
        **{option(field): getattr(view, field) for field in _UNSUPPORTED_FIELDS},
        **{option(field): (getattr(view, field) or 0) > 1 for field in _UNSUPPORTED_SIZES},
        f"--load-format {view.load_format}": view.load_format in _UNSUPPORTED_FORMATS,
        "--startup-weight-load-mode overlap": view.startup_weight_load_mode == "overlap",
        **{f"expandable_segments in {name}": shares_allocations and _expands(name) for name in _ALLOCATOR_VARIABLES},
        _QUANTIZING_VARIABLE: os.environ.get(_QUANTIZING_VARIABLE),
        "FP8 on this GPU, for which SGLang repacks the scales": model.quantization == "fp8" and _repacks_fp8_scales(),
    }


def _repacks_fp8_scales() -> bool:
    """On a B200 or B300. A rank then refuses the daemon's scales, because they have another shape than its own."""
    from sglang.srt.runtime_context import get_platform

    return bool(get_platform().is_sm100)


def why_not_startable() -> str:
    """Why this installation cannot start daemons; empty if it can. Those that an operator starts still work."""
    if changes := contract.moved(WEIGHT_DAEMONS):
        return f"this SGLang release has changed its daemons ({changes[0]})"
    return "" if contract.holds(WEIGHT_DAEMONS) else f"--disable-features {WEIGHT_DAEMONS}"


def has_plain_quantization(model: Any) -> bool:
    """Whether all state of the model's quantization is in its weight tensors."""
    return bool(is_ipc_quant_supported(model.quantization or "", getattr(model.hf_config, "quantization_config", None)))


def _expands(variable: str) -> bool:
    return re.search(r"expandable_segments\s*:\s*true", os.environ.get(variable, ""), re.IGNORECASE) is not None
