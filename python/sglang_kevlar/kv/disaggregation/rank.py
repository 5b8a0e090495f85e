"""What both ends of SGLang's transfer use of the rank that they are in."""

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
from sglang_kevlar.kv.persistent.allocation import Least
from sglang_kevlar.upstream.adapter import kv_api

#: seconds after which a transfer is given up
TIMEOUT = 60.0
#: seconds in which the other group asks for what it was told of
ASKED_FOR = 10.0
#: so many tokens are computed as fast as their KV is sent
FEW = 16
#: transfers of a rank at a time; others have to wait
ROWS = 256
#: int64 numbers of one note: 64 bytes, for RDMA
_WIDTH = 8


class Notes:
    """What travels behind the KV of a request: for which transfer it is, and how much there was.

    SGLang's transfer reads and writes this memory. SGLang has its `MetadataBuffers` in this place.
    """

    def __init__(self) -> None:
        self._rows = np.zeros((ROWS, _WIDTH), dtype=np.int64)
        self._free = list(range(ROWS))

    def get_buf_infos(self) -> tuple[list[int], list[int], list[int]]:
        """Addresses, sizes, and the size of one note, as SGLang asks for them."""
        return [self._rows.ctypes.data], [self._rows.nbytes], [self._rows.strides[0]]

    def take(self) -> int | None:
        """The number of an empty note. None if there is none."""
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
        """For how many tokens KV has come. 0 if this is not the note of that transfer."""
        written, tokens = self._rows[row, :2].tolist()
        return int(tokens) if written == room else 0


@dataclass(frozen=True)
class TransferRank:
    #: SGLang's, which knows where in memory the KV is
    manager: Any
    tree: Any
    allocator: Any
    page: int
    #: Makes what says whether the passes that were begun until now have ended. Until then they may write to slots that
    #: are free already.
    passes_end: Callable[[], Callable[[], bool]]
    least: Least
    notes: Notes = field(default_factory=Notes)

    @property
    def ahead(self) -> int:
        """So many tokens behind its own say what KV is. That is 1 with EAGLE, whose draft model has seen them."""
        return int(kv_api.has_bigram_keys(self.tree))

    def key_of(self, order: TransferKvReq, slots: int) -> RadixKey:
        """Of the first tokens, which have so many slots."""
        tokens = order.tokens[: slots + self.ahead]
        return RadixKey(tokens, order.extra_key, is_bigram=bool(self.ahead), cache_salt=order.cache_salt)

    def find(self, key: RadixKey) -> tuple[Any, torch.Tensor]:
        """The last node of the tree that has KV of ``key``, and the slots of all of it."""
        match = self.tree.match_prefix(MatchPrefixParams(key=key))
        return match.last_device_node, kv_api.matched_slots(self.tree, match)

    def pages(self, slots: torch.Tensor) -> np.ndarray:
        """As SGLang sends their numbers."""
        return kv_to_page_indices(slots, self.page).astype(np.int32)

    def agree(self, numbers: list[int]) -> list[int]:
        """The least of each number over all ranks, which are in the same step."""
        result: list[int] = self.least(np.array(numbers, dtype=np.int64)).tolist() if numbers else []
        return result
