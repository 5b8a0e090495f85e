"""The stores stay within the host's memory: by the preparation's sums, and by what is available while they run."""

from __future__ import annotations

import os
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.fakes.shadow_world import LAYOUT
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.preparation import host_budget
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.host_memory import GIB, INDEX_BYTES, Allowance, allowance
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run
from sglang_kevlar.kv.replication.rank import Place
from sglang_kevlar.kv.replication.store import RELEASE_BLOCKS, ShadowStore
from sglang_kevlar.kv.transport import checksums

BLOCK_BYTES = 8192


def budget(free_gib, groups=1, tp_size=8, **flags):
    view = {"enable_hierarchical_cache": "hicache" in str(flags), "hicache_size": 0, "cpu_offload_gb": 0}
    view |= {"hicache_host_memory_fraction": None, "hicache_ratio": 2.0, "tp_size": tp_size, "pp_size": 1}
    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=groups)), tp_size=tp_size, on_device=True)
    return host_budget(launch, SimpleNamespace(**view | flags), free_gib * GIB)


@pytest.mark.parametrize(
    "crowded",
    [
        budget(512, hicache_host_memory_fraction=0.8),
        budget(2000, groups=2, tp_size=4, hicache_host_memory_fraction=0.4),
        budget(512, hicache_size=25),
        budget(512, hicache_ratio=3.0).with_pool(16 * GIB),
        budget(512, cpu_offload_gb=50),
    ],
)
def test_by_default_the_stores_get_what_hicache_and_offloading_leave_and_a_quarter_at_most(crowded):
    assert sum(crowded[1:]) + crowded.for_stores == crowded.free
    assert 0 < crowded.for_stores < budget(crowded.free // GIB).for_stores == crowded.free / 4


@pytest.mark.parametrize(
    ("flags", "hicache_gib"), [({"hicache_ratio": 3.0}, 8 * 3 * 16), ({"hicache_size": 25}, 186.3)]
)
def test_a_rank_subtracts_the_hicache_that_a_ratio_of_its_pool_sizes(flags, hicache_gib):
    kv = Part("KV", Slots.FULL, [torch.empty(1 << 20, 8 << 10, dtype=torch.uint8, device="meta")] * 2)
    rows = PoolRows(Description([kv], 1 << 20, torch.bfloat16))
    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1)), tp_size=8)
    launch = msgspec.structs.replace(launch, host_budget=budget(512, **flags)._asdict())
    layout = msgspec.structs.replace(LAYOUT, rows=rows.row_bytes)
    place = Place(launch, None, 0, 1, 0, rows, layout)
    left = place.host_budget.left
    assert place.host_budget.hicache / GIB == pytest.approx(hicache_gib, abs=0.1) and 0 < left < 128 * GIB
    assert place.store_blocks == left // 8 // (layout.block_bytes + INDEX_BYTES)


def test_a_given_size_that_cannot_fit_is_warned_of_with_the_sums():
    crowded = budget(512, hicache_host_memory_fraction=0.8)
    assert crowded.warning(8, 6) == ""
    assert crowded.warning(8, 16).startswith(
        "--shadow-memory 16: 8 store(s) may take 128.0 GiB, but only 52.4 GiB of host memory are left (512.0 free, "
        "less 32.0 for ranks, 8.0 for pinned memory, 409.6 for HiCache, 10.0 for SGLang's reserve)"
    )


class Store(ShadowStore):
    def __init__(self, capacity):
        self.file = open(os.memfd_create("store"))  # noqa: SIM115
        os.ftruncate(self.file.fileno(), capacity * BLOCK_BYTES)
        super().__init__(capacity, BLOCK_BYTES, self.file.fileno())

    @property
    def used(self):
        """In blocks, as the kernel counts."""
        return os.fstat(self.descriptor).st_blocks * 512 // BLOCK_BYTES

    def add(self, name, blocks, is_running):
        keys = [f"{name} {number}".encode().rjust(16) for number in range(blocks)]
        data, run = (
            np.ones((blocks, BLOCK_BYTES), np.uint8),
            Run(blocks, None, (None, None), keys[0] * is_running or None),
        )
        fields = {"keys": keys, "checksums": checksums(data), "tokens": bytes(blocks)}
        self.put(ParcelMessage(session="", sequence=0, offset=0, runs=[run], **fields), data)
        return keys

    def allow(self, finished, running):
        self.follow_allowance(Allowance(*(blocks * (BLOCK_BYTES + INDEX_BYTES) for blocks in (finished, running))))
        check_invariants(self)


def test_without_an_allowance_new_kv_replaces_that_of_finished_requests():
    store = Store(100)
    old = store.add("old", 10, is_running=False)
    store.allow(finished=0, running=5)
    running = store.add("running", 20, is_running=True)
    assert (store.count(old), store.count(running), store.used) == (0, 15, 15)
    assert store.count(store.add("finished", 5, is_running=False)) == 0
    assert (store.capacity(), store.capacity(for_running=True)) == (10, 15)


def test_finished_requests_are_given_back_first_and_pinned_blocks_never():
    store = Store(100)
    finished, running, pinned = (store.add(name, 10, name == "running") for name in ("finished", "running", "pinned"))
    slots = store.pin(pinned)
    store.allow(finished=-15, running=0)
    assert (store.count(finished), store.count(running), store.used) == (0, 10, 20)
    store.allow(finished=-50, running=-50)
    assert store.used == 10 and store.memory[slots].all() and set(store.take_dropped()) == {*finished, *running}


def test_a_flush_gives_all_memory_back_in_bounded_steps():
    store = Store(3 * RELEASE_BLOCKS)
    store.add("long", 2 * RELEASE_BLOCKS + 1, is_running=True)
    store.clear()
    steps = [(store.follow_allowance(allowance(GIB, GIB)), store.used) for _ in range(3)]
    assert steps == [(True, RELEASE_BLOCKS + 1), (True, 1), (False, 0)]
    assert store.count(store.add("new", 10, is_running=True)) == 10


def test_64_stores_never_exhaust_a_host_and_those_that_come_late_get_memory_for_running_requests():
    """Simulated: each store wants 20 GiB, takes 256 MiB at most between two measurements, and all measure at once."""
    total, others = 1024 * GIB, 500 * GIB
    early, late = np.zeros(56), np.zeros(8)
    for step in range(400):
        others += 8 * GIB * (200 <= step < 230)  # HiCache of a restarted replica
        available = total - others - early.sum() - late.sum()
        assert available > 0
        allowed = allowance(int(available), total)
        early = np.clip(early + np.clip(allowed.finished, -GIB, GIB / 4), 0, 20 * GIB)
        late = np.clip(late + np.clip(allowed.running, -GIB, GIB / 4) * (step >= 100), 0, 20 * GIB)
    assert late.min() == 20 * GIB and 0 < early.sum() < 100 * GIB
