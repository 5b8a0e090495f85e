"""Which checkpoints reach a store, and which are found there. The scheduler and its requests are fakes."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.fakes.scheduler_fakes import TextRequest
from sglang_kevlar.kv.common.keys import belong
from sglang_kevlar.kv.messages import CopyKvEarlyReq
from sglang_kevlar.kv.replication import checkpoints
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.budget import StoreBudget
from sglang_kevlar.kv.replication.checkpoint_sender import CheckpointSender
from sglang_kevlar.kv.replication.common_blocks import CommonBlocks
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.link_state import ShadowLink, Span, contents_of
from sglang_kevlar.kv.replication.lookup import CheckpointShape, Lookups, PromoteReq
from sglang_kevlar.kv.replication.payoff import Payoff, Speeds, checkpoint_interval
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.prefetch import KvPrefetcher
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.promotion_queue import PromotionQueue
from sglang_kevlar.kv.replication.protocol import ParcelMessage, ShadowCounters
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import checksum

BLOCK, BLOCK_BYTES, WINDOW, GRID, SLOTS = 16, 128, 48, 256, 4096


class Sender:
    """Delivers at once, as far as `blocks` allows."""

    min_free_blocks, waiting_tokens = 1, 0

    def __init__(self, capacity: int) -> None:
        self.store, self.link = ShadowStore(capacity, BLOCK_BYTES), ShadowLink(1, capacity=capacity)
        self.blocks = 1 << 20

    def free_blocks(self) -> int:
        return max(0, self.blocks)

    def queue(self, spans: list[Span], rows: Any) -> None:
        runs, keys, tokens, _ = contents_of(spans, BLOCK, are_running=True)
        data = np.empty((len(keys), BLOCK_BYTES), np.uint8)
        assert len(spans) > 1 or belong(keys, [runs[0].parent, *keys[:-1]], tokens)
        pack(rows.read(0, len(keys) * BLOCK), BLOCK, data)
        sums = [checksum(block.data) for block in data]
        parcel = ParcelMessage(session="", sequence=0, offset=0, runs=runs, keys=keys, checksums=sums, tokens=b"")
        self.link.known.update(keys)
        self.link.acknowledge(0, self.store.put(parcel, data) + self.store.take_dropped())
        self.blocks -= len(keys)

    def ended(self, request: bytes, discard: bool = False) -> None:
        self.store.end(request, discard)
        self.link.acknowledge(0, self.store.take_dropped())


class Rank:
    """Slot s holds the number s. A window's slots are those of its tokens, and a state's slot is its position."""

    def __init__(self, kind: Slots, capacity: int = 1000, sends_rows: bool = True) -> None:
        numbers = torch.arange(SLOTS)[:, None]
        more = Part("more", kind, [numbers.clone() for _ in range(1 if kind is Slots.WINDOW else 2)])
        description = Description([Part("KV", Slots.FULL, [numbers]), more], SLOTS, torch.int64)
        core = Mock(**{"match_full_device_prefix.return_value": (0, 0, 0)})
        core.get_component_device_value = lambda node, _: torch.tensor([node])
        self.tree, self.table = Mock(sliding_window_size=WINDOW, tree_core=core), numbers.view(2, -1)
        self.tree.match_prefix.return_value = SimpleNamespace(device_prefix_len=0, host_hit_length=0)
        self.tree.window_reprefill_tail_tokens.return_value = 0
        scheduler: Any = Mock(tree_cache=self.tree, page_size=1, step_tokens=1, max_running_requests=2)
        scheduler.req_to_token_pool.req_to_token = self.table
        scheduler.token_to_kv_pool_allocator.full_to_swa_index_mapping = numbers.view(-1)
        self.rows, self.sender = PoolRows(description.only(Slots.FULL)), Sender(capacity)
        self.checkpoints = checkpoints.Checkpoints(scheduler, description, None, BLOCK_BYTES)
        self.counters, sender = ShadowCounters(), self.sender
        sent = CheckpointSender(self.checkpoints, BLOCK, sender)
        self.exporter = Exporter(
            self.rows, BLOCK, self.table, self.tree, sender, 0, self.counters, 1, False, sent, sends_rows
        )
        self.exporter.set_content("weights")

    def start(self, prompt_tokens: int, in_tree: int, row: int = 0) -> Any:
        """A request after its prefill, of which ``in_tree`` tokens were cached."""
        req = self._request(prompt_tokens, in_tree, row)
        self._prefilled(req, 0, prompt_tokens)
        req.output_ids.append(7)
        return req

    def prefill(self, prompt_tokens: int, cached: int = 0, chunk: int = SLOTS) -> Any:
        """As SGLang: a snapshot every 64 tokens of a chunk, and only the last window of a chunk stays."""
        kv = (req := self._request(prompt_tokens, cached, 0)).kv
        for begin in range(cached, prompt_tokens, chunk):
            end = min(prompt_tokens, begin + chunk)
            if end - begin >= 64:
                kv.mamba_last_track_seqlen = end - (end - begin) % 64
                kv.mamba_ping_pong_track_buffer = torch.tensor([kv.mamba_last_track_seqlen])
            if end == prompt_tokens:
                self._prefilled(req, begin, end)
            if not self.checkpoints.has_state:
                kv.cache_protected_len, kv.max_evicted_seqlen = end, max(0, end - 1 - WINDOW)
            if end < prompt_tokens:  # the next chunk is scheduled before this one's result is processed
                self._prefilled(req, begin, end)
        req.output_ids.append(7)
        return req

    def _prefilled(self, req: Any, begin: int, end: int) -> None:
        req.seqlen, mode = len(req.origin_input_ids), {"forward_mode.is_decode.return_value": False}
        self.exporter.before_result(Mock(reqs=[req], prefix_lens=[begin], extend_lens=[end - begin], **mode))

    def _request(self, prompt_tokens: int, in_tree: int, row: int) -> Any:
        kv = SimpleNamespace(holds_kv=True, req_pool_idx=row, cache_protected_len=in_tree, max_evicted_seqlen=0)
        kv.mamba_last_track_seqlen, kv.mamba_last_track_idx, kv.mamba_ping_pong_empty = None, 0, [False]
        unused = ("input_embeds", "positional_embed_overrides", "beam_group", "session", "extra_key", "cache_salt")
        req = TextRequest(rid=str(row), kv=kv, last_node=in_tree, decode_batch_idx=0, **dict.fromkeys(unused))
        req.origin_input_ids, req.output_ids = array("q", [row]) * prompt_tokens, array("q")
        req.skip_radix_cache_insert = req.is_retracted = False
        req.sampling_params = SimpleNamespace(custom_params=None)
        self.exporter.begin(req)
        return req

    def decode(self, steps: int, *reqs: Any) -> None:
        """As without the overlap schedule: a pass overwrites the snapshot, and SGLang records that afterwards."""
        batch: Any = Mock(reqs=reqs, **{"forward_mode.is_decode.return_value": True})
        for _ in range(steps):
            for req in reqs:
                req.seqlen = len(req.origin_input_ids) + len(req.output_ids)
                if req.seqlen % GRID == 0:
                    req.kv.mamba_ping_pong_track_buffer = torch.tensor([req.seqlen])
            self.exporter.before_result(batch)
            for req in reqs:
                if req.seqlen % GRID == 0:
                    req.kv.mamba_last_track_seqlen = req.seqlen
                req.output_ids.append(7)
                req.decode_batch_idx += 1

    def lookups(self, tail_tokens: int = 1) -> Lookups:
        shape = CheckpointShape(self.checkpoints.blocks, self.checkpoints.window_tokens, tail_tokens)
        return Lookups(self.sender.store, BLOCK, BLOCK_BYTES, self.tree, lambda: False, self.counters, False, shape)

    def find(self, req: Any, content: str = "weights", tail_tokens: int = 1) -> PromoteReq | None:
        request = tokenized("r", [*req.origin_input_ids, *req.output_ids])
        return self.lookups(tail_tokens).find_all([request], content)[0]

    def find_next_turn(self, req: Any, changed: int = 0) -> PromoteReq | None:
        """The chat template has removed the output, and changed the last ``changed`` tokens of the prompt."""
        kept = req.origin_input_ids[: len(req.origin_input_ids) - changed]
        return self.lookups().find_all([tokenized("r", [*kept, *[9] * 50])], "weights")[0]

    def promoted(self, order: PromoteReq | None, least: Any = lambda own: own) -> tuple[int, list[int]] | None:
        """The length of the prefix that a promotion inserts, and the numbers in its checkpoint."""
        assert order is not None
        self.checkpoints.insert = insert = Mock(return_value=0)
        blocks = CommonBlocks(self.sender.store, BLOCK_BYTES, False, 0, 1, least)
        Promoter(blocks, self.rows, BLOCK, self.table, None, None, False, self.counters, self.checkpoints).apply(order)
        if not insert.called:
            return None
        key, _, _, data = insert.call_args.args
        return len(key), [number for number in data.view(torch.int64).flatten().tolist() if number]


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """A window has three segments."""
    monkeypatch.setattr(checkpoints, "SEGMENT_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(checkpoints.kv_api, "state_grid", lambda page_size: GRID)


def window_at(position: int) -> tuple[int, list[int]]:
    return position, [*range(max(1, position - WINDOW), position)]


@pytest.mark.parametrize("kind", [Slots.WINDOW, Slots.STATE])
def test_each_checkpoint_replaces_the_older_of_two(kind: Slots) -> None:
    rank = Rank(kind)
    rank.decode(1000, req := rank.start(300, 300))  # a cache hit that ends within the prompt's last block
    order = rank.find(req)
    assert order.checkpoints == (1280, 1024)
    assert rank.promoted(order) == (window_at(1280) if kind is Slots.WINDOW else (1280, [1280, 1280]))
    assert len(rank.sender.store) == 1296 // BLOCK + 2 * rank.checkpoints.blocks
    assert rank.counters.covered_tokens == 1280
    assert [name for name, *_ in rank.sender.store.running()] == [b"0"]


@pytest.mark.parametrize("kind", [Slots.WINDOW, Slots.STATE])
def test_a_handoff_misses_the_checkpoint_that_is_due_and_no_later_one(kind: Slots) -> None:
    rank = Rank(kind)
    rank.decode(100, req := rank.start(300, 300))
    rank.tree.tree_core.match_full_device_prefix = lambda key: (len(key), 0, 0)  # all rows have arrived
    prefetcher = KvPrefetcher(rank.lookups(), BLOCK, BLOCK_BYTES)
    prefetcher.checkpoint_interval_tokens = GRID

    def missing(length: int) -> list[int]:
        tokens = array("q", [*req.origin_input_ids, *[7] * (length - 300)])
        prefetcher.add(CopyKvEarlyReq(rid="a", extra_key=None, cache_salt=None, tokens=tokens), "weights")
        assert prefetcher.next() is None
        return [reply.missing for reply in prefetcher.take_replies()]

    assert missing(500) == [0]
    assert missing(600) == [592 - (304 if kind is Slots.WINDOW else 300)]
    rank.decode(200, req)
    assert missing(600) == [0]


@pytest.mark.parametrize("kind", [Slots.WINDOW, Slots.STATE])
def test_the_checkpoint_at_the_prompts_end_stays_beside_the_last_two(kind: Slots) -> None:
    rank = Rank(kind)
    rank.decode(1000, req := rank.prefill(1010))
    assert rank.find(req).checkpoints == (1792, 1536)
    assert rank.promoted(rank.find_next_turn(req)) == (window_at(992) if kind is Slots.WINDOW else (960, [960, 960]))
    assert len(rank.sender.store) == 2000 // BLOCK + 3 * rank.checkpoints.blocks


@pytest.mark.parametrize(("cached", "chunk"), [(0, SLOTS), (0, 200), (0, 256), (448, SLOTS)])
@pytest.mark.parametrize("prompt_tokens", [479, 480, 481, 511, 512, 513, 520, 528, 575, 767])
def test_later_prompts_find_a_window_within_an_interval_of_the_prompts_end(
    prompt_tokens: int, cached: int, chunk: int
) -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(3 * GRID, req := rank.prefill(prompt_tokens, cached, chunk))
    (regenerated,) = rank.lookups().find_all([tokenized("r", req.origin_input_ids)], "weights")
    for order in (regenerated, rank.find_next_turn(req), rank.find_next_turn(req, checkpoints.TEMPLATE_TOKENS)):
        position, numbers = rank.promoted(order)
        assert (position, numbers) == window_at(position)
        assert prompt_tokens - position < GRID + checkpoints.TEMPLATE_TOKENS


@pytest.mark.parametrize("prompt_tokens", [500, 510, 511, 512, 513, 575])
def test_a_next_turn_finds_the_last_snapshot_of_the_prefill(prompt_tokens: int) -> None:
    """Without the overlap schedule, the first decode steps may overwrite that snapshot."""
    rank, position = Rank(Slots.STATE), prompt_tokens // 64 * 64
    rank.decode(3 * GRID, req := rank.prefill(prompt_tokens, chunk=256))
    assert rank.promoted(rank.find_next_turn(req)) == (position, [position, position])


@pytest.mark.parametrize(
    ("kind", "cached", "position"), [(Slots.WINDOW, 995, 1008), (Slots.WINDOW, 1008, 1008), (Slots.STATE, 960, 960)]
)
def test_a_prompt_that_was_mostly_cached_has_a_checkpoint_for_the_next_turn(
    kind: Slots, cached: int, position: int
) -> None:
    rank = Rank(kind)
    rank.decode(3 * GRID, req := rank.prefill(1010, cached))
    assert rank.find_next_turn(req).checkpoints == (position,)


def test_the_prompts_window_is_sent_although_rows_lag_and_a_later_one_is_due() -> None:
    """SGLang frees the first segment after the prefill, and locks the others."""
    rank = Rank(Slots.WINDOW)
    rank.exporter._has_backlog, rank.sender.blocks = True, 2
    rank.decode(20, req := rank.prefill(1010))
    rank.sender.blocks = 1000
    rank.decode(3 * GRID, req)
    assert rank.promoted(rank.find_next_turn(req)) == window_at(992)


def test_the_prompts_checkpoint_is_not_evicted_while_its_request_runs() -> None:
    rank = Rank(Slots.WINDOW, capacity=150)
    rank.decode(3 * GRID, req := rank.prefill(300))
    for _ in range(200):
        rank.sender.store._index.evict(live=False)
    assert rank.promoted(rank.find_next_turn(req)) == window_at(288)


def test_a_window_has_a_checkpoint_before_the_first_decode_step() -> None:
    rank = Rank(Slots.WINDOW)
    assert rank.promoted(rank.find(rank.start(300, 0))) == window_at(288)


def test_a_prefill_may_leave_its_checkpoint_within_a_block() -> None:
    rank = Rank(Slots.STATE)
    rank.decode(20, req := rank.start(300, 264))
    assert rank.promoted(rank.find(req)) == (264, [264, 264])
    req.origin_input_ids[270] = 5
    assert rank.find(req) is None


def test_a_context_that_is_shorter_than_the_window_is_padded() -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(20, req := rank.start(30, 30))
    assert rank.promoted(rank.find(req)) == window_at(32)


def test_a_checkpoint_is_not_found_for_other_weights_or_within_the_tokens_that_sglang_computes() -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(230, req := rank.start(300, 300))
    assert rank.find(req, "other weights") is None
    assert rank.find(req).checkpoints == (512, 304)
    assert rank.find(req, tail_tokens=20).checkpoints == (304,)


def test_the_ranks_take_the_older_checkpoint_if_one_lacks_the_newer_and_none_that_is_cached() -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(230, req := rank.start(300, 300))
    assert rank.promoted(rank.find(req), lambda own: own * [0, 1] if len(own) == 2 else own) == window_at(304)
    rank.tree.match_prefix.return_value.device_prefix_len = 512
    assert rank.promoted(rank.find(req)) is None


def test_a_damaged_checkpoint_is_not_inserted() -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(20, req := rank.start(300, 300))
    rank.sender.store.memory[300 // BLOCK + 1, 0] ^= 1  # the checkpoint has followed the prompt
    assert rank.promoted(rank.find(req)) is None
    assert rank.find(req) is None
    rank.sender.ended(b"")  # an acknowledgement
    rank.decode(200, req)
    assert rank.promoted(rank.find(req)) == window_at(512)


def test_a_window_that_sglang_frees_between_two_segments_is_replaced_by_a_later_one() -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(211, req := rank.start(300, 300))
    rank.sender.blocks = 1
    rank.decode(3, req)
    assert rank.find(req).checkpoints == (304,)
    req.kv.max_evicted_seqlen, rank.sender.blocks = 512 - WINDOW + BLOCK + 1, 1000
    rank.decode(40, req)
    assert rank.find(req).checkpoints == (544, 304)
    assert rank.promoted(rank.find(req)) == window_at(544)
    assert len(rank.sender.store) == 544 // BLOCK + 2 * rank.checkpoints.blocks


def test_a_snapshot_is_not_read_under_the_name_of_the_one_that_it_has_overwritten() -> None:
    rank = Rank(Slots.STATE)
    rank.decode(467, req := rank.start(300, 256))
    rank.exporter._sender.link = ShadowLink(1)  # a new session, in the step that reaches 768
    rank.sender.store.clear()
    rank.decode(30, req)
    assert rank.find(req).checkpoints == (768,)


def test_a_small_window_has_a_checkpoint_right_after_its_link_has_restarted() -> None:
    """As when the target is flushed later than this rank."""
    rank = Rank(Slots.WINDOW)
    rank.decode(5, req := rank.prefill(300))
    rank.sender.store.clear()
    rank.sender.link = ShadowLink(1)
    rank.decode(8, req)
    assert rank.promoted(rank.find(req)) == window_at(304)


@pytest.mark.parametrize(
    ("interval", "expected"), [(GRID, [(512, 320), (512, 368)]), (4 * GRID, [(512,), (512,)])], ids=["small", "large"]
)
def test_ranks_that_get_a_new_target_in_different_steps_choose_the_same_window(interval: int, expected: list) -> None:
    found = []
    for steps in (30, 70):
        rank = Rank(Slots.WINDOW)
        rank.checkpoints.interval_tokens = interval
        link, rank.sender.link = rank.sender.link, None
        rank.decode(steps, req := rank.start(300, 300))
        rank.sender.link = link
        rank.decode(230 - steps, req)
        found.append(rank.find(req).checkpoints)
    assert found == expected


def test_a_rank_whose_rows_another_sends_stores_only_checkpoints() -> None:
    rank = Rank(Slots.STATE, capacity=3, sends_rows=False)
    rank.decode(600, rank.start(300, 256))
    assert sorted(rank.sender.store.memory.view(np.int64)[:, 0]) == [256, 512, 768]


def test_checkpoints_count_in_the_budget_and_are_evictable_once_their_request_has_left() -> None:
    rank = Rank(Slots.WINDOW, capacity=50)  # enough for the rows of both requests
    first, second = rank.start(300, 300), rank.start(300, 300, row=1)
    rank.decode(20, first, second)
    assert rank.find(first) and not rank.find(second) and not rank.sender.store.evicted
    first.finished_reason = "length"
    rank.exporter.idle()
    assert rank.find(first)
    rank.decode(400, second)
    assert rank.find(second).checkpoints == (512, 336) and not rank.find(first)


def test_a_budget_without_capacity_for_the_checkpoints_covers_nothing() -> None:
    assert StoreBudget(Mock(), reserved=6).cover(b"a", [b"1", b"2"], 5) == 0
    assert StoreBudget(Mock(), reserved=6).cover(b"a", [b"1", b"2"], 7) == 1


def test_rounds_take_the_rows_first_and_the_checkpoint_with_its_window(monkeypatch: pytest.MonkeyPatch) -> None:
    rank = Rank(Slots.WINDOW)
    rank.decode(20, req := rank.start(300, 300))
    monkeypatch.setattr("sglang_kevlar.kv.replication.promotion_queue.INLINE_BYTES", 0)
    monkeypatch.setattr("sglang_kevlar.kv.replication.promotion_queue.ROUND_BYTES", 10 * BLOCK_BYTES)
    queue = PromotionQueue(rank.lookups(), BLOCK_BYTES, lambda: True)
    assert queue.add("request", rank.find(req)) == []
    rounds = [[(each.first, len(each.keys), each.checkpoints) for each in queue.end_step()[0].orders] for _ in range(2)]
    assert rounds == [[(0, 10, ())], [(10, 6, ()), (16, 3, (304,))]]
    assert queue.end_step()[1:] == ["request"] and not queue


@pytest.mark.parametrize(
    ("size_tokens", "tokens_per_s", "interval"),
    [(135, 40_000, 256), (4667, 15_000, 2048), (4667, 3000, 512), (4667, 10, 256), (16_000, None, 4096)],
)
def test_the_interval_follows_the_size_and_the_prefill(
    size_tokens: int, tokens_per_s: int | None, interval: int
) -> None:
    assert checkpoint_interval(size_tokens, GRID, 1 / tokens_per_s if tokens_per_s else 0.0) == interval


def test_a_context_pays_once_its_prefill_takes_longer_than_its_rows_and_its_checkpoint() -> None:
    payoff = Payoff(checkpoint_tokens=10_000)
    payoff.checked = Speeds(promotion_s=0.14, prefill_s=1.0)
    tokens = payoff.min_context(0.0)
    assert payoff.prefill_cost(tokens - 1) < 0.14 * (tokens + 10_000) <= payoff.prefill_cost(tokens)
