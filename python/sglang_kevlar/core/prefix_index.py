"""Remembers which prompt prefixes were routed to a group or DP rank, in blocks of tokens.

That only approximates its radix cache, but is good enough for routing, and bounded.
"""

from __future__ import annotations

import zlib
from array import array
from collections import OrderedDict
from collections.abc import Iterable, Sequence

#: prompt tokens in a block
BLOCK = 64
#: the estimate for a text that is not tokenized
BYTES_PER_TOKEN = 4
#: The capacity of an index. The least recently used blocks are evicted first.
MAX_BLOCKS = 32_768
#: the namespace of prompts without any
DEFAULT_NAMESPACE = "\0\0"


class PrefixIndex:
    def __init__(self) -> None:
        self.blocks: OrderedDict[int, None] = OrderedDict()

    def remember(self, blocks: Iterable[int]) -> None:
        for block in blocks:
            if block in self.blocks:
                self.blocks.move_to_end(block)
            else:
                self.blocks[block] = None
        while len(self.blocks) > MAX_BLOCKS:
            self.blocks.popitem(last=False)

    def matched(self, blocks: Sequence[int]) -> int:
        """The length of the longest known prefix of a prompt, in blocks."""
        return next((at for at, block in enumerate(blocks) if block not in self.blocks), len(blocks))


def block_hashes(prompt: array[int] | list[int], namespace: str = DEFAULT_NAMESPACE) -> array[int]:
    """One hash for each full block, which covers all tokens before it, too.

    ``namespace`` separates prompts that the radix trees of the groups separate (by LoRA adapter, extra_key or
    cache_salt).
    """
    tokens = prompt if isinstance(prompt, array) else array("q", prompt)
    hashes = array("q")
    value = first_hash(namespace)
    for start in range(0, len(tokens) - BLOCK + 1, BLOCK):
        value = zlib.crc32(tokens[start : start + BLOCK], value)
        hashes.append(value)
    return hashes


def text_block_hashes(text: bytes) -> array[int]:
    """`block_hashes` for a prompt whose tokens are unknown."""
    hashes, value, size = array("q"), first_hash(), BLOCK * BYTES_PER_TOKEN
    for start in range(0, len(text) - size + 1, size):
        value = zlib.crc32(text[start : start + size], value)
        hashes.append(value)
    return hashes


def first_hash(namespace: str = DEFAULT_NAMESPACE) -> int:
    """The hash of an empty prompt. ``zlib.crc32`` continues from it, with any number of tokens at a time."""
    return zlib.crc32(namespace.encode())
