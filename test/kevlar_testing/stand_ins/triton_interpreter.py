"""What Triton's interpreter lacks for SGLang's kernels: arithmetic in bf16 and fp8, and some speed."""

from __future__ import annotations

import numpy as np
import torch
import triton.language as tl
from triton.runtime import autotuner, interpreter
from triton.runtime.interpreter import GridExecutor, InterpreterBuilder, TensorHandle

from kevlar_testing.stand_ins.patching import assign, returning

#: The types that NumPy lacks, by Triton's name: torch's type, and the integers in which the interpreter keeps the bits.
_NARROW = {"bf16": (torch.bfloat16, torch.uint16), "fp8e4nv": (torch.float8_e4m3fn, torch.uint8)}


def install() -> None:
    load, store = InterpreterBuilder.create_masked_load, InterpreterBuilder.create_masked_store

    def masked_load(builder, pointers, mask, *args, **options):
        return load(builder, pointers, _as_mask(mask), *args, **options)

    def masked_store(builder, pointers, values, mask, *args, **options):
        return store(builder, pointers, values, _as_mask(mask), *args, **options)

    assign(
        InterpreterBuilder,
        cast_impl=_cast,
        create_fp_to_fp=_cast,
        create_dot=_dot,
        create_masked_load=masked_load,
        create_masked_store=masked_store,
        **{name: _on_values(getattr(InterpreterBuilder, name)) for name in ("unary_op", "binary_op", "ternary_op")},
    )
    assign(interpreter, _patch_lang=_once_per_module(interpreter._patch_lang))
    assign(
        GridExecutor,
        __call__=_lenient(GridExecutor.__call__),
        # The tensors are on the host already, and copies of whole pools would take longer than the kernels.
        _init_args_hst=lambda _, args, options: (args, options),
        _restore_args_dev=returning(None),
    )
    assign(autotuner.Autotuner, _bench=returning([0.0]))


def _narrow_types(handle: TensorHandle):
    return _NARROW.get(getattr(handle.dtype.scalar, "name", None))  # a pointer's type has no such name


def _values(handle: TensorHandle) -> np.ndarray:
    if (types := _narrow_types(handle)) is None:
        return handle.data
    value_type, _ = types
    return torch.from_numpy(np.array(handle.data)).view(value_type).float().numpy()


def _handle(values: np.ndarray, dtype) -> TensorHandle:
    if dtype.name not in _NARROW:
        return TensorHandle(values.astype(interpreter._get_np_dtype(dtype)), dtype)
    value_type, bits_type = _NARROW[dtype.name]
    return TensorHandle(torch.from_numpy(np.array(values, np.float32)).to(value_type).view(bits_type).numpy(), dtype)


def _cast(_builder, source, target_type, *_):
    return _handle(_values(source), target_type.scalar)


def _dot(_builder, left, right, accumulator, *_):
    return _handle(_values(left).astype(np.float64) @ _values(right) + _values(accumulator), accumulator.dtype.scalar)


def _as_mask(mask: TensorHandle) -> TensorHandle:
    """The interpreter loses the type of some masks."""
    return TensorHandle(mask.data.astype(bool), tl.int1)


def _on_values(elementwise):
    """The interpreter would apply the operation to the bits of a narrow type."""

    def apply(builder, *arguments):
        *operands, operation = arguments
        if _narrow_types(operands[-1]) is None:
            return elementwise(builder, *arguments)
        result = operation(*map(_values, operands))
        return _handle(result, tl.int1 if result.dtype == bool else operands[-1].dtype.scalar)

    return apply


def _once_per_module(patch_language):
    """The interpreter patches and restores Triton's language around each call, which takes milliseconds."""
    patched = set()

    def patch(function):
        if function.__module__ not in patched:
            patched.add(function.__module__)
            patch_language(function)
        return interpreter._LangPatchScope()

    return patch


def _lenient(launch):
    """As on a GPU, a grid may be a list, and masked lanes may overflow."""

    def launch_leniently(executor, *args, **options):
        if isinstance(executor.grid, list):
            executor.grid = tuple(executor.grid)
        with np.errstate(all="ignore"):
            return launch(executor, *args, **options)

    return launch_leniently
