"""A rank's KV in a sibling's store and in its own, over real sockets. The pool and the requests are fakes."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from kevlar_testing.fakes.scheduler_fakes import TextRequest
from kevlar_testing.fakes.shadow_transports import World, make_world
from kevlar_testing.fakes.shadow_world import LAYOUT, TOKENS, Store, rows_of, sequence, tokens_of
from kevlar_testing.waiting import eventually
from sglang_kevlar.kv.common.keys import checkpoint_name
from sglang_kevlar.kv.replication import sender as sender_module
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.link_state import SentSequence
from sglang_kevlar.kv.replication.own_copy import TeeSender
from sglang_kevlar.kv.replication.pool_rows import Staged
from sglang_kevlar.kv.replication.protocol import ShadowCounters, StoreAddress
from sglang_kevlar.kv.replication.sender import ShadowSender
from sglang_kevlar.kv.replication.sockets import Network

ROW_BLOCKS = 64


def staged(keys: list[bytes]) -> Staged:
    return Staged(torch.from_numpy(np.concatenate([part.reshape(-1) for part in rows_of(keys)])), LAYOUT.rows)


class Rank:
    """Also the exporter's pool and radix tree, and the senders' links."""

    capacity_tokens = 4096

    def __init__(self, world: World, own: Store, holder: Store) -> None:
        self.own, self.holder, self.counters = own, holder, ShadowCounters()
        self.dial, self._transport = Network(None).dial, world.transport()
        links: Any = self
        to_holder = ShadowSender(world.launch, (0, 1, 0), LAYOUT, 0, links, self.counters)
        to_own = ShadowSender(world.launch, (0, 1, 0), LAYOUT, 0, links, ShadowCounters(), last_window=1000)
        self.sender = TeeSender(to_holder, to_own, StoreAddress("0", 1, own.endpoint), self.counters)
        #: by request row: the keys of its blocks
        self._requests: list[list[bytes]] = []
        self._table = torch.arange(16 * ROW_BLOCKS * TOKENS).view(16, -1)
        self.exporter = Exporter(links, TOKENS, self._table, self, self.sender, 0, self.counters)
        self.exporter.set_content("weights")
        self.tree_core, self.exported_blocks = self, 0
        self.sender.start()
        self.sender.retarget(StoreAddress("sibling", 1, holder.endpoint))
        world._made.append(self.sender)

    def transport_to(self, endpoint: str) -> Any:
        return self._transport

    def read(self, slots: torch.Tensor) -> Staged:
        places = [divmod(slot // TOKENS, ROW_BLOCKS) for slot in slots[::TOKENS].tolist()]
        self.exported_blocks += len(places)
        return staged([self._requests[row][block] for row, block in places])

    def match_full_device_prefix(self, key: Any) -> tuple[int, int, None]:
        row = [tokens_of(keys) for keys in self._requests].index(key.token_ids.tobytes())
        return len(key.token_ids), row, None

    def root_node_handle(self, _: Any) -> None:
        return None

    def collect_full_device_indices(self, row: int, _: Any) -> torch.Tensor:
        return self._table[row]

    def linked(self) -> Rank:
        eventually(lambda: self.sender.second_link is not None)
        return self

    def prefill(self, *prompts: list[bytes]) -> list[Any]:
        plain = ("input_embeds", "positional_embed_overrides", "multimodal_inputs", "beam_group", "session")
        reqs = []
        for keys in prompts:
            req = TextRequest(
                rid=str(len(self._requests)),
                origin_input_ids=array("q", tokens_of(keys)),
                output_ids=array("q"),
                skip_radix_cache_insert=False,
                is_retracted=False,
                kv=SimpleNamespace(holds_kv=True, req_pool_idx=len(self._requests)),
                sampling_params=SimpleNamespace(custom_params=None),
                **dict.fromkeys((*plain, "extra_key", "cache_salt")),
            )
            self._requests.append(keys)
            self.exporter.begin(req)
            reqs.append(req)
        mode = SimpleNamespace(is_decode=lambda: False, is_extend=lambda: True)
        lengths = [len(req.origin_input_ids) for req in reqs]
        batch: Any = SimpleNamespace(reqs=reqs, forward_mode=mode, prefix_lens=[0] * len(reqs), extend_lens=lengths)
        self.exporter.before_result(batch)
        return reqs

    def finish(self, reqs: list[Any]) -> None:
        for req in reqs:
            req.output_ids.append(1)
            req.finished_reason = "length"
        self.exporter.idle()

    def idle_until(self, store: Store, keys: list[bytes]) -> None:
        eventually(lambda: self.exporter.idle() or store.store.count(keys) == len(keys))
        assert store.has(keys) == len(keys)

    def send_checkpoint(self, name: bytes, keys: list[bytes], first: int, last: int) -> None:
        blocks = SentSequence(name, "", (None, None), TOKENS)
        blocks.chain.keys, blocks.link, blocks.is_checkpoint = keys, self.sender.link, True
        blocks.tokens.frombytes(tokens_of(keys))
        self.sender.queue([(blocks, first, last)], staged(keys[first:last]))

    def settle(self) -> None:
        """Returns when both stores have handled all that was queued before."""
        marker = sequence(1000 + len(self._requests), 1)
        self.finish(self.prefill(marker))
        eventually(lambda: self.own.has(marker) and self.holder.has(marker))


@pytest.fixture
def world(tmp_path, monkeypatch) -> Iterator[World]:
    for made in make_world("shm", tmp_path, monkeypatch):
        monkeypatch.setattr(sender_module, "STAGED_TOKENS", ROW_BLOCKS * TOKENS)
        yield made


def test_one_export_reaches_both_stores_and_only_the_holder_protects_it(world: World) -> None:
    rank = Rank(world, world.store("own"), world.store("holder")).linked()
    one, other = sequence(1, 20, shared=6), sequence(2, 12, shared=6)
    reqs = rank.prefill(one, other)
    eventually(lambda: all(store.has(one) + store.has(other) == 32 for store in (rank.own, rank.holder)))
    assert (rank.holder.live(one[0]), rank.own.live(one[0])) == (2, 0)
    rank.finish(reqs)
    rank.settle()
    assert rank.exported_blocks == 20 + 6 + 1


def test_the_own_store_takes_only_the_blocks_that_it_lacks(world: World) -> None:
    own, prompts = world.store("own"), [sequence(1, 12), sequence(2, 9), sequence(3, 6)]
    world.source(group=5).to(own).linked().send(prompts[0][:4]).send(prompts[1])
    rank = Rank(world, own, world.store("holder")).linked()
    rank.prefill(*prompts)
    eventually(lambda: [own.has(keys) for keys in prompts] == [12, 9, 6])
    assert rank.sender._to_own._counters.sent_tokens <= (8 + 6) * TOKENS


def test_own_copies_yield_to_the_running_requests_of_a_sibling(world: World) -> None:
    rank = Rank(world, world.store("own", capacity=20), world.store("holder")).linked()
    sibling, theirs, ours = world.source(group=5).to(rank.own).linked(), sequence(1, 20), sequence(2, 12)
    sibling.send(theirs[:14], b"request")
    rank.prefill(ours)
    eventually(lambda: rank.holder.has(ours) == 12 and rank.own.has(ours) == 6)
    sibling.send(theirs, b"request")
    assert (rank.own.has(theirs), rank.own.has(ours), rank.holder.has(ours)) == (20, 0, 12)
    assert sibling.sender.link.capacity == 20 and sibling.counters.sent_tokens == 20 * TOKENS


def test_a_store_without_memory_to_spare_causes_no_second_export_of_each_request(world: World) -> None:
    rank = Rank(world, world.store("own", capacity=8), world.store("holder")).linked()
    world.source(group=5).to(rank.own).linked().send(sequence(1, 8), b"request")
    for name in range(2, 8):
        keys = sequence(name, 4)
        reqs = rank.prefill(keys)
        for step in (lambda: None, lambda reqs=reqs: rank.finish(reqs), rank.exporter.idle):
            step()
            eventually(lambda: not rank.sender._pending and rank.sender.second_link.known <= set(sequence(1, 8)))
    assert rank.exported_blocks == 6 * 4 + 4


def test_a_prefix_that_only_the_holder_had_reaches_the_own_store_when_the_request_ends(world: World) -> None:
    holder, keys = world.store("holder"), sequence(1, 12, shared=6)
    world.source(group=5).to(holder).linked().send(keys[:6])
    rank = Rank(world, world.store("own"), holder).linked()
    rank.finish(rank.prefill(keys))
    rank.idle_until(rank.own, keys)
    eventually(lambda: holder.has(keys) == 12 and rank.counters.sent_tokens == 6 * TOKENS)


def test_a_request_that_the_holder_has_no_memory_for_reaches_the_own_store(world: World) -> None:
    rank = Rank(world, world.store("own"), world.store("holder", capacity=16)).linked()
    long, short = sequence(1, 14), sequence(2, 10)
    rank.finish(rank.prefill(long, short))
    rank.idle_until(rank.own, short)
    assert rank.holder.has(short) == 0


def test_an_emptied_own_store_gets_the_finished_requests_again(world: World) -> None:
    rank, keys = Rank(world, world.store("own"), world.store("holder")).linked(), sequence(1, 12)
    rank.finish(rank.prefill(keys))
    rank.settle()
    rank.own.store.clear()  # as after a sibling's flush
    rank.idle_until(rank.own, keys)


@pytest.mark.parametrize("holder", [{"start": False}, {"capacity": 1}], ids=["silent", "without memory"])
def test_the_own_store_gets_the_kv_while_the_holder_takes_none(world: World, holder: dict) -> None:
    rank, keys = Rank(world, world.store("own"), world.store("holder", **holder)), sequence(1, 12)
    eventually(lambda: rank.sender.link is not None and rank.sender.link.capacity > 1)
    reqs = rank.prefill(keys)
    eventually(lambda: rank.own.has(keys) == 12 and not rank.counters.linked)
    rank.finish(reqs)
    if "start" in holder:
        rank.holder.start()
        rank.idle_until(rank.holder, keys)
        eventually(lambda: rank.counters.linked)


def test_kv_from_before_a_flush_stays_in_neither_store(world: World, monkeypatch) -> None:
    rank, arrived, pending = Rank(world, world.store("own"), world.store("holder")), sequence(1, 4), sequence(2, 4)
    rank.linked().prefill(arrived)
    rank.settle()
    with monkeypatch.context() as patch:  # the thread sleeps
        patch.setattr(rank.sender._to_target, "wake", lambda: None)
        rank.prefill(pending)
        rank.exporter.forget()
        rank.sender.flushed()
    rank.settle()
    assert [store.has(keys) for store in (rank.own, rank.holder) for keys in (arrived, pending)] == [0] * 4


def test_a_replaced_checkpoint_leaves_the_own_store_and_the_last_one_stays(world: World) -> None:
    rank = Rank(world, world.store("own"), world.store("holder")).linked()
    checkpoints = {checkpoint_name(b"request", position): sequence(position, 4) for position in (1, 2)}
    for discard, (name, keys) in zip((True, False), checkpoints.items(), strict=True):
        rank.send_checkpoint(name, keys, 0, 2)
        rank.send_checkpoint(name, keys, 2, 4)
        rank.sender.ended(name, discard)
    rank.settle()
    assert [rank.own.has(keys) for keys in checkpoints.values()] == [0, 4]


def test_a_checkpoint_does_not_continue_that_of_another_computation(world: World) -> None:
    own, keys, name = world.store("own"), sequence(1, 4), checkpoint_name(b"request", 1)
    world.source(group=5).to(own).linked().send(keys[:2])
    rank = Rank(world, own, world.store("holder")).linked()
    rank.send_checkpoint(name, keys, 0, 2)
    rank.send_checkpoint(name, keys, 2, 4)
    rank.settle()
    assert (own.has(keys), rank.holder.has(keys)) == (2, 4)
