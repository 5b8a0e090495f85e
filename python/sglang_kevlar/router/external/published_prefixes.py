"""Corrects what is remembered of a server's prompts by what the server publishes of its KV cache (--kv-events-config).

It tells each block of tokens that it stores or removes, whoever has sent the prompt. A block that is stored behind one
that this process does not know is left out, so what a server has from before stays a guess.
"""

from __future__ import annotations

import zlib
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence

import msgspec

from sglang_kevlar.core.prefix_index import BLOCK, MOST_BLOCKS, PrefixIndex, first_hash

#: tokens of a server that are remembered, as many as `PrefixIndex` does; the oldest are forgotten first
MOST_HELD = MOST_BLOCKS * BLOCK


class BlockStored(msgspec.Struct, tag=True):
    block_hashes: list[int]
    parent_block_hash: int | None
    #: with speculation a token comes as a pair with the next one
    token_ids: list[int | tuple[int, int]]
    block_size: int
    #: where: on the GPU, in the host's memory, ...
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
    """What a server publishes at a time, with SGLang's names."""

    ts: float
    events: list[Event]


class _Held(msgspec.Struct, gc=False):
    """A block of the server's."""

    #: of all tokens up to its end
    hash: int
    #: how many of these are behind the last of our blocks
    rest: int
    #: our blocks that end in it
    ours: tuple[int, ...] = ()
    #: where the server has it: a bit for each medium
    media: int = 0


class PublishedPrefixes:
    def __init__(self, memories: Sequence[PrefixIndex]) -> None:
        """``memories``: all that remember the prompts of this server."""
        self._memories = memories
        self._held: OrderedDict[int, _Held] = OrderedDict()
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
        """The server has nothing any more, or some events were lost."""
        self._held.clear()
        for memory in self._memories:
            memory.blocks.clear()

    def _stored(self, event: BlockStored) -> None:
        if event.parent_block_hash is None:
            before = _Held(first_hash(), 0)
        elif event.parent_block_hash in self._held:
            before = self._held[event.parent_block_hash]
            self._held.move_to_end(event.parent_block_hash)  # more will follow behind a prompt that all clients send
        else:
            return
        tokens = array("q", [each if isinstance(each, int) else each[0] for each in event.token_ids])
        for number, name in enumerate(event.block_hashes):
            if (held := self._held.get(name)) is None:
                held = _behind(before, tokens[number * event.block_size : (number + 1) * event.block_size])
                self._held[name] = held
                for memory in self._memories:
                    memory.remember(held.ours)
            held.media |= self._bit(event.medium)
            before = held
        while len(self._held) * event.block_size > MOST_HELD:
            self._held.popitem(last=False)

    def _bit(self, medium: str | None) -> int:
        return 1 << self._media.setdefault(medium, len(self._media))

    def _removed(self, event: BlockRemoved) -> None:
        for name in event.block_hashes:
            if (held := self._held.get(name)) is None:
                continue
            held.media &= ~self._bit(event.medium)
            if not held.media:
                del self._held[name]
                for memory in self._memories:
                    for block in held.ours:
                        memory.blocks.pop(block, None)


def _behind(before: _Held, tokens: array[int]) -> _Held:
    value, begin, ours = before.hash, 0, []
    for end in range(BLOCK - before.rest, len(tokens) + 1, BLOCK):
        value = zlib.crc32(tokens[begin:end], value)
        ours.append(value)
        begin = end
    return _Held(zlib.crc32(tokens[begin:], value), (before.rest + len(tokens)) % BLOCK, tuple(ours))
