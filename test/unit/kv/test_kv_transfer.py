"""Both ends of SGLang's KV transfer between groups, with a fake of SGLang's sender and receiver."""

from __future__ import annotations

import os
import time
from array import array
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from sglang_cpu import torchvision_shim
from sglang_kevlar.core import clock

torchvision_shim.install()

from sglang.srt.disaggregation.base.conn import KVPoll  # noqa: E402

from sglang_kevlar.kv.disaggregation import incoming, rank, startup  # noqa: E402
from sglang_kevlar.kv.disaggregation.incoming import Incoming  # noqa: E402
from sglang_kevlar.kv.disaggregation.outgoing import Outgoing  # noqa: E402
from sglang_kevlar.kv.disaggregation.rank import MAX_TRANSFERS  # noqa: E402
from sglang_kevlar.kv.messages import TransferKvReq  # noqa: E402

PAGE = 4
POOL = 200
#: The last token is always computed, so the KV of 40 tokens (10 full pages) is requested.
TOKENS = array("q", range(100, 143))
ROOM = 77


class Tree:
    """A radix tree with one sequence. ``slots`` has the slot of each token."""

    def __init__(self, have: int) -> None:
        self.slots = torch.arange(1000, 1000 + have)
        self.locks = 0

    def supports_prefix_sharing(self) -> bool:
        return False

    def match_prefix(self, params: Any) -> Any:
        length = min(len(self.slots), len(params.key)) // PAGE * PAGE
        return SimpleNamespace(last_device_node=self, device_prefix_len=length, device_indices=self.slots[:length])

    def path_device_indices(self, node: Any) -> torch.Tensor:
        return self.slots

    def inc_lock_ref(self, node: Any) -> Any:
        self.locks += 1
        return SimpleNamespace(to_dec_params=lambda: None)

    def dec_lock_ref(self, node: Any, params: None) -> None:
        self.locks -= 1

    def insert(self, params: Any) -> None:
        assert len(params.key) == len(params.value) and params.prev_prefix_len == len(self.slots)
        self.slots = params.value


class Allocator:
    size = POOL

    def __init__(self) -> None:
        self.unused = list(range(POOL))

    def alloc(self, count: int) -> torch.Tensor | None:
        if count > len(self.unused):
            return None
        taken, self.unused = self.unused[:count], self.unused[count:]
        return torch.tensor(taken)

    def free(self, slots: torch.Tensor) -> None:
        assert not {*slots.tolist()} & {*self.unused}
        self.unused += slots.tolist()


class End:
    """SGLang's sender or receiver of one transfer."""

    def __init__(self, mgr: Any, bootstrap_addr: str, bootstrap_room: int) -> None:
        self.state = KVPoll.WaitingForInput
        self.calls: list[Any] = []
        self.bootstrap_infos = [None]
        self.had = 0
        mgr.ends.append(self)

    def poll(self) -> int:
        return self.state

    def pop_decode_prefix_len(self) -> int:
        return self.had

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **kwargs: self.calls.append((name, *args, kwargs) if kwargs else (name, *args))


class World:
    def __init__(self, have: int = 0) -> None:
        self.tree, self.allocator = Tree(have), Allocator()
        self.passes_ended, self.acknowledged = True, False
        #: the status that the slowest other rank reports for each transfer
        self.others = 10**9
        self.failures: list[str] = []
        self.manager = SimpleNamespace(
            ends=[],
            failure_records={},
            try_ensure_parallel_info=lambda address: address == "there",
            is_abort_release_safe=lambda room, ranks: self.acknowledged,
            clear_deferred_abort_state=lambda room: None,
            conclude_failure=lambda bootstrap_room, failure_reason: self.failures.append(failure_reason),
        )
        self.rank = rank.TransferRank(
            self.manager, self.tree, self.allocator, PAGE, lambda: lambda: self.passes_ended,
            lambda numbers: np.minimum(numbers, self.others),
        )  # fmt: skip

    @property
    def end(self) -> End:
        return self.manager.ends[-1]

    def called(self) -> list[str]:
        return [call[0] for call in self.end.calls]


def order(source: str = "there") -> TransferKvReq:
    return TransferKvReq(rid="a", extra_key=None, cache_salt="salt", tokens=TOKENS, source=source, room=ROOM)


