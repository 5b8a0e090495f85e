"""A sender whose target is a store in the same process. The self-check uses it, since no other group is ready yet."""

from __future__ import annotations

import numpy as np

from sglang_kevlar.kv.replication.blocks import Rows, pack
from sglang_kevlar.kv.replication.link_state import SentSequence, ShadowLink
from sglang_kevlar.kv.replication.protocol import Layout, ParcelMessage
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import checksum


class LoopbackSender:
    """Has the methods of `ShadowSender` that an exporter calls. Unlike those, they block."""

    min_free_blocks = 1
    waiting_tokens = 0

    def __init__(self, store: ShadowStore, layout: Layout) -> None:
        self._store, self._layout = store, layout
        self.link = ShadowLink(layout.block_bytes, [])

    def free_blocks(self) -> int:
        return len(self._store.memory)

    def queue(self, sequence: SentSequence, last: int, rows: Rows, first: int = 0) -> None:
        width, start = self._layout.block_tokens, sequence.sent
        blocks = np.empty((last - start, self._layout.block_bytes), np.uint8)
        pack(rows.read(first, len(blocks) * width), width, blocks)
        parcel = ParcelMessage(
            session="",
            sequence=0,
            offset=0,
            parent=sequence.chain.parent_of(start),
            keys=sequence.chain.keys[start:last],
            checksums=[checksum(block.data) for block in blocks],
            tokens=sequence.tokens[start * width : last * width].tobytes(),
            origin=sequence.origin,
        )
        self._store.put(parcel, blocks, None)
        self.link.known.update(parcel.keys)
        sequence.sent = last

    def ended(self, request: bytes, discard: bool = False) -> None:
        pass
