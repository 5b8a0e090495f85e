"""Computes matrix products in float64, so that a token gets the same bits in a prefill and in a decode step.

Otherwise rounding in bf16 changes which tokens an indexer selects, and a test cannot tell that from wrong KV.
"""

from __future__ import annotations

import functools

import torch

from kevlar_testing.stand_ins.patching import swap


def install() -> None:
    for owner, names in (
        (torch, ("mm", "bmm", "matmul", "einsum")),
        (torch.Tensor, ("__matmul__",)),
        (torch.nn.functional, ("linear", "scaled_dot_product_attention")),
    ):
        swap(owner, **{name: _in_float64(getattr(owner, name)) for name in names})


def _is_float(value) -> bool:
    return isinstance(value, torch.Tensor) and value.is_floating_point()


def _widened(value):
    return value.double() if _is_float(value) else value


def _in_float64(product):
    @functools.wraps(product)
    def compute(*args, out=None, out_dtype=None, **options):
        result = product(*map(_widened, args), **{name: _widened(value) for name, value in options.items()})
        if out is not None:
            return out.copy_(result)
        return result.to(out_dtype or next(filter(_is_float, args), result).dtype)

    return compute
