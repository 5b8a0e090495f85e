"""Finds replicated KV that is worth promoting: copying from the store into the device pool.

The first rank looks up a request's prefix in its own store. On a hit, it broadcasts a `PromoteReq` along with the
request. So every rank inserts the same blocks into its radix tree in the same step (`kv.replication.promoter`), and the
request then finds them like any cached prefix.

An idle group also promotes ahead, for requests that still run on the source group. If that group fails, most of their
KV is in the pool already.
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
#: A running request is promoted ahead once the pool lacks this many of its tokens; fewer are not worth a step.
AHEAD_MIN_TOKENS = 256


@dataclasses.dataclass(frozen=True)
class PromoteReq:
    """Tells all ranks to insert these blocks into the radix tree. Broadcast ahead of the request that needs them."""

    #: the context up to the end of the last block
    tokens: array[int]
    extra_key: str | None
    cache_salt: str | None
    #: how many blocks the radix tree had at the lookup; `keys` names the blocks after them
    first: int
    keys: list[bytes]
    #: True if no request of this group needs the blocks yet, so that only spare capacity is used
    ahead: bool = False
    #: the id of a request to audit: its KV is computed and compared with the blocks, which are not promoted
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
        """A block has ``block`` tokens and ``block_bytes`` bytes of KV. ``audit`` decides whether to audit a hit."""
        self._store = store
        self._counters = counters
        self._tree = tree
        self._block = block
        self._audit = audit
        #: the limit of tokens promoted ahead in one step, which an arriving request has to wait for
        self._max_ahead_tokens = max(1, AHEAD_BYTES // block_bytes) * block
        self._piece = max(1, PIECE_BYTES // block_bytes)
        #: for each running request: how many blocks need no lookup, because they are in the pool or were declined
        self._reached: dict[bytes, int] = {}
        self._declined: set[bytes] = set()

    def find(self, message: Any, content: str, audits: bool = True) -> PromoteReq | None:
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
        return dataclasses.replace(promote, audited=message.rid) if audits and self._audit() else promote

    def ahead(self, content: str, spare_tokens: int) -> list[PromoteReq]:
        """A bounded part of the running requests' KV that is not in the pool yet, longest request first."""
        promotions: list[PromoteReq] = []
        running = self._store.running()
        self._reached = {request: self._reached.get(request, 0) for request, *_ in running}
        self._declined.intersection_update(self._reached)
        min_blocks = max(1, AHEAD_MIN_TOKENS // self._block)
        budget = min(spare_tokens, self._max_ahead_tokens) // self._block
        for request, leaf, blocks in running:
            if budget == 0:
                break
            if blocks - self._reached[request] < min_blocks or (sequence := self._store.sequence(leaf)) is None:
                continue
            keys, tokens, origin = sequence
            first = self._cached_blocks(tokens, origin)
            declined = first < self._reached[request] and request not in self._declined
            if declined or self.names_of(content, origin, tokens[: self._block]) != keys[:1]:
                # A rank had no capacity for the last offer, or the blocks were evicted, or they are of other weights.
                # Do not retry until the request has grown.
                self._declined.add(request)
                self._reached[request] = blocks
                continue
            self._declined.discard(request)
            part = keys[first : first + budget] if blocks - first >= min_blocks else []
            self._reached[request] = first + len(part)
            if part:
                promotions.append(dataclasses.replace(self._promotion(tokens, origin, first, part), ahead=True))
                budget -= len(part)
        return promotions

    def names_of(self, content: str, origin: Origin, tokens: array[int]) -> list[bytes]:
        """The keys of all full blocks of ``tokens``."""
        whole = tokens[: len(tokens) // self._block * self._block]
        return keys_behind(root_key(content, *origin), whole.tobytes(), self._block * tokens.itemsize)

    # -- for requests that are handed over to this group (`kv.persistent.prefetch`)

    def next_piece(self, context: Context) -> PromoteReq | None:
        first = self._cached_blocks(context.tokens, context.origin)
        if context.done == first + 1:
            # The last offer failed: a rank lacked the blocks or the capacity. Skip one step before retrying.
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
        # This lookup must not change the tree, because only this rank makes it.
        cached, _, _ = self._tree.tree_core.match_full_device_prefix(RadixKey(tokens, extra_key, cache_salt=cache_salt))
        return int(cached) // self._block

    def _promotion(self, tokens: array[int], origin: Origin, first: int, keys: list[bytes]) -> PromoteReq:
        keys = keys[: self._store.count(keys)]
        return PromoteReq(tokens[: (first + len(keys)) * self._block], *origin, first, keys)
