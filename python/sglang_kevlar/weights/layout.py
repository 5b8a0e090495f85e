"""Which bytes of a rank's memory are its weights, their transfer order, and whether two ranks are compatible.

Weights are copied as raw memory rather than tensor by tensor. So weights that were packed or quantized after loading
are transferred as they are, and tied weights are transferred once.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any

import msgspec

from sglang_kevlar.weights.protocol import TensorLayout, WeightLayout

DIGEST_BYTES = 32


@dataclass(frozen=True)
class Region:
    """A range of bytes in a storage."""

    storage: int
    start: int
    end: int


def extent(shape: tuple[int, ...], stride: tuple[int, ...], itemsize: int) -> int:
    """Bytes between the first element of a tensor and the end of its last one."""
    if 0 in shape:
        return 0
    return (1 + sum((size - 1) * step for size, step in zip(shape, stride, strict=True))) * itemsize


def regions(layout: WeightLayout) -> list[Region]:
    """The bytes that the tensors cover. Each byte comes once, and the order is always the same."""
    spans = sorted({(t.storage, t.offset, t.offset + t.extent) for t in layout.tensors if t.extent})
    merged: list[Region] = []
    for storage, start, end in spans:
        last = merged[-1] if merged else None
        if last is not None and last.storage == storage and start <= last.end:
            merged[-1] = Region(storage, last.start, max(last.end, end))
        else:
            merged.append(Region(storage, start, end))
    return merged


def pieces(layout: WeightLayout, largest: int) -> Iterator[Region]:
    """The regions, cut into pieces of at most ``largest`` bytes."""
    for region in regions(layout):
        for start in range(region.start, region.end, largest):
            yield Region(region.storage, start, min(start + largest, region.end))


def size(layout: WeightLayout) -> int:
    """The number of bytes to transfer."""
    return sum(region.end - region.start for region in regions(layout))


def digest(layout: WeightLayout) -> Any:  # type: ignore[explicit-any]  # hashlib's type has no public name
    """A hash over the tensors' names, types, shapes and locations. The caller adds the pieces' bytes, in order."""
    return blake2b(msgspec.msgpack.encode(layout, order="deterministic"), digest_size=DIGEST_BYTES)


def difference(there: WeightLayout, here: WeightLayout) -> str | None:
    """Why a rank with the layout ``here`` cannot take weights with the layout ``there``; None if it can."""
    theirs, ours = ({tensor.name: tensor for tensor in layout.tensors} for layout in (there, here))
    for name in [*theirs, *ours]:
        if name not in ours or name not in theirs:
            return f"{name} is only {'there' if name in theirs else 'here'}"
        if theirs[name] != ours[name]:
            return f"{name} is {_describe(theirs[name])} there and {_describe(ours[name])} here"
    if there.tensors != here.tensors:
        return "its tensors are in another order"
    for name in sorted({*there.numbers, *here.numbers}):
        a, b = there.numbers.get(name), here.numbers.get(name)
        if a != b and not (a != a and b != b):  # two NaN count as equal here
            return f"{name} is {a} there and {b} here"
    return None


def _describe(tensor: TensorLayout) -> str:
    place = f"storage {tensor.storage} from byte {tensor.offset}"
    return f"{tensor.dtype} {list(tensor.shape)} with strides {list(tensor.stride)} in {place}"
