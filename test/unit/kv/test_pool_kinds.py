"""A context of each kind of pool, and of each kind of draft model, is copied whole by its description.

The pools are SGLang's, on a CPU and without a model. SGLang's own accessors judge the copies.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing import kv_pools
from kevlar_testing.kv_pools import POOLS, Context, contents, randomize
from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2

# isort: split
from sglang.srt.mem_cache import memory_pool
from sglang.srt.runtime_context import get_context, get_exec, get_parallel
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

from sglang_kevlar.kv.replication import pool_parts, support, undescribed
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.copy_kernel import CopyKernel
from sglang_kevlar.kv.replication.description import Description, Slots
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.pools import describe, describe_pool, draft_pool
from sglang_kevlar.upstream.adapter import kv_api

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module", autouse=True)
def sglang_without_a_server() -> Iterator[None]:
    with (
        get_context().override_server_args(),
        get_parallel().override(attn_dcp_rank=0),
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(torch.cuda, "synchronize", lambda: None)  # SGLang's accessors call it for host memory too
        patch.setattr(undescribed, "LARGE_BYTES", 256)  # these pools are tiny
        yield


def contexts(pool: Any) -> tuple[Context, Context, Context]:
    """Where a context is in the source and in the target, and the target's other slots. The last slots are used."""
    places = ([3, 5, 1], [3, 1], 4), ([5, 2, 4], [2, 3], 2), ([0, 1, 3], [0, 1], 3)
    source, target, others = (Context.at(pool.page_size, *place) for place in places)
    return source, target, others


