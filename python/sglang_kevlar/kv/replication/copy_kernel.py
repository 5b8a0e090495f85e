"""Copies rows of all layers of a KV pool in one launch, with the kernel that SGLang's HiCache uses.

The kernel takes a table of addresses on each side, and copies row ``source[i]`` of each source buffer to row
``target[i]`` of the matching target buffer. SGLang names it after MLA, but it copies any bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch

#: The kernel copies words of this size.
WORD_BYTES = 8
#: thread blocks; the kernel's default of 2 is meant for the speed of PCIe
BLOCK_QUOTA = 32


def load() -> Callable[..., None] | None:
    """None if this installation has no such kernel."""
    if not (torch.version.cuda or torch.version.hip):
        return None
    try:
        from sgl_kernel.kvcacheio import transfer_kv_all_layer_mla
    except ImportError:
        return None
    return transfer_kv_all_layer_mla


def to_device(numbers: np.ndarray, device: torch.device) -> torch.Tensor:
    """Does not wait for the device, as a copy from pageable memory would."""
    host = torch.from_numpy(numbers)
    return host if device.type == "cpu" else host.pin_memory().to(device, non_blocking=True)


class CopyKernel:
    def __init__(self, kernel: Callable[..., None], buffers: Sequence[torch.Tensor]) -> None:
        self._kernel = kernel
        self._addresses = np.array([buffer.data_ptr() for buffer in buffers], np.int64)
        widths = np.array([buffer[0].nbytes for buffer in buffers], np.int64)
        #: for each buffer: the bytes of one token in all earlier buffers
        self._offsets, self._token_bytes = np.cumsum(widths) - widths, int(widths.sum())
        #: one launch for each size of row; only a draft model adds a second
        self._by_width = {int(width): widths == width for width in np.unique(widths)}

    @staticmethod
    def fits(buffers: Sequence[torch.Tensor]) -> bool:
        widths = [buffer[0].nbytes for buffer in buffers]
        is_aligned = not any(width % WORD_BYTES or sum(widths) % width for width in set(widths))
        return is_aligned and all(buffer.is_contiguous() for buffer in buffers)

    def read(self, slots: torch.Tensor, rows: torch.Tensor) -> None:
        """Copy the rows of ``slots`` into ``rows``, buffer after buffer."""
        for width in self._by_width:
            pool, staged, indices = self._tables(width, rows, len(slots), np.arange(len(slots)))
            self._kernel(pool, staged, slots, indices, width, len(pool), BLOCK_QUOTA)

    def write(self, slots: torch.Tensor, blocks: torch.Tensor, skip: int) -> None:
        """See `PoolRows.write`. ``blocks`` is on the device."""
        block_tokens = blocks.shape[1] // self._token_bytes
        block, token = np.divmod(np.arange(skip, skip + len(slots)), block_tokens)
        for width in self._by_width:
            pool, staged, indices = self._tables(
                width, blocks, block_tokens, block * (blocks.shape[1] // width) + token
            )
            self._kernel(staged, pool, indices, slots, width, len(pool), BLOCK_QUOTA)

    def _tables(self, width: int, staged: torch.Tensor, tokens: int, indices: np.ndarray) -> list[torch.Tensor]:
        """The addresses in the pool and in ``staged``, which has ``tokens`` rows of each buffer; and ``indices``."""
        chosen = self._by_width[width]
        parts = self._addresses[chosen], staged.data_ptr() + self._offsets[chosen] * tokens, indices
        *addresses, on_device = to_device(np.concatenate(parts), staged.device).split([*map(len, parts)])
        return [*(each.view(torch.uint64) for each in addresses), on_device]
