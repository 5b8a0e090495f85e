"""KV prefetch: KV is copied in chunks before a handoff, and the frontend learns how many tokens are missing."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import FlushCacheReqInput  # noqa: E402

from sglang_kevlar.kv.messages import CopyKvEarlyReq, ShadowPlanReq  # noqa: E402
from sglang_kevlar.kv.persistent.hybrid_peer_copy import HybridPeerPools  # noqa: E402
from sglang_kevlar.kv.persistent.namespaces import Namespace  # noqa: E402
from sglang_kevlar.kv.persistent.page_hashes import hashes_behind  # noqa: E402
from sglang_kevlar.kv.persistent.peer_copy import CopyKvReq, PeerPlaces, PeerPools  # noqa: E402
from sglang_kevlar.kv.persistent.prefetch import PIECE_BYTES  # noqa: E402

PAGE = 4
#: bytes per token, so that a chunk has 8 pages
TOKEN = PIECE_BYTES // PAGE // 8
TOKENS = array("q", range(100, 200))
PLACES = PeerPlaces(paths={}, groups={7: 7}, own_group=0)


class World:
    """A peer group has the KV of the first ``there`` tokens, and the local radix tree that of the first ``here``."""

    def __init__(self, there: int, here: int = 0) -> None:
        self.here = here
        self.pool = SimpleNamespace(page=PAGE, ahead=0, content="w", kv=[np.zeros((1, TOKEN), np.uint8)])
        core = SimpleNamespace(match_full_device_prefix=lambda key: (self.here,))
        tree: Any = SimpleNamespace(tree_core=core)
        self.neighbours = PeerPools(self.pool, None, PLACES, tree, lambda numbers: numbers)  # type: ignore[arg-type]
        pages = np.array(TOKENS[:there]).reshape(-1, PAGE)
        hashes = hashes_behind(Namespace("w", None, "salt").hash, pages)
        known = {each: number for number, each in enumerate(hashes)}

        def count(words: np.ndarray) -> int:
            return next((i for i, name in enumerate(words) if name.tobytes() not in known), len(words))

        self.neighbours._views = {7: SimpleNamespace(has=known.__contains__, count=count)}  # type: ignore[dict-item]
        self.step(CopyKvEarlyReq(rid="a", extra_key=None, cache_salt="salt", tokens=TOKENS))

    def step(self, *messages: Any) -> None:
        self.orders = self.neighbours.with_copies(messages)
        for order in self.orders:
            if isinstance(order, CopyKvReq):
                assert order.first * PAGE <= self.here
                self.here = len(order.tokens)

    def missing(self) -> list[int]:
        return [answer.missing for answer in self.neighbours.early.take_replies()]


@pytest.mark.parametrize(("here", "pieces"), [(0, [32, 64, 96]), (50, [80, 96]), (99, [])])
def test_each_step_copies_one_chunk_and_the_reply_follows_the_last(here: int, pieces: list[int]) -> None:
    world = World(there=100, here=here)
    for end in pieces:
        [order] = world.orders
        assert order.group == 7 and len(order.tokens) == end and not world.missing()
        assert len(world.neighbours.early) == 1
        world.step()
    assert not world.orders and world.missing() == [0] and len(world.neighbours.early) == 0


def test_tokens_that_the_peer_group_lacks_are_reported_missing() -> None:
    world = World(there=40)
    world.step()
    assert len(world.orders[0].tokens) == 40
    world.step()
    assert world.missing() == [56]


@pytest.mark.parametrize("content", ["", "other"])
def test_a_weight_change_cancels_the_prefetch(content: str) -> None:
    world = World(there=100)
    world.pool.content = content
    world.step()
    assert not world.orders and world.missing() == [64]


def test_nothing_is_copied_until_all_groups_are_flushed() -> None:
    world = World(there=100)
    request = tokenized("b", TOKENS.tolist(), cache_salt="salt")
    world.here = 0
    world.step(ShadowPlanReq(content="w", flushing=True))
    assert world.missing() == [96]
    world.step(request)
    assert world.orders == [request]
    world.step(CopyKvEarlyReq(rid="a", extra_key=None, cache_salt="salt", tokens=TOKENS))
    assert world.orders == [] and world.missing() == [96]
    world.step(ShadowPlanReq(content="w"))
    world.step(request)
    assert [type(order) for order in world.orders] == [CopyKvReq, type(request)]


def test_a_flush_cancels_the_prefetch() -> None:
    world = World(there=100)
    flush = FlushCacheReqInput()
    world.step(flush)
    assert world.orders == [flush] and world.missing() == [64]


@pytest.mark.parametrize(("usable", "missing"), [(20, 16), (0, 96)])
def test_a_hybrid_models_context_is_copied_in_one_step(usable: int, missing: int) -> None:
    """The copy ends at the last token for which the peer group has a state."""
    world = World(there=100)
    world.pool.auxiliary = SimpleNamespace(usable=lambda source: usable, better_pages=lambda view: None)
    neighbours = HybridPeerPools(world.pool, None, PLACES, world.neighbours._tree, lambda numbers: numbers)  # type: ignore[arg-type]
    table = SimpleNamespace(find=lambda hashes, better: np.arange(len(hashes)))
    neighbours._views = {7: SimpleNamespace(has=lambda name: True, refresh=lambda: table, view=None)}  # type: ignore[dict-item]
    orders = neighbours.with_copies([CopyKvEarlyReq(rid="a", extra_key=None, cache_salt="salt", tokens=TOKENS)])
    assert [len(order.tokens) for order in orders] == [usable * PAGE] * bool(usable)
    assert not neighbours.with_copies([])
    assert [answer.missing for answer in neighbours.early.take_replies()] == [missing]


@pytest.mark.parametrize(
    ("moved", "replicated", "groups"),
    [
        pytest.param(False, None, [0, 1, 2, 3], id="replication is off"),
        pytest.param(False, {2}, [1], id="a new request reads only the other DP rank"),
        pytest.param(True, {0, 2, 3}, [0, 1], id="a handoff reads the prefill group"),
        pytest.param(True, {2}, [0, 1, 3], id="a group has no copy here"),
    ],
)
def test_only_kv_that_replication_does_not_bring_is_copied(
    moved: bool, replicated: set[int] | None, groups: list[int]
) -> None:
    places = PeerPlaces(paths={}, groups={10 + group: group for group in range(4)}, own_group=1, prefill_groups=1)
    assert places.sources(moved, replicated) == [10 + group for group in groups]
