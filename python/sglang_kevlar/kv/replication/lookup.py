"""Finding shadowed KV that is worth putting into the device pool.

The first rank looks a request's prefix up in its own store. If it is there, a `PromoteReq` goes along with the request,
in the same broadcast. So every rank puts the same blocks into its tree in the same step (`kv.replication.promoter`),
and the request then finds them as any cached prefix.

While the group has nothing to do, it does the same for requests that still run on the group that they came from: when
that is lost, they find most of their KV in the pool already.
"""

from __future__ import annotations

import dataclasses
from array import array
from collections.abc import Callable
from typing import Any

from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.persistent.prefetch import PIECE_BYTES, Context
from sglang_kevlar.kv.persistent.request_context import context_of
from sglang_kevlar.kv.replication.index import Origin
from sglang_kevlar.kv.replication.keys import KeyChain, keys_behind, root_key
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.store import ShadowStore

#: bytes of KV that each rank promotes ahead in one step
AHEAD_BYTES = 64 << 20
#: tokens that a running request lacks in the pool before it is worth a step of all ranks
AHEAD_LEAST = 256


@dataclasses.dataclass(frozen=True)
class PromoteReq:
    """In the requests' broadcast, before the request it may be for: put these blocks into the tree."""

    #: up to the end of the last block
    tokens: array[int]
    extra_key: str | None
    cache_salt: str | None
    #: the tree had so many blocks, and these follow
    first: int
    keys: list[bytes]
    #: not for a request of this group: only where there is room to spare
    ahead: bool = False
    #: the request, if it is to be computed and compared instead
    audited: str | None = None

    @property
    def key(self) -> RadixKey:
        return RadixKey(self.tokens, self.extra_key, cache_salt=self.cache_salt)


class Lookups:
    """The first rank's search for what can be promoted."""

    def __init__(
        self,
        store: ShadowStore,
        block: int,
        block_bytes: int,
        tree: Any,
        audit: Callable[[], bool],
        counters: ShadowCounters,
    ) -> None:
        """``block``: tokens of one, ``block_bytes`` bytes of KV. ``audit``: whether to audit what was found."""
        self._store = store
        self._counters = counters
        self._tree = tree
        self._block = block
        self._audit = audit
        #: tokens promoted ahead in one step: a request that arrives waits for that
        self._most_ahead = max(1, AHEAD_BYTES // block_bytes) * block
        self._piece = max(1, PIECE_BYTES // block_bytes)
        #: by running request: the blocks that need no look, because they are in the pool or cannot get there
        self._reached: dict[bytes, int] = {}
        self._declined: set[bytes] = set()

    def find(self, message: Any, content: str) -> PromoteReq | None:
        """What to promote for a request that has just arrived; None for most."""
        if not len(self._store) or not content or (context := context_of(message)) is None:
            return None
        origin, tokens = context
        # The last token is computed in any case, for its logits.
        usable = (len(tokens) - 1) // self._block
        first = self._cached_blocks(tokens, origin)
        if first >= usable:
            return None
        self._counters.lookups += 1
        chain = KeyChain(root_key(content, *origin), self._block)
        chain.grow(tokens[: (first + 1) * self._block])
        if chain.keys[first] not in self._store:
            return None
        chain.grow(tokens[(first + 1) * self._block : usable * self._block])
        self._counters.hits += 1
        promote = self._promotion(tokens, origin, first, chain.keys[first:])
        return dataclasses.replace(promote, audited=message.rid) if self._audit() else promote

    def ahead(self, content: str, spare_tokens: int) -> list[PromoteReq]:
        """For running requests, the longest first: what of their KV is not in the pool yet, a part at a time."""
        promotions: list[PromoteReq] = []
        running = self._store.running()
        self._reached = {request: self._reached.get(request, 0) for request, *_ in running}
        self._declined.intersection_update(self._reached)
        least = max(1, AHEAD_LEAST // self._block)
        room = min(spare_tokens, self._most_ahead) // self._block
        for request, leaf, blocks in running:
            if room == 0:
                break
            if blocks - self._reached[request] < least or (sequence := self._store.sequence(leaf)) is None:
                continue
            keys, tokens, origin = sequence
            first = self._cached_blocks(tokens, origin)
            declined = first < self._reached[request] and request not in self._declined
            if declined or self.names_of(content, origin, tokens[: self._block]) != keys[:1]:
                # Some rank had no room for what was offered, or it was evicted, or it is of other weights: not again
                # before the request has grown.
                self._declined.add(request)
                self._reached[request] = blocks
                continue
            self._declined.discard(request)
            part = keys[first : first + room] if blocks - first >= least else []
            self._reached[request] = first + len(part)
            if part:
                promotions.append(dataclasses.replace(self._promotion(tokens, origin, first, part), ahead=True))
                room -= len(part)
        return promotions

    def names_of(self, content: str, origin: Origin, tokens: array[int]) -> list[bytes]:
        """Names of all blocks of ``tokens`` that are full."""
        whole = tokens[: len(tokens) // self._block * self._block]
        return keys_behind(root_key(content, *origin), whole.tobytes(), self._block * tokens.itemsize)

    # -- for requests that are handed over to this group (`kv.persistent.prefetch`)

    def next_piece(self, context: Context) -> PromoteReq | None:
        first = self._cached_blocks(context.tokens, context.origin)
        if context.done == first + 1:
            # It was offered before. Some rank did not have it yet, or there was no room: not again in the next step.
            context.done = 0
            return None
        if first >= len(context.keys) or context.keys[first] not in self._store:
            return None
        context.done = first + 1
        return self._promotion(context.tokens, context.origin, first, list(context.keys[first : first + self._piece]))

    def missing(self, context: Context) -> int:
        return max(0, len(context.keys) - self._cached_blocks(context.tokens, context.origin)) * self._block

    def _cached_blocks(self, tokens: array[int], origin: Origin) -> int:
        extra_key, cache_salt = origin
        # Changes nothing in the tree: only this rank asks.
        cached, _, _ = self._tree.tree_core.match_full_device_prefix(RadixKey(tokens, extra_key, cache_salt=cache_salt))
        return int(cached) // self._block

    def _promotion(self, tokens: array[int], origin: Origin, first: int, keys: list[bytes]) -> PromoteReq:
        keys = keys[: self._store.count(keys)]
        return PromoteReq(tokens[: (first + len(keys)) * self._block], *origin, first, keys)
