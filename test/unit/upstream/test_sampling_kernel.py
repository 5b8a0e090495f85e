"""The sampling guard's Triton kernel, without a GPU."""

from __future__ import annotations

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.interpreter import InterpretedFunction

from sglang_kevlar.upstream import sampling_kernel


def test_it_compiles_for_an_h100(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    types = {"logits": "*fp32", "is_valid": "*u8", "row_stride": "i32", "columns": "i32", "block": "constexpr"}
    source = ASTSource(sampling_kernel._zero_rows, types, {"block": sampling_kernel._BLOCK})
    assert triton.compile(source, GPUTarget("cuda", 90, 32)).asm["cubin"]


def test_in_tritons_interpreter_it_zeroes_the_invalid_rows_and_nothing_else(monkeypatch):
    monkeypatch.setattr(sampling_kernel, "_zero_rows", InterpretedFunction(sampling_kernel._zero_rows.fn))
    padded = torch.randn(3, 10_100)
    expected = padded.clone()
    padded[1, 5000], expected[1, :10_000] = torch.nan, 0.0
    sampling_kernel.zero_invalid_rows(padded[:, :10_000], torch.tensor([[True], [False], [True]]))
    assert torch.equal(padded, expected)
