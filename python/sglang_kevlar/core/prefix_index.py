"""Remembers which prompt prefixes were routed to a group or DP rank, in blocks of tokens.

That only approximates its radix cache, but is good enough for routing, and bounded. A block's hash covers all tokens
before it, so a long prompt needs only some of its blocks in the index: its checkpoints, and its last blocks, at which
the next turn of a session continues. A prompt of 100,000 tokens takes about 135 entries.
"""

from __future__ import annotations

import math
import zlib
from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import pairwise

#: prompt tokens in a block
BLOCK = 64
#: the estimate for a text that is not tokenized
BYTES_PER_TOKEN = 4
#: The capacity of an index. The least recently used blocks are evicted first.
MAX_BLOCKS = 65_536
#: The lengths, in blocks, of the prefixes that an index keeps: each up to 32, and then 16 for each doubling. So a
#: match is found to within a sixteenth of its length.
CHECKPOINTS: tuple[int, ...] = (
    *range(1, 32),
    *(step << doubling for doubling in range(1, 20) for step in range(16, 32)),
)
#: It keeps a prompt's last blocks too. A chat template may render the end of a prompt differently in the next turn.
TAIL_BLOCKS = 16
#: the namespace of prompts without any
DEFAULT_NAMESPACE = "\0\0"


class PrefixIndex:
    """Follows the group's eviction too: a block is gone once a whole cache of other tokens was used after it."""

    def __init__(self) -> None:
        self.capacity_tokens = math.inf
        self._used_tokens = 0.0
        #: each with ``_used_tokens`` at its last use
        self.blocks: OrderedDict[int, float] = OrderedDict()

    def remember(self, blocks: Sequence[int]) -> float:
        """Add a prompt (`block_hashes`). Returns how many tokens it displaces.

        Its head is evicted last, because the rest is useless without it.
        """
        hits = self.matched(blocks)
        displaced_tokens: float = BLOCK * (len(blocks) - hits)
        # A hit displaces only the part of the cache that was used after it, which is little for a system prompt.
        ends = [*CHECKPOINTS[: bisect_left(CHECKPOINTS, hits)], hits] if hits else []
        for start, end in pairwise([0, *ends]):
            used_since = self._used_tokens - self.blocks.get(blocks[end - 1], self._used_tokens)
            displaced_tokens += BLOCK * (end - start) * used_since / self.capacity_tokens
        self._used_tokens += displaced_tokens
        lengths = CHECKPOINTS[: bisect_right(CHECKPOINTS, len(blocks))]
        self.add([*reversed(blocks[-TAIL_BLOCKS:]), *(blocks[length - 1] for length in reversed(lengths))])
        return displaced_tokens

    def add(self, blocks: Iterable[int]) -> None:
        """Add single blocks, or mark them as used."""
        for block in blocks:
            self.blocks[block] = self._used_tokens
            self.blocks.move_to_end(block)
        evicted_before = self._used_tokens - self.capacity_tokens
        while len(self.blocks) > MAX_BLOCKS or next(iter(self.blocks.values()), math.inf) < evicted_before:
            self.blocks.popitem(last=False)

    def matched(self, blocks: Sequence[int]) -> int:
        """The length of the longest known prefix of a prompt, in blocks."""
        if not blocks or blocks[0] not in self.blocks:
            return 0
        index = self.blocks
        # A prefix is evicted after all that follows it, so the known checkpoints come first.
        low = 1
        high = bisect_right(CHECKPOINTS, len(blocks))
        probe = 1
        while low < high:
            if blocks[CHECKPOINTS[probe] - 1] in index:
                low = probe + 1
            else:
                high = probe
            probe = (low + high) // 2
        known = CHECKPOINTS[low - 1]
        # An earlier prompt may have ended before the next checkpoint.
        end = CHECKPOINTS[low] - 1 if CHECKPOINTS[low] <= len(blocks) else len(blocks)
        while end > known and blocks[end - 1] not in index:
            end -= 1
        return end


def block_hashes(prompt: array[int] | list[int] | bytes, namespace: str = DEFAULT_NAMESPACE) -> array[int]:
    """One hash for each full block, which covers all tokens before it, too. A prompt whose tokens are unknown is text.

    ``namespace`` separates prompts that the radix trees of the groups separate (by LoRA adapter, extra_key or
    cache_salt).
    """
    data = prompt if isinstance(prompt, array | bytes) else array("q", prompt)
    size = BLOCK * BYTES_PER_TOKEN if isinstance(data, bytes) else BLOCK
    hashes = array("q")
    value = first_hash(namespace)
    for start in range(0, len(data) - size + 1, size):
        value = zlib.crc32(data[start : start + size], value)
        hashes.append(value)
    return hashes


def first_hash(namespace: str = DEFAULT_NAMESPACE) -> int:
    """The hash of an empty prompt. ``zlib.crc32`` continues from it, with any number of tokens at a time."""
    return zlib.crc32(namespace.encode())
