"""Which KV blocks the `Exporter` sends to the shadow, and when. The pool, the sender and the requests are fakes."""

from __future__ import annotations

import gc
import sys
from array import array
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from kevlar_testing.fakes.scheduler_fakes import TextRequest
from sglang_kevlar.kv.common.keys import KeyChain, belong, root_key
from sglang_kevlar.kv.replication.exporter import DECODE_INTERVAL_STEPS, LARGE_BATCH_SIZE, Exporter
from sglang_kevlar.kv.replication.link_state import MAX_RESENDS, SentSequence, ShadowLink, Span
from sglang_kevlar.kv.replication.protocol import ShadowCounters

BLOCK = 16
CONTENT = "weights"
#: name, first token, row
CASES = [("a", 0, 0), ("b", 100, 1)]
#: name, the token after the shared prefix, its count, row
PAIR = [("long", 500, 64, 0), ("short", 501, 32, 1)]


class Rows:
    """A pool in which the KV of slot s is s."""

    token_bytes = 8
    capacity_tokens = 4096

    def read(self, slots: torch.Tensor) -> list[int]:
        return slots.tolist()


class Sender:
    def __init__(self) -> None:
        self.link: ShadowLink | None = ShadowLink(1 << 20)
        self.min_free_blocks = 16
        self.blocks = 1000
        self.waiting_tokens = 0
        #: by key: the slots of the block
        self.sent: dict[bytes, list[int]] = {}
        self.order: list[bytes | None] = []
        self.ended_requests: list[bytes] = []
        self.origin: tuple[str | None, str | None] = (None, None)

    def free_blocks(self) -> int:
        return self.blocks if self.link is not None else 0

    def queue(self, spans: list[Span], rows: list[int]) -> None:
        first = 0
        for sequence, begin, last in spans:
            self._send(sequence, begin, last, rows, first)
            first += (last - begin) * BLOCK

    def _send(self, sequence: SentSequence, begin: int, last: int, rows: list[int], first: int) -> None:
        keys = sequence.chain.keys[begin:last]
        assert sequence.link is not None and sequence.link is self.link and 0 < len(keys) <= self.blocks
        self.blocks -= len(keys)
        self.link.known.update(keys)
        for i, key in enumerate(keys):
            at = first + i * BLOCK
            assert key not in self.sent, "sent twice"
            self.sent[key] = rows[at : at + BLOCK]
        tokens = sequence.tokens[begin * BLOCK : last * BLOCK].tobytes()
        assert belong(keys, [sequence.chain.parent_of(begin), *keys[:-1]], tokens) and sequence.origin == self.origin
        if sequence.runs:
            self.link.running.add(sequence.request)
        self.order.append(sequence.request if sequence.runs else None)

    def ended(self, request: bytes) -> None:
        if self.link is not None and request in self.link.running:
            self.link.running.remove(request)
            self.ended_requests.append(request)

    def lose(self, *keys: bytes) -> None:
        assert self.link is not None
        for key in keys:
            self.link.known.discard(key)
            del self.sent[key]


class Tree:
    """A radix tree that has exactly the sequences in `cached`."""

    def __init__(self) -> None:
        self.cached: dict[tuple[int, ...], list[int]] = {}
        self.tree_core = self

    def match_full_device_prefix(self, key: Any) -> tuple[int, Any, None]:
        slots = self.cached.get(tuple(key.token_ids), [])
        return len(slots), slots, None

    def root_node_handle(self, _: Any) -> None:
        return None

    def collect_full_device_indices(self, slots: Any, _: Any) -> torch.Tensor:
        return torch.tensor(slots)


