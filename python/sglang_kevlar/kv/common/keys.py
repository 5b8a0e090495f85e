"""Content-addressed keys for KV blocks.

The KV of a token depends on all earlier tokens, the weights and the LoRA adapter, and may be shared only within one
tenant. A block's key is a hash over all of that. So equal keys mean equal KV, and requests with a common prefix share
keys. KV of other weights or tenants never matches, so it need not be deleted. Page hashes (`kv.persistent.page_hashes`)
are derived in the same way.

Each key is chained to the previous block's key, so the keys form a radix tree.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from functools import lru_cache
from hashlib import blake2b

from xxhash import xxh3_64_intdigest

KEY_BYTES = 16
#: the beginning that the key of a block has in common with the first keys of the checkpoints within that block
STEM_BYTES = 14
#: minimum tokens per block; larger pages make larger blocks
MIN_BLOCK_TOKENS = 16
#: The keys of so many bytes of tokens are cached together.
SEGMENT_BYTES = 8192
#: two million tokens, in 25 MiB
CACHED_SEGMENTS = 2048
CHECKPOINT_SUFFIX = b"\0checkpoint"
#: the name of the weights during a self-check; no frontend uses it
CHECK_CONTENT = "self-check"
_EMPTY_DIGEST = blake2b(digest_size=KEY_BYTES)

#: ``extra_key`` and ``cache_salt`` of a sequence
Origin = tuple[str | None, str | None]


def block_tokens(page_size: int) -> int:
    """How many tokens a block has: whole pages, and enough tokens that the bookkeeping costs little."""
    return page_size * max(1, -(-MIN_BLOCK_TOKENS // page_size))


def root_key(content: str, extra_key: str | None, cache_salt: str | None) -> bytes:
    """The parent key of a sequence's first block.

    ``content`` names the weights. SGLang has a separate radix tree for each ``extra_key`` and ``cache_salt``.
    """
    digest = blake2b(digest_size=KEY_BYTES)
    for field in (content, extra_key, cache_salt):
        # SGLang treats a missing value and an empty one alike.
        data = (field or "").encode("utf-8", "surrogatepass")
        digest.update(len(data).to_bytes(8, "little"))
        digest.update(data)
    return digest.digest()


def key_of(parent_and_tokens: bytes) -> bytes:
    digest = _EMPTY_DIGEST.copy()  # faster than a new one
    digest.update(parent_and_tokens)
    return digest.digest()


def keys_behind(key: bytes, tokens: bytes, width: int) -> list[bytes]:
    """The keys of the blocks that follow block ``key``. Each block covers ``width`` bytes of ``tokens``."""
    keys = []
    for start in range(0, len(tokens), width):
        key = key_of(key + tokens[start : start + width])
        keys.append(key)
    return keys


def keys_from(key: bytes, first: int, tokens: bytes, width: int) -> list[bytes]:
    """Like `keys_behind`, for the blocks of a sequence from number ``first`` on. Whole segments are hashed only once.

    A next turn repeats its conversation, whose keys the scheduler's thread needs for the lookup and for the export.
    """
    segment_bytes = max(1, SEGMENT_BYTES // width) * width
    if len(tokens) < segment_bytes:
        return keys_behind(key, tokens, width)
    start = -first * width % segment_bytes
    keys = keys_behind(key, tokens[:start], width)
    while start + segment_bytes <= len(tokens):
        keys += _keys_of_segment(keys[-1] if keys else key, _Segment(tokens[start : start + segment_bytes]), width)
        start += segment_bytes
    return keys + keys_behind(keys[-1] if keys else key, tokens[start:], width)


class _Segment(bytes):
    """Equal only if all bytes are. Python's own hash of them would take most of the time of a cache lookup."""

    __slots__ = ()

    def __hash__(self) -> int:
        return xxh3_64_intdigest(self)


@lru_cache(CACHED_SEGMENTS)
def _keys_of_segment(key: bytes, tokens: _Segment, width: int) -> tuple[bytes, ...]:
    """The cache compares the parent's key and all tokens, so its result is that of hashing them."""
    return tuple(keys_behind(key, tokens, width))


def belong(keys: Sequence[bytes], parents: Sequence[bytes | None], tokens: bytes) -> bool:
    """Whether ``keys`` are the keys of ``tokens`` (int64, equally many per key), each after its block of ``parents``.

    The first block of a sequence has no parent here, so its key cannot be checked.
    """
    width = len(tokens) // len(keys)
    for key, parent, start in zip(keys, parents, range(0, len(tokens), width), strict=True):
        if parent is not None and key != key_of(parent + tokens[start : start + width]):
            return False
    return True


def checkpoint_keys(keys: Sequence[bytes], position: int, block: int, blocks: int) -> list[bytes]:
    """The keys of the checkpoint after ``position`` tokens of a sequence that has these ``keys``.

    In the store, a checkpoint is a sequence of its own, so a rank can have it without the rows before it. A prefill may
    leave a checkpoint within a block. So its first key has the stem of that block's key, and the position in the rest.
    """
    number, offset = divmod(position - 1, block)
    stem, rest = keys[number][:STEM_BYTES], int.from_bytes(keys[number][STEM_BYTES:])
    root = stem + (rest ^ (offset + 1)).to_bytes(KEY_BYTES - STEM_BYTES)
    tokens = checkpoint_tokens((blocks - 1) * block)
    return [root, *keys_behind(root, tokens.tobytes(), block * tokens.itemsize)]


def tokens_before(root: bytes, key: bytes) -> int:
    """How many tokens of the block ``key`` precede the checkpoint that begins with ``root``; 0 for the block itself."""
    return int.from_bytes(root) ^ int.from_bytes(key)


def checkpoint_tokens(count: int) -> array[int]:
    """What stands for the tokens of a checkpoint's blocks. No prompt has these."""
    return array("q", [-1]) * count


def checkpoint_name(request: bytes, position: int) -> bytes:
    """The store protects a checkpoint from eviction as it does a running request of this name."""
    return b"%s\0%d%s" % (request, position, CHECKPOINT_SUFFIX)


class KeyChain:
    """The block keys of one token sequence, computed incrementally."""

    __slots__ = ("_block", "keys", "root")

    def __init__(self, root: bytes, block: int) -> None:
        self.root = root
        self.keys: list[bytes] = []
        self._block = block

    def grow(self, tokens: array[int]) -> None:
        """Append the keys of further blocks. ``tokens`` (int64) are the tokens of these blocks only."""
        assert tokens.typecode == "q" and len(tokens) % self._block == 0
        parent = self.keys[-1] if self.keys else self.root
        self.keys += keys_from(parent, len(self.keys), tokens.tobytes(), self._block * tokens.itemsize)

    def grow_to(self, tokens: array[int]) -> None:
        """Append the keys of all blocks that have none. ``tokens`` are those of the whole sequence."""
        self.grow(tokens[len(self.keys) * self._block :])

    def parent_of(self, block: int) -> bytes | None:
        return self.keys[block - 1] if block else None
