"""The hyper-connections (mHC) and the clamped SwiGLU of DeepSeek V4, ERNIE 5.5 and GLM-5.3 Flash."""

from __future__ import annotations

import importlib

import torch
from sglang.kernels.ops.layernorm import mhc, mhc_head
from sglang.srt.models.deepseek_v4 import hc_head_torch
from torch.nn.functional import rms_norm, silu

from kevlar_testing.stand_ins.patching import replace


def install() -> None:
    replace(
        mhc,
        hc_split_sinkhorn=_split_mixes,
        mhc_combine=_combine,
        hc_broadcast=_broadcast,
        mhc_pre=_before_layer,
        mhc_post=mhc._mhc_post_torch,
    )
    replace(mhc_head, fused_hc_head=_head)
    # The package has a function of the module's name.
    replace(importlib.import_module("sglang.kernels.ops.activation.silu_and_mul_clamp"), silu_and_mul_clamp=_swiglu)


def _split_mixes(mixes, hc_scale, hc_base, hc_mult=4, sinkhorn_iters=20, eps=1e-6):
    """The weights of the streams before and after a layer, and a doubly stochastic matrix that mixes the streams."""
    widths = [hc_mult, hc_mult, hc_mult * hc_mult]
    before, after, mixing = (mixes.double() * hc_scale.repeat_interleave(torch.tensor(widths)) + hc_base).split(
        widths, -1
    )
    mixing = mixing.unflatten(-1, (hc_mult, hc_mult)).softmax(-1) + eps
    for dim in [-2, *[-1, -2] * (sinkhorn_iters - 1)]:
        mixing = mixing / (mixing.sum(dim, keepdim=True) + eps)
    return (before.sigmoid() + eps).float(), (2 * after.sigmoid()).float(), mixing.float()


def _combine(x_flat, pre, hc, out_dtype):
    streams = x_flat.unflatten(1, (hc, x_flat.shape[1] // hc)).double()
    return (streams * pre.unsqueeze(-1)).sum(1).to(out_dtype)


def _broadcast(x, hc_mult):
    return x.unsqueeze(1).repeat(1, hc_mult, 1)


def _before_layer(*args, norm_weight=None, norm_eps=None, n_splits=1, n_splits_pre=1, eps_outside_sqrt=False, **rest):
    after, mixing, x = mhc._mhc_pre_torch(*args, **rest)
    return after, mixing, x if norm_weight is None else rms_norm(x, x.shape[-1:], norm_weight, norm_eps)


def _head(*args, eps_outside_sqrt=False, **options):
    return hc_head_torch(*args, **options)


def _swiglu(input, output, swiglu_limit):
    gate, up = input.double().chunk(2, -1)
    output.copy_(silu(gate.clamp(max=swiglu_limit)) * up.clamp(-swiglu_limit, swiglu_limit))
