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
from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import cgroups
from sglang_kevlar.config import drop_in
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.kv import preparation
from sglang_kevlar.kv.persistent import startup
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.preparation import has_own_limit, host_budget
from sglang_kevlar.kv.replication import node_gpus
from sglang_kevlar.kv.replication.connector import ReplicationConnector
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.host_memory import DROP_IN_MARGIN_SHARE, GIB, INDEX_BYTES, Allowance, allowance
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run
from sglang_kevlar.kv.replication.rank import Place
from sglang_kevlar.kv.replication.store import RELEASE_BLOCKS, ShadowStore
from sglang_kevlar.kv.transport import checksums
from sglang_kevlar.runtime.processes import linux

BLOCK_BYTES = 8192


def budget(free_gib, groups=1, tp_size=8, is_unified=False, **flags):
    view = {"enable_hierarchical_cache": "hicache" in str(flags), "hicache_size": 0, "cpu_offload_gb": 0}
    view |= {"hicache_host_memory_fraction": None, "hicache_ratio": 2.0, "tp_size": tp_size, "pp_size": 1}
    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=groups)), tp_size=tp_size, on_device=True)
    launch = msgspec.structs.replace(launch, has_unified_memory=is_unified)
    return host_budget(launch, SimpleNamespace(**view | {"hicache_mamba_size": None} | flags), free_gib * GIB)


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


@pytest.mark.parametrize(
    ("limit_gib", "shm_gib", "weights_gib", "stores_gib"),
    [
        (64, 8, 0, 32),
        (32, 8, 0, 15),  # the rank, its restart and /dev/shm come first
        (64, 500, 0, 16),  # the host's own /dev/shm
        (64, 8, 16, 32),
        (64, 8, 30, 25),  # the page cache keeps the weights
        (64, 8, 60, 32),  # it could not anyway
    ],
)
def test_the_stores_under_a_limit_of_the_launchs_own(limit_gib, shm_gib, weights_gib, stores_gib):
    pod = budget(limit_gib, tp_size=1)._replace(has_own_limit=True, shared_memory=shm_gib * GIB)
    assert pod._replace(weight_files=weights_gib * GIB).for_stores == stores_gib * GIB


@pytest.mark.parametrize(("limit_gib", "stores_gib"), [(8, 0), (11, 0), (16, 2.5), (64, 16)])
def test_in_place_of_sglang_the_stores_take_only_what_a_pods_limit_leaves(limit_gib, stores_gib):
    pod = budget(limit_gib, tp_size=1)._replace(has_own_limit=True)
    assert pod.drop_in_ceiling(gpus=1) == stores_gib * GIB


@pytest.mark.parametrize(
    ("limit_gib", "shadow_memory", "has_stores", "has_standby"),
    [(8, None, False, False), (8, 0, False, False), (8, 1.0, True, True), (64, None, True, True), (64, 0, False, True)],
)
def test_in_place_of_sglang_a_tight_pod_gets_no_store_and_no_standby(
    monkeypatch, limit_gib, shadow_memory, has_stores, has_standby
):
    monkeypatch.setenv(drop_in.ENVIRONMENT, "1")
    monkeypatch.setattr(cgroups, "memory_limit", lambda: limit_gib * GIB)
    monkeypatch.setattr(cgroups, "available_memory", lambda: limit_gib * GIB)
    monkeypatch.setattr(preparation.disaggregation, "decided", lambda plan, _: plan)
    view = SimpleNamespace(enable_hierarchical_cache=False, cpu_offload_gb=0)
    launch = SimpleNamespace(view=view, join=None, server_args=SimpleNamespace(model_path="dummy"), why_no_kv_reuse="")
    given = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1, shadow_memory=shadow_memory)), on_device=True)

    decided = preparation.KVPreparation().extend_plan(given, launch)

    assert bool(decided.stores) == bool(decided.helpers) == has_stores
    assert (decided.kevlar.next_epoch != "off") == has_standby
    assert bool(decided.host_budget.get("ceiling")) == (has_stores and limit_gib == 64)


