"""The sampling guard's Triton kernels, without a GPU."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import triton
from torch.utils._python_dispatch import TorchDispatchMode
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.interpreter import InterpretedFunction

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.upstream import contract, sampling_guard, sampling_kernel  # noqa: E402
from sglang_kevlar.worker.sampling_checks import check_sampling_kernel  # noqa: E402
from sglang_kevlar.worker.self_check import WrongResultError  # noqa: E402

pytestmark = pytest.mark.gate

KERNELS = ("_guard_row", "_mark_token")
#: more than one block, and not a whole number of them
VOCABULARY = 10_000


@pytest.fixture
def interpreted(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in KERNELS:
        monkeypatch.setattr(sampling_kernel, name, InterpretedFunction(getattr(sampling_kernel, name).fn))
    # Without TRITON_INTERPRET=1 at its import, Triton's own library functions can only be compiled.
    monkeypatch.setattr(triton.language, "max", triton.language.max.fn)


def test_they_compile_for_an_h100(monkeypatch, tmp_path):
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    guard = {"logits": "*fp32", "markers": "*i64", "row_stride": "i32", "columns": "i32", "block": "constexpr"}
    mark = {"tokens": "*i32", "markers": "*i64", "marked": "*i32", "width": "i32", "marked_width": "i32"}
    for source, warps in (
        (ASTSource(sampling_kernel._guard_row, guard, {"block": sampling_kernel._BLOCK}), sampling_kernel._WARPS),
        (ASTSource(sampling_kernel._mark_token, mark), 1),
    ):
        assert triton.compile(source, GPUTarget("cuda", 90, 32), {"num_warps": warps}).asm["cubin"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_in_tritons_interpreter_the_guard_equals_that_of_torch(interpreted: None, dtype: torch.dtype) -> None:
    odd = [math.nan, math.inf, -math.inf, 1e30, -1e30, sampling_guard.CERTAIN, sampling_guard.UNLIKELY, 0.0]
    rows = []
    for others in (torch.randn(VOCABULARY, generator=torch.Generator().manual_seed(0)), -math.inf, math.nan):
        for value in odd:
            for column in (0, VOCABULARY - 1):
                rows.append(torch.full((VOCABULARY + 100,), math.nan))  # the padding belongs to no row
                rows[-1][:VOCABULARY], rows[-1][column] = others, value
    padded = torch.stack(rows).to(dtype)
    expected_padded = padded.clone()
    expected = sampling_guard.guard_with_torch(expected_padded[:, :VOCABULARY])
    assert expected is not None
    assert set(expected.flatten().tolist()) == {0, sampling_guard.IMPOSSIBLE, sampling_guard.NON_FINITE}
    assert torch.equal(sampling_kernel.guard(padded[:, :VOCABULARY]), expected)
    torch.testing.assert_close(padded, expected_padded, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("dtype", [torch.int32, torch.int64])
@pytest.mark.parametrize(("width", "marked_width"), [(1, 1), (4, 3)])
def test_in_tritons_interpreter_the_marks_equal_those_of_torch(
    interpreted: None, dtype: torch.dtype, width: int, marked_width: int
) -> None:
    tokens, markers = torch.arange(5 * width, dtype=dtype), -(torch.arange(5 * marked_width) % 4 % 3).view(5, -1)
    marked = sampling_kernel.mark(tokens, markers)
    assert marked.dtype == dtype and torch.equal(marked, sampling_guard.mark_with_torch(tokens, markers))
    assert tokens.tolist() == [*range(5 * width)]


@pytest.mark.parametrize("broken", [None, "guard", "mark"])
def test_the_self_check_finds_a_wrong_kernel(interpreted: None, monkeypatch, broken: str | None) -> None:
    if broken is None:
        assert [*check_sampling_kernel("cpu", VOCABULARY)] == []
        return
    kernel = getattr(sampling_kernel, broken)
    monkeypatch.setattr(sampling_kernel, broken, lambda *tensors: kernel(*tensors).clamp(min=-1))
    with pytest.raises(WrongResultError):
        next(check_sampling_kernel("cpu", VOCABULARY))


class Launches(TorchDispatchMode):
    """Records each operation of torch that is neither an allocation nor a view, and stands in for a Triton kernel."""

    def __init__(self) -> None:
        super().__init__()
        self.names: list[str] = []

    def __torch_dispatch__(self, operation: Any, _: Any, args: Any = (), options: Any = None) -> Any:
        if not operation.is_view and "empty" not in operation.__name__:
            self.names.append(operation.__name__)
        return operation(*args, **(options or {}))

    def __getitem__(self, grid: Any) -> Any:
        return lambda *_, **__: self.names.append("triton")


@pytest.mark.parametrize("is_on", [True, False])
def test_a_step_on_a_gpu_takes_two_launches_and_without_the_kernels_no_triton(monkeypatch, is_on: bool) -> None:
    launches = Launches()
    for name in KERNELS:
        monkeypatch.setattr(sampling_kernel, name, launches)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(contract, "_switched_off", set() if is_on else {"sampling-kernel"})
    logits, tokens = torch.empty(256, VOCABULARY, device="meta"), torch.empty(256, dtype=torch.int32, device="meta")

    def forward() -> Any:
        output = SimpleNamespace(kevlar_impossible=sampling_guard.guard(logits))
        return SimpleNamespace(logits_output=output, next_token_ids=tokens)

    worker = SimpleNamespace(forward_batch_generation=forward)
    sampling_guard.mark_results(worker)
    with launches:
        sampling_guard.relay(lambda *_: None, None, None, None, worker.forward_batch_generation())
    assert launches.names == ["triton"] * 2 if is_on else (launches.names and "triton" not in launches.names)


def test_a_step_on_a_cpu_takes_one_operation_even_with_a_cuda_build_of_torch(monkeypatch) -> None:
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    logits = torch.zeros(4, VOCABULARY)
    with Launches() as launches:
        assert sampling_guard.guard(logits) is None
    assert launches.names == ["amax.default"]