def copy(source: Description, origin: Context, target: Description, destination: Context, page: int) -> None:
    for slots, block, ours, theirs in zip(Slots, (page, page, 1), origin, destination, strict=True):
        if source.only(slots).parts:
            rows = PoolRows(source.only(slots))
            blocks = rows.host_blocks(len(ours) // block, block).numpy()
            pack(rows.read(ours).read(0, len(ours)), block, blocks)
            PoolRows(target.only(slots)).write(theirs, blocks, 0)


def without(description: Description, name: str) -> Description:
    return replace(description, parts=[part for part in description.parts if part.name != name])


@pytest.mark.parametrize("model", POOLS)
def test_a_context_makes_the_round_trip_and_needs_each_of_its_parts(model: str) -> None:
    source, target = randomize(POOLS[model]()), randomize(POOLS[model]())
    ours, theirs = describe_pool(source), describe_pool(target)
    origin, destination, others = contexts(source)
    expected, untouched = contents(source, origin), contents(target, others)

    copy(ours, origin, theirs, destination, source.page_size)

    assert contents(target, destination) == expected
    assert contents(target, others) == untouched
    assert ours.capacity_tokens == kv_pools.PAGES * source.page_size
    assert CopyKernel.fits(ours.only(Slots.FULL, Slots.WINDOW).buffers)
    for name in {part.name for part in ours.parts}:
        randomize(target)
        copy(without(ours, name), origin, without(theirs, name), destination, source.page_size)
        assert contents(target, destination) != expected, name


def test_each_listed_pool_class_makes_the_round_trip() -> None:
    tested = {name for make in POOLS.values() for name in pool_parts.classes_of(make())}
    assert tested == support.POOLS == set(pool_parts._KINDS)


@pytest.mark.parametrize(
    ("model", "shared", "own", "ran_end_to_end"),
    [
        ("Granite", set(), {"KV"}, True),
        ("gpt-oss", set(), {"KV", "sliding window"}, True),
        ("Kimi K3", {"KV"}, {"recurrent state"}, True),
        ("Kimi K3.1", {"KV", "index keys"}, {"recurrent state"}, False),
        ("Qwen3.8 Flash Next", {"index keys"}, {"KV", "recurrent state"}, False),
        ("MiniMax M3.1, NVFP4", {"index keys"}, {"KV"}, False),
        ("DeepSeek V4", {"KV", "index keys", "sliding window"}, set(), False),
        ("ERNIE 5.5", {"KV", "index keys", "sliding window"}, set(), False),
    ],
)
def test_a_description_says_what_the_ranks_share_and_whether_its_kind_ran(model, shared, own, ran_end_to_end) -> None:
    description = describe_pool(POOLS[model]())
    assert {part.name for part in description.parts if part.is_shared} == shared
    assert {part.name for part in description.parts if not part.is_shared} == own
    assert description.ran_end_to_end == ran_end_to_end


@pytest.mark.parametrize("model", ["Granite", "GLM-5.3", "DeepSeek V4"])
def test_a_pool_with_a_buffer_that_no_part_covers_is_refused(model: str) -> None:
    pool = POOLS[model]()
    pool.new_scales = [torch.zeros(1024)]
    with pytest.raises(ValueError, match=rf"holds {type(pool).__name__}\.new_scales, which a copy would lack"):
        describe_pool(pool)


def test_a_buffer_that_no_part_covers_is_found_in_an_inner_pool() -> None:
    pool = POOLS["Kimi K3"]()
    pool.mamba_pool.new_state = torch.zeros(1024)
    with pytest.raises(ValueError, match=r"mamba_pool\.new_state"):
        describe_pool(pool)


@needs_1_0_2("SGLang lacks this layout")
def test_an_mla_pool_whose_rows_are_not_tokens_is_refused() -> None:
    pool = kv_pools.mla(64)
    assert pool.mla_seg_page_layout is False
    pool.mla_seg_page_layout = True
    with pytest.raises(ValueError, match="SGLANG_AITER_MLA_DECODE_BACKEND=asm"):
        describe_pool(pool)


@needs_1_0_2("the model keeps this ring")
def test_the_index_keys_of_a_requests_open_group_are_no_part() -> None:
    pool = kv_pools.dsa(indexpool_layer_ids=(0, 2), max_running_requests=4)
    assert pool.get_indexpool_raw_key_buffer(2).nbytes > undescribed.LARGE_BYTES
    assert [part.name for part in describe_pool(pool).parts] == ["KV", "index keys"]


@needs_1_0_2("a window has the dtype of its pool")
def test_a_window_with_another_dtype_is_described_with_that() -> None:
    parts = describe_pool(kv_pools.windowed(swa_dtype=torch.float16)).parts
    assert [part.dtype for part in parts] == [torch.bfloat16, torch.float16]


def test_pools_without_full_attention_or_with_a_window_for_each_request_are_refused() -> None:
    with pytest.raises(ValueError, match="without a layer of full attention"):
        describe_pool(kv_pools.windowed(full_layers=()))
    with get_exec().features.override(enable_encoder_swa_bounded_replay=True):
        pool = kv_pools.deepseek_v4([0, 1], kv_source_layers=[1], is_draft_worker=True)
    with pytest.raises(ValueError, match="belongs to its request"):
        describe_pool(pool)


def instance(name: str, *bases: type, **attributes: Any) -> Any:
    return type(name, (*bases, SimpleNamespace), {})(**attributes)


def backend(name: str, **inner: Any) -> Any:
    return instance(name, type("AttentionBackend", (), {}), **inner)


def scheduler_of(pool: Any, attention: Any, *components: Any, has_snapshots: bool = True, **allocator: Any) -> Any:
    """Only the pool and the flags are real."""
    by_number = dict(enumerate([instance("FullComponent"), *components]))
    config = SimpleNamespace(architectures=["NewForCausalLM"])
    return SimpleNamespace(
        server_args=get_context().server_args,
        model_config=SimpleNamespace(
            hf_config=config, is_generation=True, is_encoder_decoder=False, is_multimodal=False
        ),
        tree_cache=SimpleNamespace(tree_core=None, components=by_number, enable_mamba_extra_buffer=has_snapshots),
        token_to_kv_pool_allocator=instance("PagedTokenToKVPoolAllocator", get_kvcache=lambda: pool, **allocator),
        req_to_token_pool=instance("ReqToTokenPool"),
        tp_worker=SimpleNamespace(model_runner=SimpleNamespace(attn_backend=attention)),
        spec_algorithm=SpeculativeAlgorithm.NONE,
        disable_radix_cache=False,
    )


def test_a_rank_refuses_what_only_its_objects_show() -> None:
    triton, window, states = backend("TritonAttnBackend"), instance("SWAComponent"), instance("MambaComponent")
    windowed, hybrid, changed = kv_pools.windowed(), POOLS["Kimi K3"](), POOLS["DeepSeek V4"]()
    del changed.swa_kv_pool
    wrapper = backend("TboAttnBackend", primary=triton, children=[backend("Step5AttnBackend", full=triton)])
    assert describe(scheduler_of(windowed, triton, window)).parts
    assert describe(scheduler_of(hybrid, triton, states)).parts
    for scheduler, reason in [
        (scheduler_of(windowed, wrapper, window), "attention backend Step5AttnBackend"),
        (scheduler_of(windowed, triton, window, window), "SWAComponent, SWAComponent"),
        (scheduler_of(windowed, triton, instance("SWAComponent", gates_prefix_match=False)), "belongs to its request"),
        (scheduler_of(windowed, triton, window, swa_req_ring=True), "belongs to its request"),
        (scheduler_of(hybrid, triton), "has parts for FullComponent, MambaComponent"),
        (scheduler_of(hybrid, triton, states, has_snapshots=False), "extra_buffer"),
        (scheduler_of(changed, triton, window), "not as expected"),
    ]:
        with pytest.raises(ValueError, match=reason):
            describe(scheduler)


WORKERS = {
    "EAGLE": "eagle_worker_v2.EAGLEWorkerV2",
    "DFLASH": "dflash_worker_v2.DFlashWorkerV2",
    "DSPARK": "dspark_components.dspark_worker_v2.DSparkWorkerV2",
    "DFLY": "dfly_worker_v2.DFlyWorkerV2",
}


def speculating(name: str, pool: Any, ring: Any = None) -> Any:
    """A scheduler with SGLang's worker class for the algorithm, whose draft model is only its pool."""
    module, _, kind = f"sglang.srt.speculative.{WORKERS[name]}".rpartition(".")
    worker, algorithm = object.__new__(getattr(importlib.import_module(module), kind)), SpeculativeAlgorithm[name]
    runner = SimpleNamespace(token_to_kv_pool=pool, runner_ids=SimpleNamespace(is_fused_draft=False))
    if not IS_BEFORE_1_0_2:
        runner.owns_kv_pool = pool is not None
        worker.draft_runner = worker.draft_model_runner = runner
        worker._hosts_draft, worker.draft_kv_ring = True, ring
        return SimpleNamespace(spec_algorithm=algorithm, spec_worker=worker)
    holder = {"draft_runners": [runner]} if name == "EAGLE" else {"model_runner": runner}
    worker._target_worker = SimpleNamespace(model_runner=SimpleNamespace(spec_algorithm=algorithm))
    worker._draft_worker = SimpleNamespace(**holder) if algorithm.has_draft_model() else None
    if name == "DFLASH":
        worker.draft_kv_ring = ring
    return SimpleNamespace(spec_algorithm=algorithm, draft_worker=worker)


def following_the_window() -> Any:
    pool = kv_pools.mha(pages=kv_pools.WINDOW_PAGES)
    pool.follows_target_swa_ids = True
    return pool


def with_a_whole_window() -> Any:
    pool = kv_pools.windowed(window_pages=kv_pools.PAGES)
    pool.swa_uses_full_indices = True
    return pool


def as_it_is(context: Context) -> Context:
    return context


#: the algorithm, the target, the draft's pool for the target's, and the slots that the draft reads
DRAFTS = [
    ("EAGLE", "GLM-5.3", lambda _: kv_pools.dsa(), as_it_is),
    ("EAGLE", "Nemotron, fp8, with drafts", lambda target: kv_pools.hybrid(target.mamba_pool), as_it_is),
    ("EAGLE", "Qwen3.8 Flash Next", lambda target: kv_pools.qsa(target.mamba_pool), as_it_is),
    ("EAGLE", "Kimi K3.1", lambda target: kv_pools.hybrid_dsa(target.mamba_pool), as_it_is),
    ("EAGLE", "ERNIE 5.5", lambda _: kv_pools.ernie([0]), as_it_is),
    ("EAGLE", "gpt-oss", lambda _: with_a_whole_window(), lambda slots: slots._replace(window=slots.full)),
    ("DFLASH", "Kimi K3.1", lambda _: kv_pools.mla(64), as_it_is),
    ("DFLASH", "gpt-oss", lambda _: kv_pools.windowed(), as_it_is),
    ("DFLASH", "gpt-oss", lambda _: following_the_window(), lambda slots: slots._replace(full=slots.window)),
    ("DSPARK", "MiniMax M3.1, NVFP4", lambda _: kv_pools.mha(128), as_it_is),
    ("DSPARK", "DeepSeek V4.1 on a B200", lambda _: kv_pools.deepseek_v4([0, 0], is_draft_worker=True), as_it_is),
]


@pytest.mark.parametrize(("algorithm", "model", "make", "read"), DRAFTS, ids=[f"{a}, {m}" for a, m, *_ in DRAFTS])
def test_the_kv_of_a_draft_model_makes_the_round_trip_with_the_targets(algorithm, model, make, read) -> None:
    source, target = POOLS[model](), POOLS[model]()
    pairs = [(randomize(pool), randomize(make(pool))) for pool in (source, target)]
    ours, theirs = (describe_pool(pool, draft_pool(speculating(algorithm, draft))) for pool, draft in pairs)
    origin, destination, _ = contexts(source)

    copy(ours, origin, theirs, destination, source.page_size)

    assert contents(target, destination) == contents(source, origin)
    assert contents(pairs[1][1], read(destination)) == contents(pairs[0][1], read(origin))
    drafts = [part for part in ours.parts if part.is_draft]
    assert len(ours.parts) - len(drafts) == len(describe_pool(source).parts)
    assert all(part.slots is not Slots.STATE for part in drafts), "the target's states would be sent twice"


def test_dfly_and_a_draft_with_a_ring_for_each_request_add_nothing() -> None:
    from sglang.srt.speculative.dflash_draft_ring import DFlashDraftKVRing

    pool = kv_pools.mla(64)
    sizes = {"rows_per_req": 64, "req_to_token_rows": 3, "window_left": 32, "dcp_size": 1, "dcp_rank": 0}
    ring = DFlashDraftKVRing(pool=pool, device="cpu", **sizes)
    assert draft_pool(speculating("DFLASH", pool, ring)) is None
    assert draft_pool(speculating("DFLY", None)) is None


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: kv_pools.mha(pages=2), "lacks a row"),
        (kv_pools.windowed, "lacks a row"),
        (lambda: kv_pools.mha(kv_cache_layout="hnd"), "layout 'hnd'"),
        (lambda: object.__new__(memory_pool.MHATokenToKVPoolMXFP8), "MXFP8"),
    ],
)
def test_a_draft_pool_that_cannot_be_copied_is_left_out_with_a_warning(make, reason: str, caplog) -> None:
    assert [part.name for part in describe_pool(kv_pools.mha(), make()).parts] == ["KV"]
    assert "draft model's KV is not replicated" in caplog.text and reason in caplog.text


def test_sglang_has_each_attribute_that_is_read_with_a_default() -> None:
    folders = (Path(memory_pool.__file__).parents[1] / name for name in ("mem_cache", "speculative"))
    source = "".join(file.read_text() for folder in folders for file in folder.rglob("*.py"))
    assert [name for name in kv_api.TRAITS if not re.search(rf"{name}\b", source)] == []
