"""Finds replicated KV that is worth promoting: copying from the store into the device pool.

The first rank looks up a request's prefix in its own store. On a hit, it broadcasts a `PromoteReq` along with the
request. So every rank inserts the same blocks into its radix tree in the same step (`kv.replication.promoter`), and the
request then finds them like any cached prefix.

An idle group also promotes ahead, for requests that still run on the source group. If that group fails, most of their
KV is in the pool already.
"""

from __future__ import annotations

import dataclasses
import itertools
from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.kv.common.keys import KeyChain, Origin, checkpoint_keys, keys_from, root_key
from sglang_kevlar.kv.common.request_context import context_of, is_found_by_tokens, tokens_of
from sglang_kevlar.kv.replication.checkpoint_sender import RECENT_CHECKPOINTS
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.kv.replication.store import Store

#: bytes of KV that each rank promotes ahead in one step
AHEAD_BYTES = 64 << 20
#: A running request is promoted ahead once the pool lacks this many of its tokens; fewer are not worth a step.
AHEAD_MIN_TOKENS = 256


@dataclasses.dataclass(frozen=True)
class PromoteReq:
    """Tells all ranks to insert these blocks into the radix tree. Broadcast ahead of the request that needs them."""

    #: the context up to the end of the last block, and one more token if `is_bigram`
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
    #: whether the radix tree has pairs of tokens as keys (`kv_api.has_bigram_keys`)
    is_bigram: bool = False
    #: Positions within these blocks, the last first. The ranks insert the first checkpoint that they all have, and the
    #: rows up to it.
    checkpoints: tuple[int, ...] = ()
    #: the id of the request that needs the blocks, if that request is in the scheduler's queue
    queued: str | None = None

    @property
    def key(self) -> RadixKey:
        return RadixKey(self.tokens, self.extra_key, is_bigram=self.is_bigram, cache_salt=self.cache_salt)


@dataclasses.dataclass(frozen=True)
class PromoteRoundReq:
    """Tells all ranks to insert the blocks of the last round, and to stage these (`kv.replication.promotion_queue`)."""

    orders: list[PromoteReq]


class CheckpointShape(NamedTuple):
    blocks: int
    window_tokens: int
    #: the last tokens of a context, which SGLang computes in any case
    tail_tokens: int = 1


class _Search(NamedTuple):
    """A lookup, up to its first question to the store."""

    content: str
    origin: Origin
    tokens: array[int]
    #: it ends with the first block that the store must have
    chain: KeyChain


