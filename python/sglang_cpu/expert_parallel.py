"""Expert parallelism (``--ep-size``) and data-parallel attention (``--attn-dp-size``) without compiled kernels."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch


def make_forward(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    """Replaces ``fused_moe_native.moe_forward_native``, which treats -1 as a valid expert id.

    SGLang puts -1 in place of each expert that belongs to another rank. A rank has to return the sum over its own
    experts, and SGLang then adds the results of all ranks.
    """

    def forward(layer: Any, x: torch.Tensor, topk_output: Any, moe_runner_config: Any) -> torch.Tensor:
        weights, experts = topk_output.topk_weights, topk_output.topk_ids
        here = experts >= 0
        if here.all():
            return original(layer, x, topk_output, moe_runner_config)
        outputs = x.new_zeros(*experts.shape, x.shape[-1])
        if here.any():  # the original fails without rows
            # Each token is computed once for each of its experts on this rank, with weight 1. The real weights are
            # applied below, before the result is rounded.
            own = experts[here].unsqueeze(1)
            rows = topk_output._replace(topk_weights=weights.new_ones(own.shape), topk_ids=own)
            outputs[here] = original(layer, x[here.nonzero()[:, 0]], rows, moe_runner_config)
        return (outputs * weights.unsqueeze(-1)).sum(dim=1).to(x.dtype)

    return forward


def prepare_attention(replace: Callable[[str, str, Any], None]) -> None:
    """``replace``: replaces a name in a module."""
    from sglang.srt.distributed.parallel_state import GroupCoordinator
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
    from sglang.srt.layers.dp_attention import memcpy_cpu

    # These two tell SGLang that it runs its own CPU engine. Here they only select functions that need no kernels.
    replace("sglang.srt.model_executor.forward_batch_info", "_is_cpu", True)
    replace("sglang.srt.distributed.parallel_state", "_is_cpu", True)
    replace("sglang.srt.layers.dp_attention", "memcpy_func", memcpy_cpu)
    # The original needs NCCL. The replacement is built on an all-reduce.
    GroupCoordinator.reduce_scatterv = _reduce_scatterv
    # DP ranks with fewer requests than the others are padded with requests of this length.
    TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda self: 1


def _reduce_scatterv(group: Any, input_: Any, output: Any = None, sizes: Any = None) -> Any:
    return group._deterministic_reduce_scatterv(input_, output, sizes)
