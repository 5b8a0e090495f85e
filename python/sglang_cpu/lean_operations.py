"""Computes a model's small operations with fewer torch calls, and bit-identical results.

On a CPU, each torch call takes about 10 us, however small the tensors are. SGLang's ``forward_native`` methods make a
hundred calls in each layer. With a small model and one stream, that was a third of the time.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.nn.functional import linear, silu
from torch.nn.modules.module import _global_forward_hooks as _HOOKS_OF_ALL
from torch.nn.modules.module import _global_forward_pre_hooks as _PRE_HOOKS_OF_ALL


def make_norm(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``RMSNorm.forward_native``. Everything but the plain case in float32 still goes to ``original``."""

    def forward(
        self: Any,
        x: torch.Tensor,
        residual: torch.Tensor | None = None,
        post_residual_addition: torch.Tensor | None = None,
        **options: Any,
    ) -> Any:
        if (
            x.dtype is not torch.float32
            or not x.is_cpu
            or not x.is_contiguous()
            or post_residual_addition is not None
            or self.override_orig_dtype is not None
            or self.variance_size_override is not None
            or self.fp32_residual
        ):
            return original(self, x, residual, post_residual_addition, **options)
        if residual is not None:
            x = x + residual
        epsilon, width = _constants(self.variance_epsilon, self.hidden_size)
        # This computes 1 / sqrt(mean of squares + epsilon). Both constants are tensors, because torch would have to
        # convert plain numbers each time, which takes longer than the division.
        scale = torch.addcdiv(epsilon, (x * x).sum(-1, keepdim=True), width).rsqrt_()
        normed = (x * scale).mul_(self.weight)
        return normed if residual is None else (normed, x)

    return forward


@functools.cache
def _constants(epsilon: float, width: int) -> tuple[torch.Tensor, torch.Tensor]:
    return torch.tensor([epsilon]), torch.tensor([float(width)])


def make_rotary(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``RotaryEmbedding.forward_native``.

    Everything but the plain case in float32 still goes to ``original``.
    """

    def forward(
        self: Any,
        positions: torch.Tensor,
        query: torch.Tensor,
        key: torch.Tensor,
        offsets: torch.Tensor | None = None,
        fused_set_kv_buffer_arg: Any = None,
        **options: Any,
    ) -> tuple[torch.Tensor, torch.Tensor]:
        if (
            query.dtype is not torch.float32
            or not query.is_cpu
            or query.dim() != 2
            or positions.dim() != 1
            or offsets is not None
            or fused_set_kv_buffer_arg is not None
            or options
            or not self.is_neox_style
            or self.rotary_dim != self.head_size
        ):
            return original(self, positions, query, key, offsets, fused_set_kv_buffer_arg, **options)
        cos, sin = _angles(self, positions)
        # Sizes are explicit because there may be no tokens: an idle DP rank only joins the collectives.
        both = query.shape[1] + key.shape[1]
        heads = torch.cat((query, key), dim=-1).view(len(positions), both // self.head_size, self.head_size)
        # A head has two halves a and b, which become a cos - b sin and b cos + a sin. Both are computed at once.
        rotated = heads.roll(self.head_size // 2, -1).mul_(sin).add_(heads.mul_(cos)).view(len(positions), both)
        width = query.shape[1]
        return rotated.narrow(1, 0, width).contiguous(), rotated.narrow(1, width, key.shape[1]).contiguous()

    return forward


#: The angles of the last forward pass for each rotary embedding. A tensor on the module itself would count as a model
#: weight, which a restarting group requests by name.
_ANGLE_CACHE: WeakKeyDictionary[Any, tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = WeakKeyDictionary()


def _angles(rotary: Any, positions: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The cosines and sines for these positions, each of shape (tokens, 1, head). The first half of the sines is
    negated.

    All layers of a forward pass need the same values, so they are cached. The cache holds a copy of the positions,
    because SGLang writes the positions of each pass into the same tensor.
    """
    known = _ANGLE_CACHE.get(rotary)
    if known is None or not torch.equal(known[0], positions):
        cos, sin = rotary.cos_sin_cache.index_select(0, positions).to(torch.float32).chunk(2, dim=-1)
        both = torch.cat((cos, cos), dim=-1).unsqueeze(1), torch.cat((-sin, sin), dim=-1).unsqueeze(1)
        known = _ANGLE_CACHE[rotary] = (positions.clone(), *both)
    return known[1], known[2]


def make_linear(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``forward`` of a linear layer.

    Layers that are quantised or split over ranks still go to ``original``.
    """

    def forward(self: Any, input_: torch.Tensor, *args: Any, **options: Any) -> Any:
        whole = self.__dict__.get("sglang_cpu_whole")
        if whole is None:
            whole = self.__dict__["sglang_cpu_whole"] = _is_unsharded(self)
        if args or options or not whole:
            return original(self, input_, *args, **options)
        return linear(input_, self.weight, self.bias), None

    return forward


def _is_unsharded(layer: Any) -> bool:
    """Whether the layer has all of its weights on this rank, and they are not quantised."""
    from sglang.srt.layers.linear import RowParallelLinear
    from sglang.srt.layers.quantization.unquant import UnquantizedLinearMethod
    from sglang.srt.utils import use_intel_amx_backend

    if isinstance(layer, RowParallelLinear):
        is_split = layer.input_size_per_partition != layer.input_size or layer.use_decode_attn_tp
    else:
        is_split = layer.output_size_per_partition != layer.output_size
    is_plain = type(layer.quant_method) is UnquantizedLinearMethod and not use_intel_amx_backend(layer)
    return is_plain and not is_split and not layer.skip_bias_add


def make_call(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``torch.nn.Module.__call__``, which even a small model calls hundreds of times for each token."""

    def call(self: Any, *args: Any, **options: Any) -> Any:
        hooked = self._forward_hooks or self._forward_pre_hooks or _HOOKS_OF_ALL or _PRE_HOOKS_OF_ALL
        if hooked or self._compiled_call_impl is not None or torch.is_grad_enabled():
            return original(self, *args, **options)
        return self.forward(*args, **options)

    return call


def silu_and_mul(_: Any, x: torch.Tensor) -> torch.Tensor:
    """Replaces ``SiluAndMul.forward_native``."""
    gate, up = x.chunk(2, dim=-1)
    return silu(gate).mul_(up)