@pytest.mark.parametrize("gpus", [1, 2, 8])
def test_in_place_of_sglang_all_pods_of_a_node_without_limits_take_a_quarter_of_it(gpus):
    pod = budget(1024, tp_size=gpus)
    assert pod._replace(ceiling=pod.drop_in_ceiling(gpus)).for_stores * 8 / gpus == 256 * GIB


H100, MI300, NVSWITCH, BMC = (0x10DE, 0x030200), (0x1002, 0x120000), (0x10DE, 0x068000), (0x1A03, 0x030000)


@pytest.mark.parametrize(
    ("devices", "stores_gib"),
    [
        ([H100, BMC], 56),
        ([MI300] * 2, 28),
        ([H100] * 8 + [NVSWITCH] * 4, 7),
        ([MI300] * 64, 7),  # partitions
        ([BMC], 7),
        (None, 7),
    ],
)
def test_in_place_of_sglang_a_pod_without_a_limit_gets_its_gpus_part(monkeypatch, tmp_path, devices, stores_gib):
    for number, (vendor, kind) in enumerate(devices or ()):
        (device := tmp_path / "pci" / str(number)).mkdir(parents=True)
        (device / "vendor").write_text(f"{vendor:#06x}\n")
        (device / "class").write_text(f"{kind:#08x}\n")
    monkeypatch.setattr(node_gpus, "PCI_DEVICES", tmp_path / "pci")
    monkeypatch.setenv(drop_in.ENVIRONMENT, "1")
    monkeypatch.setattr(cgroups, "memory_limit", lambda: None)
    monkeypatch.setattr(cgroups, "available_memory", lambda: 224 * GIB)
    view = SimpleNamespace(enable_hierarchical_cache=False, cpu_offload_gb=0)
    on_gpu = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1)), on_device=True)
    assert preparation._budget(on_gpu, SimpleNamespace(view=view, join=None)).for_stores == stores_gib * GIB


@pytest.mark.parametrize(("kind", "free_share"), [("finished", 0.5), ("running", 0.25)])
def test_eight_pods_that_share_the_only_gpu_do_not_exhaust_their_node(kind: str, free_share: float):
    """All stores measure at the same moment, and take all that they may."""
    total = 224 * GIB
    ceiling = budget(224, tp_size=1).drop_in_ceiling(gpus=1, node_gpus=1)
    assert 8 * ceiling > total
    each = 0
    for _ in range(100):
        each = min(ceiling, each + getattr(allowance(total - 8 * each, total, DROP_IN_MARGIN_SHARE), kind))
        assert total - 8 * each >= free_share * total


def test_in_place_of_sglang_the_stores_leave_a_quarter_of_the_memory_for_its_bursts():
    assert allowance(15 * GIB, 64 * GIB).running > 0
    assert allowance(15 * GIB, 64 * GIB, DROP_IN_MARGIN_SHARE).running == 0


@pytest.mark.parametrize(
    ("limit", "free_gib", "is_own"), [(None, 63, False), (64 * GIB, 63, True), (64 * GIB, 30, False)]
)
def test_a_limit_that_others_use_is_not_the_launchs_own(monkeypatch, limit, free_gib, is_own):
    monkeypatch.setattr(cgroups, "memory_limit", lambda: limit)
    monkeypatch.setattr(cgroups, "available_memory", lambda: free_gib * GIB)
    assert has_own_limit() == is_own


