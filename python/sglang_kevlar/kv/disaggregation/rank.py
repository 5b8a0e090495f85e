"""The rank's state that both the sending and the receiving end of SGLang's KV transfer use."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from sglang.srt.mem_cache.base_prefix_cache import MatchPrefixParams
from sglang.srt.mem_cache.common import kv_to_page_indices
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.messages import TransferKvReq
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.collectives import Least

#: a transfer that takes longer is aborted
TRANSFER_TIMEOUT_S = 60.0
#: how long a sender waits for the receiver to ask for the KV
HANDSHAKE_TIMEOUT_S = 10.0
#: Computing up to this many tokens is as fast as transferring their KV.
CHEAP_TOKENS = 16
#: the limit of concurrent transfers per rank; further ones must wait
MAX_TRANSFERS = 256
#: int64 values per metadata row: 64 bytes, for RDMA
_WIDTH = 8


class Notes:
    """The metadata that follows a request's KV: the transfer's id (SGLang's bootstrap room) and its token count.

    SGLang's transfer reads and writes this memory, which takes the place of its `MetadataBuffers`.
    """

    def __init__(self) -> None:
        self._rows = np.zeros((MAX_TRANSFERS, _WIDTH), dtype=np.int64)
        self._free = list(range(MAX_TRANSFERS))

    def get_buf_infos(self) -> tuple[list[int], list[int], list[int]]:
        """Addresses, sizes and row sizes, in the form that SGLang asks for."""
        return [self._rows.ctypes.data], [self._rows.nbytes], [self._rows.strides[0]]

    def take(self) -> int | None:
        """Allocate a zeroed row. Returns None if all rows are in use."""
        if not self._free:
            return None
        row = self._free.pop()
        self._rows[row] = 0
        return row

    def give_back(self, row: int) -> None:
        self._free.append(row)

    def write(self, row: int, room: int, tokens: int) -> None:
        self._rows[row, :2] = room, tokens

    def read(self, row: int, room: int) -> int:
        """How many tokens' KV has arrived; 0 if the row does not belong to this transfer."""
        written, tokens = self._rows[row, :2].tolist()
        return int(tokens) if written == room else 0


@dataclass(frozen=True)
class TransferRank:
    #: SGLang's KV manager, which knows the addresses of the KV buffers
    manager: Any
    tree: Any
    allocator: Any
    page: int
    #: Returns a function that tells whether all forward passes launched so far have completed. Until then, those passes
    #: may write to slots that were already freed.
    passes_end: Callable[[], Callable[[], bool]]
    least: Least
    notes: Notes = field(default_factory=Notes)

    @property
    def ahead(self) -> int:
        """How many following tokens a token's KV depends on: 1 with EAGLE, whose draft model has seen the next one."""
        return int(kv_api.has_bigram_keys(self.tree))

    def key_of(self, order: TransferKvReq, slots: int) -> RadixKey:
        """The radix key of the order's first ``slots`` slots."""
        tokens = order.tokens[: slots + self.ahead]
        return RadixKey(tokens, order.extra_key, is_bigram=bool(self.ahead), cache_salt=order.cache_salt)

    def find(self, key: RadixKey) -> tuple[Any, torch.Tensor]:
        """The deepest radix tree node that matches ``key``, and the slots of the matched prefix."""
        match = self.tree.match_prefix(MatchPrefixParams(key=key))
        return match.last_device_node, kv_api.matched_slots(self.tree, match)

    def pages(self, slots: torch.Tensor) -> np.ndarray:
        """The page indices of ``slots``, in the form that SGLang sends."""
        return kv_to_page_indices(slots, self.page).astype(np.int32)

    def agree(self, numbers: list[int]) -> list[int]:
        """The element-wise minimum over all ranks, which must be in the same step."""
        return self.least(np.array(numbers, dtype=np.int64)).tolist() if numbers else []