class World:
    def __init__(self, min_context: int = 32, **options: Any) -> None:
        self.sender = Sender()
        self.tree = Tree()
        self.counters = ShadowCounters()
        self.table = torch.arange(8 * 512).view(8, 512)
        self.exporter = Exporter(
            Rows(), BLOCK, self.table, self.tree, self.sender, min_context, self.counters, **options
        )  # type: ignore[arg-type]
        self.exporter.set_content(CONTENT)

    def request(self, name: str, prompt: list[int], row: int, **fields: Any) -> Any:
        plain = dict.fromkeys(
            ("input_embeds", "positional_embed_overrides", "multimodal_inputs", "beam_group", "session")
        )
        req = TextRequest(
            rid=name,
            origin_input_ids=array("q", prompt),
            output_ids=array("q"),
            extra_key=None,
            cache_salt=None,
            skip_radix_cache_insert=False,
            is_retracted=False,
            kv=SimpleNamespace(holds_kv=True, req_pool_idx=row),
            sampling_params=SimpleNamespace(custom_params=None),
            **plain,
        )
        for key, value in fields.items():
            setattr(req, key, value)
        self.exporter.begin(req)
        return req

    def prefill(self, *reqs: Any) -> None:
        mode = SimpleNamespace(is_decode=lambda: False, is_extend=lambda: True)
        lengths = [len(req.origin_input_ids) for req in reqs]
        batch: Any = SimpleNamespace(reqs=reqs, forward_mode=mode, prefix_lens=[0] * len(reqs), extend_lens=lengths)
        self.exporter.before_result(batch)
        for req in reqs:
            req.output_ids.append(1)

    def decode(self, steps: int, *reqs: Any, last: bool = False) -> None:
        mode = SimpleNamespace(is_decode=lambda: True, is_extend=lambda: False)
        batch: Any = SimpleNamespace(reqs=reqs, forward_mode=mode)
        for step in range(steps):
            self.exporter.before_result(batch)
            for req in reqs:
                req.output_ids.append(1)
                if last and step == steps - 1:
                    req.finished_reason = "length"
        if last:
            self.exporter.idle()

    def keys(self, req: Any, content: str = CONTENT) -> list[bytes]:
        tokens = req.origin_input_ids + req.output_ids[:-1]
        chain = KeyChain(root_key(content, req.extra_key, req.cache_salt), BLOCK)
        chain.grow(tokens[: len(tokens) // BLOCK * BLOCK])
        return chain.keys

    def assert_holds(self, req: Any, blocks: int) -> None:
        keys = self.keys(req)[:blocks]
        row = self.table[req.kv.req_pool_idx]
        for i, key in enumerate(keys):
            assert self.sender.sent[key] == row[i * BLOCK : (i + 1) * BLOCK].tolist()
        assert len(keys) == blocks


@pytest.fixture
def world() -> World:
    return World()


def test_prefilled_and_decoded_blocks_are_sent_with_their_own_kv(world: World) -> None:
    req = world.request("a", list(range(100, 140)), row=3)
    world.prefill(req)
    world.assert_holds(req, 2)
    world.decode(DECODE_INTERVAL_STEPS * 3, req)
    world.assert_holds(req, 63 // BLOCK)
    assert world.sender.order[0] == b"a"


def test_a_shared_prefix_is_sent_once(world: World) -> None:
    one = world.request("a", list(range(64)), row=0)
    other = world.request("b", [*range(48), *range(500, 540)], row=1)
    world.prefill(one, other)  # the sender of this test fails on a key that is sent twice
    assert world.counters.saved_tokens == 48
    assert len(world.sender.sent) == 4 + 2


def test_the_longest_request_is_sent_first_and_the_rest_when_the_window_has_space(world: World) -> None:
    short, long = world.request("s", list(range(48)), row=0), world.request("l", list(range(600, 680)), row=1)
    world.sender.blocks = 6
    world.prefill(short, long)
    assert world.sender.order == [b"l", b"s"]
    world.assert_holds(long, 5)
    assert world.counters.lag_tokens == 2 * BLOCK
    world.sender.blocks = 100
    world.decode(DECODE_INTERVAL_STEPS, short, long)
    world.assert_holds(short, 3)


@pytest.mark.parametrize(
    "fields",
    [
        {"input_embeds": [0.0]},
        {"session": object()},
        {"skip_radix_cache_insert": True},
        {"sampling_params": SimpleNamespace(custom_params={"kevlar_shadow": False})},
    ],
)
def test_unsupported_and_opted_out_requests_are_not_replicated(world: World, fields: dict[str, Any]) -> None:
    req = world.request("a", list(range(100)), row=0, **fields)
    world.prefill(req)
    world.decode(DECODE_INTERVAL_STEPS, req, last=True)
    assert not world.sender.sent


def test_a_context_is_not_sent_until_it_has_the_minimum_length(world: World) -> None:
    req = world.request("a", list(range(20)), row=0)
    world.prefill(req)
    assert not world.sender.sent
    world.decode(DECODE_INTERVAL_STEPS * 2, req)
    world.assert_holds(req, 2)


def test_the_last_blocks_of_a_finished_request_are_copied_from_the_radix_tree(world: World) -> None:
    req = world.request("a", list(range(70)), row=2)
    world.prefill(req)
    slots = [3000 + i for i in range(80)]
    world.tree.cached[tuple([*range(70), *[1] * 10])] = slots
    world.decode(11, req, last=True)
    assert world.sender.ended_requests == [b"a"]
    world.assert_holds(req, 4)
    # The last tokens completed the fifth block, so the block was copied from its slots in the radix tree.
    assert world.sender.sent[world.keys(req)[4]] == slots[64:80]


def test_requests_that_finish_in_one_step_share_one_copy(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    reqs = [world.request(str(row), [row] * 47, row=row) for row in range(3)]
    world.prefill(*reqs)
    for row in range(3):
        world.tree.cached[(*[row] * 47, 1)] = world.table[row, :48].tolist()
    reads: list[int] = []
    monkeypatch.setattr(Rows, "read", lambda _, slots: reads.append(len(slots)) or slots.tolist())
    world.decode(1, *reqs, last=True)
    assert reads == [3 * BLOCK]
    for req in reqs:
        world.assert_holds(req, 3)


def test_a_new_target_gets_the_kv_of_running_and_finished_requests(world: World) -> None:
    done, running = world.request("d", list(range(64)), row=0), world.request("r", list(range(700, 760)), row=1)
    world.prefill(done, running)
    world.tree.cached[tuple(range(64))] = list(range(64))
    world.decode(1, done, last=True)
    world.sender.link, world.sender.sent = None, {}
    world.decode(DECODE_INTERVAL_STEPS, running)
    assert not world.sender.sent
    world.sender.link = ShadowLink(1 << 20)
    world.decode(DECODE_INTERVAL_STEPS, running)
    world.exporter.idle()
    world.assert_holds(done, 4)
    world.assert_holds(running, 4)


def test_blocks_that_the_target_lost_are_resent_up_to_a_limit(world: World) -> None:
    req = world.request("a", list(range(64)), row=0)
    world.prefill(req)
    for _ in range(MAX_RESENDS):
        world.sender.lose(*world.keys(req)[2:])
        world.decode(DECODE_INTERVAL_STEPS * 2, req)
        world.assert_holds(req, len(world.keys(req)))
    world.sender.lose(*world.keys(req)[2:])
    world.decode(DECODE_INTERVAL_STEPS * 6, req)
    assert world.keys(req)[2] not in world.sender.sent


def test_the_end_of_a_request_is_sent_once_and_only_if_it_was_replicated(world: World) -> None:
    short = world.request("s", list(range(20)), row=0)
    long = world.request("l", list(range(100, 164)), row=1)
    world.prefill(short, long)
    world.decode(1, short, long, last=True)
    assert world.sender.ended_requests == [b"l"]
    del long
    world.exporter.idle()
    assert world.sender.ended_requests == [b"l"]


def test_a_request_that_is_garbage_collected_is_reported_as_ended(world: World) -> None:
    """After an abort in the queue (after a retraction) or between two chunks, no result of the request is processed."""
    req = world.request("a", list(range(64)), row=0)
    world.prefill(req)
    req.kv.holds_kv = False
    del req
    gc.collect()
    world.exporter.idle()
    assert world.sender.ended_requests == [b"a"]


def test_a_lagging_request_catches_up_as_soon_as_the_window_has_space(world: World) -> None:
    """A large decode batch produces more KV in eight steps than the window holds."""
    req = world.request("a", list(range(32 * BLOCK)), row=0)
    world.sender.blocks = 4
    world.prefill(req)
    world.assert_holds(req, 4)
    enough = world.sender.min_free_blocks
    for room, holds in ((enough - 1, 4), (enough, 4 + enough), (28 - enough, 4 + enough)):
        world.sender.blocks = room
        world.decode(1, req)
        assert len(world.sender.sent) == holds
    world.sender.blocks = 100
    world.decode(1, req)
    world.assert_holds(req, 32)


@pytest.mark.parametrize("fields", [{}, {"skip_radix_cache_insert": True}], ids=["replicated", "not replicated"])
def test_requests_without_a_new_block_cost_no_call(fields: dict[str, Any]) -> None:
    def calls(batch_size: int) -> int:
        world = World()
        reqs = [world.request(str(number), [number] * 4 * BLOCK, row=0, **fields) for number in range(batch_size)]
        world.prefill(*reqs)
        events: list[str] = []
        sys.setprofile(
            lambda frame, event, _: events.append(event) if "sglang_kevlar" in frame.f_code.co_filename else None
        )
        try:
            world.decode(DECODE_INTERVAL_STEPS, *reqs)
        finally:
            sys.setprofile(None)
        assert world.counters.running_tokens == batch_size * (4 * BLOCK + DECODE_INTERVAL_STEPS)
        return events.count("call")

    gc.collect()
    assert calls(200) == calls(1) <= 2 * DECODE_INTERVAL_STEPS + 12


def test_the_backlog_of_finished_requests_is_bounded_by_the_pool_capacity(world: World) -> None:
    world.sender.blocks = 0
    count = Rows.capacity_tokens // 64 + 20
    for number in range(count):
        req = world.request(f"r{number}", list(range(number * 100, number * 100 + 64)), row=number % 8)
        world.prefill(req)
        world.decode(1, req, last=True)
    waiting = list(world.exporter._behind)
    assert len(waiting) == Rows.capacity_tokens // 64
    assert [sequence.request for sequence in waiting][-1] == f"r{count - 1}".encode()
    assert world.counters.dropped_tokens == 20 * 64


def test_a_finished_request_is_dropped_if_the_target_keeps_losing_its_blocks(world: World) -> None:
    world.sender.blocks = 0
    req = world.request("a", list(range(160)), row=0)
    world.prefill(req)
    world.tree.cached[tuple(range(160))] = list(range(160))
    world.decode(1, req, last=True)
    world.sender.min_free_blocks = 1
    sent = 0
    for _ in range(20):
        world.sender.blocks = 4  # fewer than the request has, so it is sent in parts
        world.exporter.idle()
        sent += len(world.sender.sent)
        world.sender.lose(*list(world.sender.sent))
    assert sent == 4 * (1 + MAX_RESENDS)
    assert not world.exporter._behind and world.counters.dropped_tokens == 160


def test_a_finished_request_is_resent_in_full_if_the_target_lost_its_prefix(world: World) -> None:
    req = world.request("a", list(range(64)), row=0)
    world.prefill(req)
    world.sender.lose(*world.keys(req))
    world.tree.cached[tuple(range(64))] = list(range(64))
    world.decode(1, req, last=True)
    world.assert_holds(req, 4)


def test_export_is_retried_after_running_out_of_memory(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    running, finished = (world.request(name, list(range(start, start + 64)), row=row) for name, start, row in CASES)
    with monkeypatch.context() as without:
        without.setattr(Rows, "read", lambda *_: None)
        world.prefill(running, finished)
        world.exporter._not_before = 0.0
        world.tree.cached[tuple(range(100, 164))] = world.table[1, :64].tolist()
        world.decode(1, finished, last=True)
    assert world.sender.sent == {} and world.sender.link is not None and not world.sender.link.known
    world.exporter.idle()
    assert world.sender.sent == {}, "it is not tried at every step"
    world.exporter._not_before = 0.0
    world.decode(8, running)
    world.assert_holds(running, 4)
    world.assert_holds(finished, 4)


def test_failed_copies_do_not_count_against_the_resend_limit(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of two requests with a shared prefix, the shorter one relies on the copy of the longer one."""
    shared = list(range(64))
    long, short = (world.request(name, shared + [number] * more, row) for name, number, more, row in PAIR)
    with monkeypatch.context() as without:
        without.setattr(Rows, "read", lambda *_: None)
        for _ in range(2 * MAX_RESENDS):
            world.exporter._not_before = 0.0
            world.decode(8, long, short)
    assert world.counters.saved_tokens == 0
    assert world.counters.lag_tokens == sum(len(world.keys(req)) * BLOCK for req in (long, short))
    world.exporter._not_before = 0.0
    world.decode(8, long, short)
    for req in (long, short):
        assert set(world.keys(req)) <= world.sender.sent.keys()


def test_kv_of_other_weights_is_not_sent(world: World) -> None:
    running, finished = (world.request(name, list(range(start, start + 64)), row=row) for name, start, row in CASES)
    world.sender.blocks = 0
    world.prefill(running, finished)
    world.tree.cached[tuple(range(100, 164))] = world.table[1, :64].tolist()
    world.decode(1, finished, last=True)
    world.sender.blocks = 100
    world.exporter.set_content("")
    during_update = world.request("c", list(range(200, 264)), row=2)
    world.prefill(during_update)
    world.exporter.set_content("new weights")
    world.decode(DECODE_INTERVAL_STEPS, running, during_update)
    world.exporter.idle()
    assert not world.sender.sent
    new = world.request("d", list(range(300, 364)), row=3)
    world.prefill(new)
    assert list(world.sender.sent) == world.keys(new, "new weights")


def test_a_finished_request_that_was_evicted_before_its_export_counts_as_dropped(world: World) -> None:
    req = world.request("a", list(range(64)), row=0)
    world.sender.blocks = 0
    world.prefill(req)
    world.decode(1, req, last=True)
    world.sender.blocks = 100
    world.exporter.idle()
    assert not world.sender.sent and world.counters.dropped_tokens == 64


def test_a_lagging_request_still_catches_up_after_the_prefill_of_another(world: World) -> None:
    behind, new = world.request("a", list(range(32 * BLOCK)), row=0), world.request("b", [7] * 64, row=1)
    world.sender.blocks = 4
    world.prefill(behind)
    world.sender.blocks = 4
    world.prefill(new)
    world.sender.blocks = 100
    world.decode(1, behind)
    world.assert_holds(behind, 32)


def test_alternating_microbatches_of_a_pipeline_are_all_exported():
    world = World(microbatches=2)
    reqs = [world.request(name, list(range(first, first + 64)), row) for name, first, row in CASES]
    for req in reqs:
        world.prefill(req)
    for _ in range(4 * BLOCK + DECODE_INTERVAL_STEPS):
        for req in reqs:
            world.decode(1, req)
    assert [req.kevlar_sequence.sent for req in reqs] == [8, 8]


def test_a_request_that_finishes_between_two_exports_is_ended_and_completed_by_the_second(world: World) -> None:
    short, long = world.request("s", [7] * 47, row=0), world.request("l", [8] * 64, row=1)
    world.prefill(short, long)
    world.decode(1, short, long)
    short.finished_reason, world.tree.cached[(*[7] * 47, 1)] = "length", world.table[0, :48].tolist()
    world.decode(DECODE_INTERVAL_STEPS - 1, long)
    assert world.sender.ended_requests == [b"s"]
    world.assert_holds(short, 3)


def test_a_rank_that_only_prefills_keeps_no_request_that_has_left(world: World) -> None:
    for number in range(100):
        req = world.request(str(number), [number] * 32, row=0)
        world.prefill(req)
        req.kv.holds_kv, req.finished_reason = False, "length" if number % 2 else None
    assert len(world.exporter._running) == 1 and len(world.sender.ended_requests) == 99


@pytest.mark.parametrize("batch_size", [1, LARGE_BATCH_SIZE])
def test_less_than_two_blocks_of_a_request_are_ever_left_unsent(world: World, batch_size: int) -> None:
    reqs = [world.request(str(number), [number] * (33 + number), row=0) for number in range(batch_size)]
    world.prefill(*reqs)
    for _ in range(10 * BLOCK):
        world.decode(1, *reqs)
        unsent = [len(req.origin_input_ids + req.output_ids) - req.kevlar_sequence.sent * BLOCK for req in reqs]
        assert max(unsent) <= 2 * BLOCK - 4, "the rest is for the steps that pass during the transit"


def test_a_request_is_completed_although_its_rank_has_waited_for_another_dp_rank(world: World) -> None:
    req = world.request("a", [7] * 47, row=0)
    world.prefill(req)
    world.exporter.before_result(SimpleNamespace(reqs=[]))
    world.tree.cached[(*[7] * 47, 1)] = world.table[0, :48].tolist()
    world.decode(1, req, last=True)
    assert world.sender.ended_requests == [b"a"]
    world.assert_holds(req, 3)


def test_the_counters_show_a_backlog_until_a_finished_request_is_copied(world: World) -> None:
    req = world.request("a", list(range(64)), row=0)
    world.tree.cached[tuple(range(64))] = list(range(64))
    world.sender.blocks = 0
    world.prefill(req)
    assert world.counters.has_backlog
    world.decode(1, req, last=True)
    assert world.counters.has_backlog and world.exporter.is_catching_up
    world.sender.blocks = 100
    world.exporter.idle()
    assert not (world.counters.has_backlog or world.exporter.is_catching_up)


def test_the_work_for_a_next_turn_hardly_grows_with_its_cached_tokens() -> None:
    def lines_run(cached_blocks: int) -> int:
        world, context = World(), list(range(cached_blocks * BLOCK))
        world.table = torch.arange(len(context) + 4 * BLOCK).view(1, -1)
        world.exporter = Exporter(Rows(), BLOCK, world.table, world.tree, world.sender, 32, world.counters)
        world.exporter.set_content(CONTENT)
        world.exporter._finished_limit = world.sender.blocks = 10**6
        first = world.request("first", context, row=0)
        world.prefill(first)
        world.decode(1, first, last=True)
        turn, events = world.request("next", context + [7] * 2 * BLOCK, row=0), []

        def trace(frame: Any, event: str, _: Any) -> Any:
            events.append(event)
            return trace if "sglang_kevlar" in frame.f_code.co_filename else None

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            world.prefill(turn)
            world.decode(1, turn, last=True)
        finally:
            sys.settrace(before)
        assert len(world.sender.sent) == cached_blocks + 2
        return events.count("line")

    assert lines_run(4096 + 128) - lines_run(128) < 4096 // 8
