"""Allocates the slots of the KV pool without Triton, for page sizes above 1."""

from __future__ import annotations

from typing import Any

import torch
from sglang.srt.mem_cache.allocator import (
    BaseTokenToKVPoolAllocator,
    PagedTokenToKVPoolAllocator,
    TokenToKVPoolAllocator,
)


def build_allocator(size: int, page_size: int, *args: Any, **kwargs: Any) -> BaseTokenToKVPoolAllocator:
    """The allocator for a pool of ``size`` slots.

    SGLang asks a platform for one class for all page sizes, but has a simpler allocator for page size 1.
    """
    if page_size == 1:
        return TokenToKVPoolAllocator(size, *args, **kwargs)
    return TorchPagedAllocator(size, page_size, *args, **kwargs)


class TorchPagedAllocator(PagedTokenToKVPoolAllocator):  # type: ignore[misc]  # mypy does not follow sglang
    """SGLang's paged allocator, with torch in place of its two Triton kernels.

    When the pool is full, it returns None, and unlike those kernels reads nothing outside of the list of free pages.
    """

    free_pages: torch.Tensor

    def alloc_extend(
        self,
        prefix_lens: torch.Tensor,
        prefix_lens_cpu: torch.Tensor,
        seq_lens: torch.Tensor,
        seq_lens_cpu: torch.Tensor,
        last_loc: torch.Tensor,
        extend_num_tokens: int,
        num_new_pages: int | None = None,
    ) -> torch.Tensor | None:
        """The slots for positions ``prefix_lens[i]`` to ``seq_lens[i]`` of each request, one request after the other.

        The result is int64 of shape (extend_num_tokens,), or None if there are too few free pages. ``last_loc`` has the
        slot of position ``prefix_lens[i] - 1`` for each request, or -1 for one without a prefix.
        """
        if self.debug_mode:
            assert torch.all((last_loc + 1) % self.page_size == prefix_lens % self.page_size)
        return self._extend(prefix_lens, seq_lens, last_loc, extend_num_tokens)

    def alloc_decode(
        self,
        seq_lens: torch.Tensor,
        seq_lens_cpu: torch.Tensor,
        last_loc: torch.Tensor,
        req_to_token_write: None = None,
        swa: None = None,
    ) -> torch.Tensor | None:
        """One slot for each request, for position ``seq_lens[i] - 1``, or None if there are too few free pages.

        SGLang 1.0 has the last two parameters, but gives them values only for its own allocator.
        """
        if self.debug_mode:
            assert torch.all((last_loc + 2) % self.page_size == seq_lens % self.page_size)
        return self._extend(seq_lens - 1, seq_lens, last_loc, len(seq_lens))

    def _extend(
        self, prefix_lens: torch.Tensor, seq_lens: torch.Tensor, last_loc: torch.Tensor, num_tokens: int
    ) -> torch.Tensor | None:
        page_size = self.page_size
        # Count the pages that each request owns, and the new ones that it needs. The last prefix page is filled first.
        owned = (prefix_lens + page_size - 1) // page_size
        new_pages = (seq_lens + page_size - 1) // page_size - owned
        total_new = int(new_pages.sum())
        if total_new > len(self.free_pages):
            self.merge_and_sort_free()
        if total_new > len(self.free_pages):
            return None

        lens = seq_lens - prefix_lens
        request = torch.repeat_interleave(lens, output_size=num_tokens)
        position = torch.arange(num_tokens) - (lens.cumsum(0) - lens - prefix_lens)[request]
        ordinal = position // page_size - owned[request]
        slots = last_loc[request] + 1 + position - prefix_lens[request]
        in_new = ordinal >= 0
        pages = self.free_pages[(new_pages.cumsum(0) - new_pages)[request[in_new]] + ordinal[in_new]]
        slots[in_new] = pages * page_size + position[in_new] % page_size

        if self.debug_mode:
            assert len(torch.unique(slots)) == len(slots)
        self.free_pages = self.free_pages[total_new:]
        return slots