def test_with_unified_memory_a_restart_beside_full_stores_gets_the_same_pool(tmp_path, monkeypatch):
    """Simulated: 120 GiB, of which the weights take 80. The pool is measured with SGLang's formula."""
    from sglang.srt.mem_cache.kv_cache_configurator import KVCacheConfigurator

    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1)), on_device=True, has_unified_memory=True)
    (tmp_path / "pools").mkdir()
    (tmp_path / "pools" / launch.pools[0]).touch()
    monkeypatch.setattr(KVCacheConfigurator, "_profile_available_bytes", lambda _, free: int((0.75 * free - 80) * GIB))
    monkeypatch.setattr(startup, "min_over_ranks", lambda numbers: numbers)
    monkeypatch.setattr(startup, "resolving_view", lambda _: SimpleNamespace(mem_fraction_static=0.75))
    monkeypatch.setattr(startup, "why_not", lambda *_: "--keep-kv auto")

    def pool_gib(free_gib):
        monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=int((free_gib - 80) * GIB)))
        start = startup.PoolStart(launch, Paths(str(tmp_path)), 0, 0, SimpleNamespace(ahead=False, afresh=False))
        with start.in_persistent_memory(None):
            return KVCacheConfigurator._profile_available_bytes(None, free_gib) / GIB

    stores_gib = budget(120, tp_size=1, is_unified=True, mem_fraction_static=0.75).for_stores / GIB
    assert stores_gib == 7.5
    assert pool_gib(120) == pool_gib(120 - stores_gib) == 10
    assert pool_gib(100) == 7.5, "another program has taken memory"
    with pytest.raises(ValueError, match="no memory for a KV pool"):
        pool_gib(85)


def test_a_smaller_layout_gives_up_the_stores_that_it_has_no_rank_for(tmp_path):
    for name in ("store0.0", "store0.1", "store0.2", "store0.3", "store1.3"):
        (tmp_path / name).touch()
        (tmp_path / f"{name}.label").touch()
    reduced = SimpleNamespace(plan=SimpleNamespace(ranks=range(2)), paths=Paths(str(tmp_path)), group=0, afresh=False)
    ReplicationConnector(reduced, 0, None, None).around_init(None)
    assert {label.stem for label in tmp_path.glob("*.label")} == {"store0.0", "store0.1", "store1.3"}


class Store(ShadowStore):
    def __init__(self, capacity):
        self.file = open(linux.memory_file("store"))  # noqa: SIM115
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


def test_without_madv_remove_a_store_keeps_its_kv_and_gives_its_memory_back_when_empty(monkeypatch):
    monkeypatch.setattr(linux, "advise", lambda *_: False)
    store = Store(100)
    old = store.add("old", 10, is_running=False)
    store.allow(finished=-50, running=-50)
    assert (store.count(old), store.capacity(for_running=True)) == (10, 10)
    store.clear()
    store.allow(finished=50, running=50)
    assert store.used == 0
    assert len(store.pin(store.add("new", 10, is_running=True))) == 10


def test_without_madv_remove_a_discarded_persistent_pool_reads_as_zeros(tmp_path, monkeypatch):
    monkeypatch.setattr(linux, "advise", lambda *_: False)
    (pool := tmp_path / "pool").write_bytes(b"x" * 3_000_000)
    PoolMemory(str(pool), afresh=True).close()
    assert pool.read_bytes() == bytes(3_000_000)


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


@needs_1_0_2("only a variable turns the late sizing on")
@pytest.mark.parametrize("is_late", [False, True])
def test_a_pool_that_sglang_sizes_after_capture_is_not_persistent(is_late, monkeypatch):
    """SGLang maps such a pool itself, so the next rank would find valid page hashes for empty pages."""
    from sglang.srt.server_args import ServerArgs

    monkeypatch.setattr(startup, "_has_encoder", lambda _: False)
    args = ServerArgs(model_path="dummy")
    args._auto_kv_sizing_decision = SimpleNamespace(active=is_late)
    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1, keep_kv="on")), on_device=True)
    reason = startup.why_not(launch, startup.resolving_view(args))
    assert "SGLANG_ENABLE_POST_CAPTURE_KV_SIZING=0" in reason if is_late else reason is None
