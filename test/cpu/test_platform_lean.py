"""The lean functions make fewer torch calls than SGLang's, and give bitwise equal results."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.layers.activation import SiluAndMul  # noqa: E402
from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend  # noqa: E402
from sglang.srt.layers.layernorm import RMSNorm  # noqa: E402
from sglang.srt.layers.quantization.unquant import UnquantizedLinearMethod  # noqa: E402
from sglang.srt.layers.rotary_embedding.base import RotaryEmbedding  # noqa: E402
from sglang.srt.layers.rotary_embedding.utils import apply_rotary_emb  # noqa: E402

from sglang_cpu import decode_attention, lean_operations  # noqa: E402

NORM, ROTARY, SILU = RMSNorm.forward_native, RotaryEmbedding.forward_native, SiluAndMul.forward_native
DECODE = TorchNativeAttnBackend._run_sdpa_forward_decode
ROWS = [1, 3, 200]


def refused(*_: Any, **__: Any) -> None:
    raise AssertionError("upstream's own was called")


@pytest.mark.parametrize("rows", ROWS)
@pytest.mark.parametrize("width", [64, 576, 4096])
def test_norm_matches_sglang(rows: int, width: int) -> None:
    norm = SimpleNamespace(
        weight=torch.randn(width), variance_epsilon=1e-5, hidden_size=width, override_orig_dtype=None,
        variance_size_override=None, fp32_residual=False, cast_x_before_out_mul=False,
    )  # fmt: skip
    x, residual = torch.randn(2, rows, width)
    lean = lean_operations.make_norm(refused)
    assert torch.equal(lean(norm, x), NORM(norm, x))
    for ours, theirs in zip(lean(norm, x, residual, None), NORM(norm, x, residual, None), strict=True):
        assert torch.equal(ours, theirs)
    half = x.bfloat16()
    assert torch.equal(lean_operations.make_norm(NORM)(norm, half), NORM(norm, half))


class Rotary(SimpleNamespace):
    __eq__, __hash__ = object.__eq__, object.__hash__  # by identity, as in torch.nn.Module


@pytest.mark.parametrize("rows", ROWS)
def test_rotary_matches_sglang(rows: int) -> None:
    rotary = Rotary(
        cos_sin_cache=torch.randn(500, 64), head_size=64, rotary_dim=64, is_neox_style=True,
        _apply_rotary_emb_wrapped=apply_rotary_emb,
    )  # fmt: skip
    own = vars(rotary).copy()
    lean = lean_operations.make_rotary(refused)
    positions = torch.empty(rows, dtype=torch.int64)
    for _ in range(2):
        # Update the positions in place, as SGLang does.
        positions.random_(500)
        for _ in range(2):
            query, key, _ = torch.randn(rows, 960).split([576, 192, 192], dim=-1)
            for ours, theirs in zip(
                lean(rotary, positions, query, key), ROTARY(rotary, positions, query, key), strict=True
            ):
                assert torch.equal(ours, theirs) and ours.is_contiguous()
    assert vars(rotary).keys() == own.keys(), "a tensor of its own would count as one of the model's weights"


@pytest.mark.parametrize("rows", ROWS)
def test_silu_matches_sglang(rows: int) -> None:
    x = torch.randn(rows, 3072)
    assert torch.equal(lean_operations.silu_and_mul(None, x), SILU(None, x))


def test_linear_matches_sglang() -> None:
    layer = SimpleNamespace(
        quant_method=UnquantizedLinearMethod(), input_size=576, output_size=960, output_size_per_partition=960,
        skip_bias_add=False, weight=torch.randn(960, 576), bias=torch.randn(960),
    )  # fmt: skip
    x = torch.randn(3, 576)
    output, bias = lean_operations.make_linear(refused)(layer, x)
    assert bias is None and torch.equal(output, torch.nn.functional.linear(x, layer.weight, layer.bias))
    for change in ({"output_size_per_partition": 480}, {"quant_method": None}, {"skip_bias_add": True}):
        other = SimpleNamespace(**{**vars(layer), **change, "sglang_cpu_whole": None})
        assert lean_operations.make_linear(lambda *_: "upstream's")(other, x) == "upstream's"


def test_a_module_without_hooks_is_called_directly() -> None:
    call = lean_operations.make_call(lambda *_: "torch's")
    module = torch.nn.Linear(4, 4)
    with torch.no_grad():
        assert isinstance(call(module, torch.randn(1, 4)), torch.Tensor)
        hook = module.register_forward_hook(lambda *_: None)
        assert call(module, torch.randn(1, 4)) == "torch's"
        hook.remove()
        hook = torch.nn.modules.module.register_module_forward_hook(lambda *_: None)
        assert call(module, torch.randn(1, 4)) == "torch's"
        hook.remove()
    assert call(module, torch.randn(1, 4)) == "torch's", "gradients may be wanted, and hooks for them"


@pytest.mark.parametrize("scattered", [False, True])
@pytest.mark.parametrize("lengths", [[1], [77], [300, 5, 1]])
def test_decode_attention_matches_sglang(lengths: list[int], scattered: bool) -> None:
    slots = torch.randperm(1000) if scattered else torch.arange(1000)
    table = torch.stack([slots[300 * row : 300 * row + 300] for row in range(3)]).to(torch.int32)
    query, caches = torch.randn(len(lengths), 9, 64), torch.randn(2, 1000, 3, 64)
    rest = (*caches, table, torch.arange(len(lengths)), torch.tensor(lengths))
    ours, theirs = torch.empty(2, len(lengths), 9, 64)
    options: dict[str, Any] = {"scaling": 0.125, "enable_gqa": True}
    backend = SimpleNamespace()
    decode_attention.make_init_metadata(lambda *_: None)(backend, None)
    lean = decode_attention.make_decode(refused)
    lean(backend, query, ours, *rest, **options)
    DECODE(backend, query, theirs, *rest, **options)
    assert torch.equal(ours, theirs)
    assert any(isinstance(found, slice) for found in backend.sglang_cpu_slots) is (not scattered or 1 in lengths)
