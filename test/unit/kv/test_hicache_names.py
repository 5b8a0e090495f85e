"""Keys in HiCache's storage include a name of the weights: equal weights have equal names, and others differ."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import (  # noqa: E402
    BeginWeightUpdateReqInput,
    CheckWeightsReqInput,
    EndWeightUpdateReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromTensorReqInput,
)
from sglang.srt.managers.scheduler import Scheduler  # noqa: E402
from sglang.srt.mem_cache.hicache_storage import (  # noqa: E402
    HiCacheFile,
    HiCacheStorageConfig,
    HiCacheStorageExtraInfo,
    PoolTransfer,
)

from sglang_kevlar.kv import hicache_storage  # noqa: E402
from sglang_kevlar.kv.hicache_storage import HiCacheStorageConnector, NamedStorage  # noqa: E402
from sglang_kevlar.kv.messages import ShadowPlanReq  # noqa: E402
from sglang_kevlar.upstream import saved_args  # noqa: E402
from sglang_kevlar.weights.messages import FetchWeightsReq  # noqa: E402
from sglang_kevlar.worker.pass_times import PassTimes  # noqa: E402
from sglang_kevlar.worker.scheduler import KevlarScheduler  # noqa: E402

KEYS = ["0a" * 32, "0b" * 32]
KV_FORMATS = {
    "kv_cache_dtype_skip_layers": ["sliding_window"],
    "enable_bf16_indexer": True,
    "hicache_mamba_dtype": "int8",
}
PLAN = ShadowPlanReq(content="0", target=None, flushing=False)


@pytest.fixture
def file(tmp_path, monkeypatch) -> HiCacheFile:
    monkeypatch.delenv("SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR", raising=False)
    config = HiCacheStorageConfig(
        tp_rank=0, tp_size=1, pp_rank=0, pp_size=1, attn_cp_rank=0, attn_cp_size=1, is_mla_model=False,
        enable_storage_metrics=False, is_page_first_layout=False, model_name="m",
    )  # fmt: skip
    return HiCacheFile(config, str(tmp_path / "kv"))


class Rank(KevlarScheduler):
    """The test plays SGLang's role: an update sets the weights, and flushes if requested."""

    def __init__(self, weights: float, backend: Any = None) -> None:
        self.model = torch.nn.Linear(4, 4)
        self.load(weights)
        self.pp_group, self._running_batch_tokens = SimpleNamespace(is_last_rank=True), deque()
        self._pass_times = PassTimes()
        self.connector = HiCacheStorageConnector((FetchWeightsReq,))
        self.connector._scheduler, self.connector._has_storage = self, True
        self.set_features([self.connector])
        self._engine_paused = self.enable_hierarchical_cache = False
        self.tree_cache = SimpleNamespace(cache_controller=SimpleNamespace(storage_backend=backend or object()))
        self.server_args = SimpleNamespace(**dict.fromkeys(KV_FORMATS))
        runner = SimpleNamespace(model=self.model)
        self.weight_updater = SimpleNamespace(
            _session=None, offload_tags=set(), _select_runners=lambda: [("target", runner)]
        )
        self.model_config = SimpleNamespace(hf_config=SimpleNamespace(to_dict=lambda: {"rope_theta": 1}))
        self.token_to_kv_pool_allocator = SimpleNamespace(get_kvcache=lambda: SimpleNamespace(dtype=torch.float32))

    def load(self, weights: float) -> None:
        with torch.no_grad():
            for parameter in self.model.parameters():
                parameter.fill_(weights)

    @property
    def name(self) -> bytes:
        storage = self.connector._storage()
        assert storage is not None
        return storage.name

    def update(self, weights: float, flush: bool = True) -> bytes:
        self.process_input_requests([UpdateWeightFromDiskReqInput(model_path=str(weights), flush_cache=flush)])
        return self.name


@pytest.fixture(autouse=True)
def upstream(monkeypatch) -> None:
    def follow(self: Rank, recv_reqs: list[Any]) -> None:
        for recv_req in recv_reqs:
            if isinstance(recv_req, UpdateWeightFromDiskReqInput):
                self.load(float(recv_req.model_path))
                if recv_req.flush_cache:
                    self.flush_cache()
            elif isinstance(recv_req, BeginWeightUpdateReqInput | EndWeightUpdateReqInput):
                self.weight_updater._session = "open" if isinstance(recv_req, BeginWeightUpdateReqInput) else None

    monkeypatch.setattr(Scheduler, "process_input_requests", follow)
    monkeypatch.setattr(Scheduler, "flush_cache", lambda self, empty_cache=True: True, raising=False)
    parallel = SimpleNamespace(tp_size=1, tp_rank=0, pp_size=1, pp_rank=0)
    monkeypatch.setattr(hicache_storage, "get_parallel", lambda: parallel)
    monkeypatch.setattr(hicache_storage, "min_over_ranks", lambda numbers: numbers)


def started(weights: float) -> Rank:
    rank = Rank(weights)
    rank.process_input_requests([PLAN])
    return rank


