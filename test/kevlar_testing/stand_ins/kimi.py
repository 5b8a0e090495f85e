"""Kimi K3 and K3.1, besides their attention."""

from __future__ import annotations

import torch
from sglang.kernels.ops import gemm
from sglang.kernels.ops.attention.fla import kda
from sglang.srt.layers import attn_residual

from kevlar_testing.stand_ins.patching import replace, returning


def install() -> None:
    replace(attn_residual, _mix_fused=attn_residual.aggregate_stream_torch)
    replace(gemm, kimi_k3_tiny_gemm=lambda x, w: torch.nn.functional.linear(x, w))
    replace(kda, precompile_k3_recompute_w_u_kernel=returning(False))