class Lookups:
    """The first rank's search for what can be promoted."""

    def __init__(
        self,
        store: Store,
        block: int,
        block_bytes: int,
        tree: Any,
        audit: Callable[[], bool],
        counters: ShadowCounters,
        is_bigram: bool = False,
        checkpoint: CheckpointShape | None = None,
    ) -> None:
        """A block has ``block`` tokens and ``block_bytes`` bytes of KV. ``audit`` decides whether to audit a hit.

        ``checkpoint``: None for a model that needs none.
        """
        self._checkpoint = checkpoint
        self._store = store
        self._counters = counters
        self._tree = tree
        self._block = self.block_tokens = block
        self._audit = audit
        self._is_bigram = is_bigram
        #: the limit of tokens promoted ahead in one step, which an arriving request has to wait for
        self._max_ahead_tokens = max(1, AHEAD_BYTES // block_bytes) * block
        #: for each running request: how many blocks need no lookup, because they are in the pool or were declined
        self._reached: dict[bytes, int] = {}
        self._declined: set[bytes] = set()

    def find_all(self, messages: Sequence[Any], content: str) -> list[PromoteReq | None]:
        """What to promote for each of the requests that have just arrived; None for most."""
        orders = self._find(content, [context_of(message) if content else None for message in messages])
        self._counters.hits += sum(order is not None for order in orders)
        return orders

    def with_audit(self, order: PromoteReq, rid: str) -> PromoteReq:
        """Turn a share of the hits into audits."""
        return dataclasses.replace(order, audited=rid) if self._audit() else order

    def find_queued(self, req: Any, content: str) -> PromoteReq | None:
        """What to promote for a request in the scheduler's queue."""
        if not content or not is_found_by_tokens(req):
            return None
        return self._find(content, [((req.extra_key, req.cache_salt), tokens_of(req, 0, req.seqlen))])[0]

    def _find(self, content: str, contexts: Iterable[tuple[Origin, array[int]] | None]) -> list[PromoteReq | None]:
        """The scheduler waits for each call of the store's process, so one call finds all contexts that miss."""
        searches = [None if context is None else self._begin(content, *context) for context in contexts]
        first_keys = [search.chain.keys[-1] for search in searches if search is not None]
        self._counters.lookups += len(first_keys)
        held = self._store.held(first_keys) if first_keys else set()
        return [self._finish(search) if search and search.chain.keys[-1] in held else None for search in searches]

    def _begin(self, content: str, origin: Origin, tokens: array[int]) -> _Search | None:
        """None if the store cannot have anything that the context needs."""
        # Cached rows do not show that the radix tree has a checkpoint. Only all ranks together can ask for that.
        first = self.cached_blocks(tokens, origin) if self._checkpoint is None else 0
        if first >= self._usable_blocks(tokens):
            return None
        chain = KeyChain(root_key(content, *origin), self._block)
        chain.grow(tokens[: (first + 1) * self._block])
        return _Search(content, origin, tokens, chain)

    def _usable_blocks(self, tokens: array[int]) -> int:
        """The last token is computed in any case, for its logits."""
        return (len(tokens) - 1) // self._block

    def _finish(self, search: _Search) -> PromoteReq | None:
        content, origin, tokens, chain = search
        if self._checkpoint is not None:
            return self._find_checkpoints(self._checkpoint, content, origin, tokens)
        first = len(chain.keys) - 1
        chain.grow(tokens[(first + 1) * self._block : self._usable_blocks(tokens) * self._block])
        return self.promotion(tokens, origin, first, chain.keys[first:])

    def _find_checkpoints(
        self, shape: CheckpointShape, content: str, origin: Origin, tokens: array[int]
    ) -> PromoteReq | None:
        keys = self.names_of(content, origin, tokens)
        whole = (each for each in self._whole_checkpoints(keys) if each <= len(tokens) - shape.tail_tokens)
        if not (found := tuple(itertools.islice(whole, RECENT_CHECKPOINTS))):
            return None
        first, end = min(self.cached_blocks(tokens, origin), self._tail(found)), -(-found[0] // self._block)
        context = tokens[: found[0] + self._is_bigram]
        return PromoteReq(context, *origin, first, keys[first:end], is_bigram=self._is_bigram, checkpoints=found)

    def _tail(self, checkpoints: tuple[int, ...]) -> int:
        """The first block whose rows must be inserted together with one of these checkpoints."""
        assert self._checkpoint is not None
        return max(0, checkpoints[-1] - max(1, self._checkpoint.window_tokens)) // self._block

    def stored_tokens(self, message: Any, content: str) -> int:
        """How much of a request's context the store has."""
        if (context := context_of(message)) is None:
            return 0
        return self._store.count(self.names_of(content, *context)) * self._block

    def next_part(self, order: PromoteReq, coming: Collection[bytes], blocks: int) -> PromoteReq | None:
        """The first ``blocks`` blocks of an order that are neither cached nor ``coming``.

        The last part of an order with checkpoints has those, and the rows that cannot be inserted before them.
        """
        end = self._tail(order.checkpoints) - order.first if order.checkpoints else len(order.keys)
        begin = min(end, self.cached_blocks(order.tokens, (order.extra_key, order.cache_salt)) - order.first)
        while 0 <= begin < end and order.keys[begin] in coming:
            begin += 1
        if begin < 0 or begin == len(order.keys):
            return None
        if begin == end:
            return dataclasses.replace(order, first=order.first + begin, keys=order.keys[begin:])
        first, keys = order.first + begin, order.keys[begin : min(end, begin + blocks)]
        tokens = order.tokens[: (first + len(keys)) * self._block + self._is_bigram]
        return dataclasses.replace(order, tokens=tokens, first=first, keys=keys, checkpoints=())

    def blocks_of(self, order: PromoteReq) -> int:
        """How many blocks a rank copies for an order, at most."""
        return len(order.keys) + (self._checkpoint.blocks if self._checkpoint and order.checkpoints else 0)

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
            keys = keys[: len(keys) - self._is_bigram]  # the token after the last block is not known here
            first = self.cached_blocks(tokens, origin)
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
                promotions.append(dataclasses.replace(self.promotion(tokens, origin, first, part), ahead=True))
                budget -= len(part)
        return promotions

    def names_of(self, content: str, origin: Origin, tokens: array[int]) -> list[bytes]:
        """The keys of all full blocks of ``tokens``."""
        whole = tokens[: len(tokens) // self._block * self._block]
        return keys_from(root_key(content, *origin), 0, whole.tobytes(), self._block * tokens.itemsize)

    def last_checkpoint(self, keys: Sequence[bytes]) -> int:
        """The position of the last whole checkpoint that the store has within these blocks; 0 if it has none."""
        return next(self._whole_checkpoints(keys), 0)

    def _whole_checkpoints(self, keys: Sequence[bytes]) -> Iterator[int]:
        """The positions, the last first."""
        assert self._checkpoint is not None
        for position in self._store.checkpoints(keys[: self._store.count(keys)], self._block):
            if checkpoint_keys(keys, position, self._block, self._checkpoint.blocks)[-1] in self._store:
                yield position

    def cached_blocks(self, tokens: array[int], origin: Origin) -> int:
        extra_key, cache_salt = origin
        # This lookup must not change the tree, because only this rank makes it.
        cached, _, _ = self._tree.tree_core.match_full_device_prefix(RadixKey(tokens, extra_key, cache_salt=cache_salt))
        return int(cached) // self._block

    def promotion(self, tokens: array[int], origin: Origin, first: int, keys: list[bytes]) -> PromoteReq:
        """The order for as many of ``keys`` as the store has. They name the blocks from ``first`` on."""
        keys = keys[: self._store.count(keys)]
        end = (first + len(keys)) * self._block + self._is_bigram
        return PromoteReq(tokens[:end], *origin, first, keys, is_bigram=self._is_bigram)
