"""CPU replacements for the GPU kernels of models with soft-capping, linear attention or recurrent states.

None of this applies to SGLang 0.5.21.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.metadata import version
from typing import Any

import torch

from sglang_cpu import linear_attention, recurrent, state_space

#: replaces a name in a module: ``module, name, value``
Replace = Callable[[str, str, Any], None]

_OPS = "sglang.kernels.ops"


def accept_flags(replace: Replace) -> None:
    if version("sglang") == "0.5.21":
        return
    # SGLang rejects gpt-oss with torch_native, except on MLX, because it lacks windows and sinks. Here it has both.
    for name in ("is_mps", "use_mlx"):
        replace("sglang.srt.arg_groups.model_hook", name, lambda: True)


def apply(replace: Replace) -> None:
    if version("sglang") == "0.5.21":
        return
    from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

    KVCacheConfigurator.__post_init__ = recurrent.make_configured(KVCacheConfigurator.__post_init__)

    # The modules that use these import them later, together with the models.
    for module, name, ours in (
        ("mamba.causal_conv1d_triton", "causal_conv1d_fn", recurrent.convolve_prompts),
        ("mamba.causal_conv1d_triton", "causal_conv1d_update", recurrent.convolve_tokens),
        ("mamba.mamba_state_scatter_triton", "track_mamba_states_all_layers", recurrent.track_states),
        ("mamba.mamba_state_scatter_triton", "track_mamba_states_if_needed", recurrent.track_states_of_layer),
        # SGLang imports these two from the package.
        ("mamba.triton_ops", "mamba_chunk_scan_combined", state_space.extend),
        ("mamba.triton_ops", "selective_state_update", state_space.decode),
        ("activation.softcap", "_softcap_logits", cap_logits),
        ("elementwise.elementwise", "fused_sigmoid_mul", recurrent.multiply_by_gate),
        ("elementwise.elementwise", "_launch_fused_gate_sigmoid_mul", recurrent.add_gated_expert),
        ("attention.linear.fused_gdn_gating", "fused_gdn_gating", linear_attention.gates),
        ("attention.fla.chunk", "chunk_gated_delta_rule", linear_attention.extend),
        ("attention.fla.fused_recurrent", "fused_recurrent_gated_delta_rule_packed_decode", linear_attention.decode),
        ("attention.triton_gdn_fused_proj", "fused_qkvzba_split_reshape_cat", linear_attention.split_by_head),
        (
            "attention.triton_gdn_fused_proj",
            "fused_qkvzba_split_reshape_cat_contiguous",
            linear_attention.split_by_kind,
        ),
    ):
        replace(f"{_OPS}.{module}", name, ours)
    from sglang.srt.layers.moe import topk

    replace(topk.__name__, "fused_topk_native", make_choice(topk.fused_topk_native))

    from sglang.kernels.ops.attention.fla.fused_norm_gate import FusedRMSNormGated
    from sglang.kernels.ops.attention.fla.layernorm_gated import RMSNorm

    FusedRMSNormGated.forward = recurrent.gated_norm
    RMSNorm.forward = recurrent.norm_before_gate

    # SGLang gives this module a convolution only for devices that it knows.
    from sglang.srt.layers.attention.mamba import mamba

    for suffix in ("", "_triton"):
        setattr(mamba, f"causal_conv1d_fn{suffix}", recurrent.convolve_prompts)
        setattr(mamba, f"causal_conv1d_update{suffix}", recurrent.convolve_tokens)


def cap_logits(logits: torch.Tensor, cap: float | None, output: torch.Tensor | None = None) -> torch.Tensor:
    """Replaces ``_softcap_logits``: changes ``logits``, or writes to ``output``. Gemma 2 needs it."""
    target = logits if output is None else output
    return target.copy_(logits if cap is None else cap * torch.tanh(logits / cap))


def make_choice(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``fused_topk_native``, to which ERNIE 4.5 passes its expert bias as a row vector."""

    def choose(*args: Any, correction_bias: torch.Tensor | None = None, **options: Any) -> Any:
        return original(*args, correction_bias=None if correction_bias is None else correction_bias.view(-1), **options)

    return choose
