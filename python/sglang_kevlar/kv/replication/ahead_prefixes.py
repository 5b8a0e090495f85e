"""Makes the radix tree evict KV that was promoted ahead before the replica's own prefixes.

Such KV enters the tree as recently used, and SGLang has no way to insert anything as old. But only a failover would
read it, and that finds it in the store too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from sglang_kevlar.upstream.adapter import kv_api

if TYPE_CHECKING:
    from sglang.srt.mem_cache.radix_cache import RadixKey

#: Each holds the tokens of a context. Older ones are left to SGLang's order of eviction.
MAX_PREFIXES = 256


@dataclass
class _Prefix:
    key: RadixKey
    #: the tree had the tokens before this position already
    first: int
    #: the id of the node at the key's end, when that was inserted
    leaf: int


class AheadPrefixes:
    """All ranks make the same calls. The tree is patched only while it may have such KV."""

    def __init__(self, tree: Any) -> None:
        self._tree = tree
        #: Oldest first. A later one may branch off an earlier one, and not the other way round.
        self._prefixes: list[_Prefix] = []
        self._unpatch: Callable[[], None] = lambda: None

    @contextmanager
    def inserting(self, key: RadixKey) -> Iterator[None]:
        """What the tree gains of ``key`` in this block is evicted first."""
        first, parent, _ = self._tree.tree_core.match_full_device_prefix(key)
        yield
        end, leaf, _ = self._tree.tree_core.match_full_device_prefix(key)
        if end <= first:
            return
        if not self._prefixes:
            self._unpatch = kv_api.before_evictions(self._tree, self._evict)
        for prefix in self._prefixes:
            if prefix.leaf == parent and len(prefix.key) == first:
                prefix.key, prefix.leaf = key, leaf
                return
        self._prefixes.append(_Prefix(key, first, leaf))
        del self._prefixes[:-MAX_PREFIXES]

    def _evict(self, is_short: Callable[[], bool], evict_leaf: Callable[[int], bool]) -> None:
        while self._prefixes and is_short():
            prefix = self._prefixes[-1]
            node = kv_api.unused_leaf(self._tree, prefix.key, prefix.first)
            if node is None or not evict_leaf(node):
                self._prefixes.pop()  # it is gone, or a request has used it
        if not self._prefixes:
            self._unpatch()