class ReceivingGroup(World):
    """The receiving group of a transfer."""

    def __init__(self, have: int = 0, source: str = "there") -> None:
        super().__init__(have)
        self.group = Incoming(self.rank, End, release_after=20.0)
        self.group.add(order(source))

    def poll(self) -> list[int]:
        for transfer in self.group._transfers:
            transfer.receiver.exception()  # waits until the receiver has contacted the source group
        return [answer.missing for answer in self.group.poll()]

    def arrive(self, tokens: int, room: int = ROOM) -> None:
        [call] = [call for call in self.end.calls if call[0] == "send_metadata"]
        self.rank.notes.write(call[2], room, tokens)
        self.end.state = KVPoll.Success


@pytest.mark.parametrize(("have", "eagle"), [(0, False), (12, False), (12, True)])
def test_received_kv_is_inserted_into_the_radix_tree(have: int, eagle: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """With EAGLE the key has one more token, and the amount of KV is the same."""
    monkeypatch.setattr(Tree, "tree_core", SimpleNamespace(is_eagle=eagle), raising=False)
    world = ReceivingGroup(have)
    assert len(world.group._transfers[0].key.token_ids) == 40 + eagle
    assert world.poll() == [] and len(world.group) == 1
    _, (_, pages, _, _, said) = world.end.calls
    assert pages.dtype == np.int32, "SGLang reads these numbers as such"
    assert len(pages) == (40 - have) // PAGE and said == {"decode_prefix_len": have}
    world.arrive(24)
    assert world.poll() == [16 - have] and not len(world.group)
    assert len(world.tree.slots) == have + 24 and not world.tree.locks
    assert sorted([*world.allocator.unused, *world.tree.slots[have:].tolist()]) == list(range(POOL))
    assert world.called()[-1] == "clear" and len(world.rank.notes._free) == MAX_TRANSFERS


@pytest.mark.parametrize("computed", [8, 40])
def test_kv_computed_during_the_transfer_is_not_stored_twice(computed: int) -> None:
    world = ReceivingGroup()
    world.poll()
    world.tree.slots = torch.arange(1000, 1000 + computed)
    world.arrive(40)
    assert world.poll() == [0]
    assert len(world.tree.slots) == 40 and len(world.allocator.unused) == POOL - 40 + computed


def test_the_receiver_waits_for_running_forward_passes_and_for_the_other_ranks() -> None:
    world = ReceivingGroup()
    world.passes_ended = False
    assert world.poll() == [] and world.called() == ["init"]
    world.passes_ended = True
    world.poll()
    world.arrive(40)
    world.others = incoming._RUNNING
    assert world.poll() == [] and not len(world.tree.slots)
    world.others = incoming._RUNNING + 36
    assert world.poll() == [4] and len(world.tree.slots) == 36


def test_nothing_is_received_if_the_pool_is_full_or_the_kv_is_already_cached() -> None:
    world = World()
    world.allocator.unused = []
    group = Incoming(world.rank, End, 20.0)
    group.add(order())
    world.tree.slots = torch.arange(44)
    group.add(order())
    assert len(group) and [(answer.missing, answer.was_full) for answer in group.poll()] == [(40, True), (0, False)]
    group._connector.shutdown()
    assert not world.tree.locks and len(world.rank.notes._free) == MAX_TRANSFERS
    assert [[call[0] for call in end.calls] for end in world.manager.ends] == 2 * [["init", "abort", "clear"]]


@pytest.mark.parametrize("how", ["acknowledged", "in time"])
def test_slots_stay_allocated_while_a_failed_sender_may_write(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    world = ReceivingGroup()
    world.poll()
    world.end.state = KVPoll.Failed
    assert world.poll() == [40] and "ensure_abort_notified" in world.called()
    assert world.poll() == [] and len(world.group) and len(world.allocator.unused) == POOL - 40
    if how == "acknowledged":
        world.acknowledged = True
    else:
        now = time.monotonic()
        monkeypatch.setattr(clock, "monotonic", lambda: now + 21)
    assert world.poll() == [] and not len(world.group)
    assert len(world.allocator.unused) == POOL and not world.tree.locks


def test_hanging_transfers_leave_capacity_for_the_groups_own_requests() -> None:
    """The frontend retries while SGLang's transfer hangs. Once that transfer has failed, the lack of capacity is
    attributed to the failure."""
    world = ReceivingGroup()
    for _ in range(4):
        world.group.add(order())
    answers = world.group.poll()
    assert [(answer.missing, answer.was_full) for answer in answers] == 3 * [(40, True)]
    assert len(world.allocator.unused) == POOL - 80
    world.poll()
    world.manager.ends[0].state = KVPoll.Failed
    world.poll()
    world.group.add(order())
    assert [answer.was_full for answer in world.group.poll()] == [False]
    world.allocator.size = 60
    alone = Incoming(world.rank, End, 20.0)
    alone.add(order())
    assert len(alone._transfers) == 1, "a request that needs more than that comes alone"


def test_slots_are_freed_without_delay_if_the_source_is_unreachable() -> None:
    world = ReceivingGroup(source="nobody")
    assert world.poll() == [40] and world.poll() == []
    assert not len(world.group) and len(world.allocator.unused) == POOL


def test_metadata_of_another_transfer_fails_the_transfer() -> None:
    world = ReceivingGroup()
    world.poll()
    world.arrive(40, room=ROOM + 1)
    assert world.poll() == [40] and not len(world.tree.slots)


def test_an_incoming_transfer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ReceivingGroup()
    world.poll()
    now = time.monotonic()
    monkeypatch.setattr(clock, "monotonic", lambda: now + rank.TRANSFER_TIMEOUT_S + 1)
    assert world.poll() == [40]


class SendingGroup(World):
    """The sending group of a transfer."""

    def __init__(self, have: int = 40, running: Any = None) -> None:
        super().__init__(have)
        self.group = Outgoing(self.rank, End, "here", lambda rid: running)
        self.group.add(order())


def test_only_pages_that_the_receiver_lacks_are_sent() -> None:
    world = SendingGroup()
    world.end.state = KVPoll.Bootstrapping
    assert world.group.poll() == [] and not world.end.calls and world.tree.locks == 1
    world.end.state, world.end.had = KVPoll.WaitingForInput, 8
    world.group.poll()
    (_, pages, note), (_, sent) = world.end.calls
    assert pages == 8 and sent.tolist() == [page // PAGE for page in range(1008, 1040, PAGE)] and sent.dtype == np.int32
    assert world.rank.notes.read(note, ROOM) == 32
    world.end.state = KVPoll.Success
    world.group.poll()
    assert not len(world.group) and not world.tree.locks and len(world.rank.notes._free) == MAX_TRANSFERS


def test_the_sender_reports_a_failure_if_it_has_no_kv() -> None:
    world = SendingGroup(have=0)
    world.group.poll()
    assert world.failures == ["no KV to send"]


def test_the_sender_aborts_if_no_receiver_connects_before_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    world = SendingGroup()
    now = time.monotonic()
    world.end.state = KVPoll.Bootstrapping
    monkeypatch.setattr(clock, "monotonic", lambda: now + rank.TRANSFER_TIMEOUT_S + 1)
    world.group.poll()
    assert world.called() == ["abort", "clear"] and not len(world.group) and not world.tree.locks


def test_the_number_of_concurrent_transfers_is_bounded() -> None:
    world = SendingGroup()
    for _ in range(MAX_TRANSFERS):
        world.group.add(order())
    assert len(world.group) == MAX_TRANSFERS


def test_a_long_output_is_inserted_into_the_radix_tree_before_sending(monkeypatch: pytest.MonkeyPatch) -> None:
    kept: list[tuple[list[int], int]] = []
    req = SimpleNamespace(
        origin_input_ids=TOKENS[:20], output_ids=TOKENS[20:], skip_radix_cache_insert=False, finished=lambda: False
    )
    monkeypatch.setattr(
        Tree,
        "checkpoint",
        lambda self, req, up_to: kept.append(([*req.full_untruncated_fill_ids], up_to)),
        raising=False,
    )
    SendingGroup(have=36, running=req)
    assert not kept
    SendingGroup(have=20, running=req)
    assert kept == [([*TOKENS], len(TOKENS) - 1)]


@pytest.mark.parametrize(("write", "hold"), [(None, 60), ("5", 60), ("90", 180)])
def test_mooncake_is_configured_before_loading_and_slots_outlast_its_write_timeout(
    write: str | None, hold: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", {"SGLANG_HOST_IP": "::1", **({"MC_TRANSFER_TIMEOUT": write} if write else {})})
    read: dict[str, str] = {}
    monkeypatch.setattr(startup.mooncake, "load", lambda host: read.update(os.environ))
    for name in ("init_mooncake_transfer_engine", "get_device", "get_disagg"):
        monkeypatch.setattr(startup, name, lambda **_: SimpleNamespace(gpu_id=0, disaggregation_ib_device=None))
    startup._start_mooncake("::1", tcp=True)
    assert read["MC_DISABLE_METACACHE"] == "1" and read["MC_FORCE_TCP"] == "1"
    assert int(os.environ["SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT"]) == hold