def test_equal_weights_have_one_name_however_they_were_loaded() -> None:
    rank = started(1.0)
    first = rank.name
    assert started(1.0).name == first != started(2.0).name
    rank.connector.before_forward(None)
    assert rank.update(2.0) == started(2.0).name
    rank.connector.before_forward(None)
    assert rank.update(1.0) == first
    # A request that changes no weights keeps the name, and needs no flush of the cache.
    rank.connector.before_forward(None)
    rank.process_input_requests([CheckWeightsReqInput(action="checksum")])
    assert rank.name == first


def test_a_rank_that_reads_kv_otherwise_has_another_name(monkeypatch) -> None:
    name = Rank(1).update(2)
    monkeypatch.setitem(saved_args.environment, "SGLANG_HICACHE_FILE_BACKEND_MAX_SIZE", "1G")
    assert Rank(1).update(2) == name
    monkeypatch.setitem(saved_args.environment, "SGLANG_DISABLE_DSA_INDEXER_FUSION", "1")
    assert Rank(1).update(2) != name


def test_cached_kv_of_old_weights_is_not_stored_under_the_new_name() -> None:
    rank = started(1.0)
    rank.connector.before_forward(None)
    assert rank.update(2.0, flush=False) not in (started(1.0).name, started(2.0).name)
    rank.flush_cache()
    rank.process_input_requests([PLAN])
    assert rank.name == started(2.0).name


def test_the_name_is_random_during_a_multi_part_update() -> None:
    rank = started(1.0)
    rank.process_input_requests([BeginWeightUpdateReqInput()])
    names = {rank.name}
    rank.process_input_requests([UpdateWeightsFromTensorReqInput(serialized_named_tensors=[]), PLAN])
    names.add(rank.name)
    rank.load(3.0)
    rank.flush_cache()
    rank.process_input_requests([EndWeightUpdateReqInput()])
    assert len(names) == 2 and rank.name == started(3.0).name not in names


def test_fetched_weights_are_named_when_the_frontend_sends_its_plan() -> None:
    rank = started(1.0)
    rank.process_input_requests([FetchWeightsReq(ticket="t", endpoints=[], timeout=1.0)])
    early = rank.name
    rank.load(2.0)
    rank.flush_cache()
    rank.process_input_requests([PLAN])
    assert rank.name == started(2.0).name != early


def test_the_name_depends_on_the_weights_of_all_ranks(monkeypatch) -> None:
    monkeypatch.setattr(hicache_storage.get_parallel(), "tp_size", 2)
    names = []
    for other in (5, 6, hicache_storage._UNKNOWN):
        monkeypatch.setattr(
            hicache_storage, "min_over_ranks", lambda numbers, other=other: numbers.put(1, other) or numbers
        )
        names.append((started(1.0).name, started(1.0).name))
    assert names[0][0] == names[0][1] != names[1][0] and names[2][0] != names[2][1]


@needs_1_0_2("SGLang lacks these flags")
@pytest.mark.parametrize("flag", KV_FORMATS)
def test_a_flag_that_changes_the_format_of_some_kv_changes_the_name(flag: str) -> None:
    rank = Rank(1.0)
    setattr(rank.server_args, flag, KV_FORMATS[flag])
    rank.process_input_requests([PLAN])
    assert rank.name != started(1.0).name and rank.connector._is_named


def test_a_startup_adapter_with_other_weights_changes_the_name() -> None:
    def name(value: float) -> bytes:
        layer = SimpleNamespace(weights={"a": torch.full((2, 2), value)})
        adapter = SimpleNamespace(layers=[layer], scaling=2.0, embedding_layers={}, added_tokens_embeddings={})
        rank = Rank(1.0)
        rank.connector._adapters = hicache_storage._weights_of_adapters(
            SimpleNamespace(loras={"id of its name and path": adapter})
        )
        rank.process_input_requests([PLAN])
        return rank.name

    assert name(1.0) == name(1.0) != name(2.0)


def test_a_stored_page_is_found_only_with_the_weights_that_computed_it(file) -> None:
    page, found = torch.ones(8), [torch.zeros(8)]
    rank = Rank(1.0, file)
    rank.process_input_requests([PLAN])
    storage = rank.tree_cache.cache_controller.storage_backend
    assert type(storage) is NamedStorage and isinstance(storage, HiCacheFile)
    assert storage.batch_set(KEYS[:1], [page]) and storage.batch_exists(KEYS) == 1
    rank.update(2.0)
    assert storage.batch_exists(KEYS) == 0
    rank.update(1.0)
    assert storage.batch_get(KEYS[:1], found)[0].equal(page)


def test_transfer_keys_and_prefix_keys_both_include_the_name() -> None:
    called: list[Any] = []
    storage = NamedStorage(SimpleNamespace(batch_set_v2=lambda *args, **more: called.append((args, more)), clear=list))
    info = HiCacheStorageExtraInfo(prefix_keys=[KEYS[0]], extra_info={"a": 1})
    storage.batch_set_v2([PoolTransfer(name="kv", keys=[f"{KEYS[0]}.mamba"]), PoolTransfer(name="kv")], extra_info=info)
    ((transfers,), more) = called[0]
    named = more["extra_info"].prefix_keys[0]
    assert named != KEYS[0] and len(named) == 64 and transfers[0].keys == [f"{named}.mamba"]
    assert transfers[1].keys is None and info.prefix_keys == [KEYS[0]] and storage.clear() == []
