"""A sender whose target is the rank's own store. The self-check uses it, since no other group is ready yet."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from sglang_kevlar.kv.replication.blocks import Rows, pack
from sglang_kevlar.kv.replication.link_state import ShadowLink, Span, contents_of, in_parcels
from sglang_kevlar.kv.replication.protocol import Layout, ParcelMessage
from sglang_kevlar.kv.replication.store import Store
from sglang_kevlar.kv.transport import checksums

#: the most KV in one call to the store, because a call has a timeout
PARCEL_BYTES = 8 << 20


class LoopbackSender:
    """Has the methods of `ShadowSender` that an exporter calls. Unlike those, they block."""

    min_free_blocks = 1
    waiting_tokens = 0

    def __init__(self, store: Store, layout: Layout, staged_bytes: int) -> None:
        """``staged_bytes``: the most KV in one copy out of the pool, which takes as much memory on the device."""
        self._store, self._layout, self._staged_blocks = store, layout, staged_bytes // layout.block_bytes
        self.link = ShadowLink(layout.block_bytes, [])

    def free_blocks(self) -> int:
        return min(self._staged_blocks, self._store.capacity())

    def queue(self, spans: Sequence[Span], rows: Rows) -> None:
        done = 0
        for part, blocks in in_parcels(spans, max(1, PARCEL_BYTES // self._layout.block_bytes)):
            self._put(part, rows, done)
            done += blocks

    def _put(self, spans: Sequence[Span], rows: Rows, first_block: int) -> None:
        width = self._layout.block_tokens
        runs, keys, tokens, _ = contents_of(spans, width, are_running=False)
        blocks = np.empty((len(keys), self._layout.block_bytes), np.uint8)
        pack(rows.read(first_block * width, len(blocks) * width), width, blocks)
        sums = checksums(blocks)
        self._store.put(
            ParcelMessage(session="", sequence=0, offset=0, runs=runs, keys=keys, checksums=sums, tokens=tokens), blocks
        )
        self.link.known.update(keys)

    def ended(self, request: bytes, discard: bool = False) -> None:
        pass
