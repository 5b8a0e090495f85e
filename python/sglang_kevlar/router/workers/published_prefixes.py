"""Corrects the routing's prefix index with a worker's KV cache events (--kv-events-config).

The worker publishes each block that it stores or evicts, whichever client sent the prompt. A block whose parent this
process does not know is ignored, so whatever the worker cached before the subscription remains an estimate.
"""

from __future__ import annotations

import zlib
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence

import msgspec

from sglang_kevlar.core.prefix_index import BLOCK, CHECKPOINTS, PrefixIndex, first_hash

#: Tokens tracked for each worker. The oldest are dropped first, and remain in the index as an estimate.
MAX_TRACKED_TOKENS = 1 << 21
_CHECKPOINTS = frozenset(CHECKPOINTS)


class BlockStored(msgspec.Struct, tag=True):
    block_hashes: list[int]
    parent_block_hash: int | None
    #: With speculative decoding, each token is paired with the next one.
    token_ids: list[int | tuple[int, int]]
    block_size: int
    #: The storage tier, such as GPU or host memory.
    medium: str | None = None
    cache_salt: str | None = None
    lora_name: str | None = None


class BlockRemoved(msgspec.Struct, tag=True):
    block_hashes: list[int]
    medium: str | None = None


class AllBlocksCleared(msgspec.Struct, tag=True):
    pass


Event = BlockStored | BlockRemoved | AllBlocksCleared


class EventBatch(msgspec.Struct, array_like=True):
    """One published message, with SGLang's field names."""

    ts: float
    events: list[Event]


class _CachedBlock(msgspec.Struct, gc=False):
    """A block in the worker's KV cache."""

    #: The hash of all tokens up to the end of this block.
    hash: int
    #: The number of those tokens.
    end: int
    #: The `PrefixIndex` blocks that end inside this block.
    ours: tuple[int, ...] = ()
    #: Bit mask of the storage tiers that hold the block.
    media: int = 0


class PublishedPrefixes:
    def __init__(self, memories: Sequence[PrefixIndex]) -> None:
        """``memories``: every prefix index that tracks this worker."""
        self._indexes = memories
        self._blocks: OrderedDict[int, _CachedBlock] = OrderedDict()
        self._media: dict[str | None, int] = {}

    def read(self, events: Iterable[Event]) -> None:
        for event in events:
            if isinstance(event, BlockRemoved):
                self._removed(event)
            elif isinstance(event, AllBlocksCleared):
                self.forget()
            elif event.cache_salt is None and event.lora_name is None:
                self._stored(event)

    def forget(self) -> None:
        """Drop all blocks, because the worker cleared its cache or events were lost."""
        self._blocks.clear()
        for index in self._indexes:
            index.blocks.clear()

    def _stored(self, event: BlockStored) -> None:
        if event.parent_block_hash is None:
            parent = _CachedBlock(first_hash(), 0)
        elif event.parent_block_hash in self._blocks:
            parent = self._blocks[event.parent_block_hash]
            self._blocks.move_to_end(event.parent_block_hash)  # keep shared prefixes, which will get more children
        else:
            return
        tokens = array("q", [each if isinstance(each, int) else each[0] for each in event.token_ids])
        for number, name in enumerate(event.block_hashes):
            if (cached := self._blocks.get(name)) is None:
                cached = _child_block(parent, tokens[number * event.block_size : (number + 1) * event.block_size])
                self._blocks[name] = cached
                lengths = enumerate(cached.ours, parent.end // BLOCK + 1)
                checkpoints = [block for length, block in lengths if length in _CHECKPOINTS]
                for index in self._indexes:
                    index.add(checkpoints)
            cached.media |= self._bit(event.medium)
            parent = cached
        while len(self._blocks) * event.block_size > MAX_TRACKED_TOKENS:
            self._blocks.popitem(last=False)

    def _bit(self, medium: str | None) -> int:
        return 1 << self._media.setdefault(medium, len(self._media))

    def _removed(self, event: BlockRemoved) -> None:
        for name in event.block_hashes:
            if (cached := self._blocks.get(name)) is None:
                continue
            cached.media &= ~self._bit(event.medium)
            if not cached.media:
                del self._blocks[name]
                for index in self._indexes:
                    for block in cached.ours:
                        index.blocks.pop(block, None)


def _child_block(parent: _CachedBlock, tokens: array[int]) -> _CachedBlock:
    value, begin, ours = parent.hash, 0, []
    for end in range(BLOCK - parent.end % BLOCK, len(tokens) + 1, BLOCK):
        value = zlib.crc32(tokens[begin:end], value)
        ours.append(value)
        begin = end
    return _CachedBlock(zlib.crc32(tokens[begin:], value), parent.end + len(tokens), tuple(ours))
