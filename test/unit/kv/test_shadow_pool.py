"""Rows of real KV pools survive being read, packed into blocks and written to another pool."""

from __future__ import annotations

import ctypes
import itertools
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from sglang_cpu import torchvision_shim
from sglang_kevlar.kv.replication.copy_kernel import CopyKernel

torchvision_shim.install()

from sglang.srt.mem_cache import memory_pool  # noqa: E402
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool, MLATokenToKVPool  # noqa: E402

from kevlar_testing.real_geometry import Launches  # noqa: E402
from sglang_kevlar.kv.common.keys import block_tokens  # noqa: E402
from sglang_kevlar.kv.replication.blocks import pack  # noqa: E402
from sglang_kevlar.kv.replication.description import Description, Part, Slots  # noqa: E402
from sglang_kevlar.kv.replication.pool_rows import PoolRows  # noqa: E402
from sglang_kevlar.kv.replication.pools import describe_pool  # noqa: E402
from sglang_kevlar.kv.replication.rank import _stream_of_passes  # noqa: E402
from sglang_kevlar.upstream.adapter import scheduler_api  # noqa: E402

SIZE = 128
LAYERS = 3


def mha(page: int, dtype: torch.dtype, **changes) -> MHATokenToKVPool:
    settings = dict(head_num=2, head_dim=8, layer_num=LAYERS, device="cpu", enable_memory_saver=False)
    return MHATokenToKVPool(SIZE, page, dtype, **{**settings, **changes})


def mla(page: int, dtype: torch.dtype, **changes) -> MLATokenToKVPool:
    settings = dict(kv_lora_rank=8, qk_rope_head_dim=4, layer_num=LAYERS, device="cpu", enable_memory_saver=False)
    return MLATokenToKVPool(SIZE, page, dtype, **{**settings, **changes})


def buffers(pool) -> list[torch.Tensor]:
    return [*pool.k_buffer, *pool.v_buffer] if isinstance(pool, MHATokenToKVPool) else list(pool.kv_buffer)


def fill(pool, seed: int) -> None:
    """Fill the pool with random bytes, including NaNs and infinities."""
    generator = torch.Generator().manual_seed(seed)
    for buffer in buffers(pool):
        data = torch.randint(0, 256, (buffer.numel() * buffer.element_size(),), generator=generator, dtype=torch.uint8)
        buffer.copy_(data.view(buffer.dtype).view(buffer.shape))


def raw(tensor: torch.Tensor) -> np.ndarray:
    return tensor.contiguous().view(torch.uint8).numpy()


def slots_of(pages: list[int], page: int) -> torch.Tensor:
    return torch.tensor([number * page + token for number in pages for token in range(page)])


POOLS = {
    "mha f32": lambda page: mha(page, torch.float32),
    "mha bf16, other v": lambda page: mha(page, torch.bfloat16, v_head_dim=4),
    "mha fp8": lambda page: mha(page, torch.float8_e4m3fn),
    "mla bf16": lambda page: mla(page, torch.bfloat16),
    "mla fp8": lambda page: mla(page, torch.float8_e5m2),
}


@pytest.mark.parametrize("page", [1, 16, 32])
@pytest.mark.parametrize("kind", POOLS)
def test_round_trip_through_blocks(kind, page):
    source, target = POOLS[kind](page), POOLS[kind](page)
    fill(source, 1)
    fill(target, 2)
    before = [raw(buffer).copy() for buffer in buffers(target)]
    rows = PoolRows(describe_pool(source))
    block = block_tokens(page)
    assert rows.capacity_tokens == SIZE
    assert rows.token_bytes == sum(buffer[0].numel() * buffer.element_size() for buffer in buffers(source))

    # Slots in any order: page p of the pool holds tokens of the sequence anywhere.
    dice = np.random.default_rng(page)
    pages = (dice.permutation(SIZE // page) + 1).tolist()
    count = 3 * block
    origin, destination = slots_of(pages, page)[:count], slots_of(pages[::-1], page)[:count]
    staged = rows.read(origin.to(torch.int32))
    # Later writes to the pool do not affect the copy.
    kept = [raw(buffer[origin]) for buffer in buffers(source)]
    for buffer in buffers(source):
        buffer.zero_()

    whole = np.zeros((3, block * rows.token_bytes), dtype=np.uint8)
    pack(staged.read(0, 3 * block), block, whole)
    for number in range(3):
        one = np.zeros((1, block * rows.token_bytes), dtype=np.uint8)
        pack(staged.read(number * block, block), block, one)
        assert np.array_equal(one[0], whole[number]), "a block is the same whatever is beside it"

    skip = 5 if page == 1 else 0
    PoolRows(describe_pool(target)).write(destination[skip:], whole, skip)
    for buffer, rows_kept, untouched in zip(buffers(target), kept, before, strict=True):
        got = raw(buffer)
        assert np.array_equal(got[destination[skip:]], rows_kept[skip:])
        others = np.setdiff1d(np.arange(len(got)), destination[skip:])
        assert np.array_equal(got[others], untouched[others])


@pytest.mark.parametrize("kind", POOLS)
def test_partial_write_can_skip_all_but_one_token(kind):
    source, target = POOLS[kind](1), POOLS[kind](1)
    fill(source, 3)
    rows = PoolRows(describe_pool(source))
    out = np.zeros((4, 16 * rows.token_bytes), dtype=np.uint8)
    slots = torch.arange(1, 65)
    pack(rows.read(slots).read(0, 64), 16, out)
    PoolRows(describe_pool(target)).write(slots[16 + 15 : 48], out[1:3], 15)
    for ours, theirs in zip(buffers(target), buffers(source), strict=True):
        assert np.array_equal(raw(ours[32:49]), raw(theirs[32:49]))
        assert not raw(ours[:32]).any() and not raw(ours[49:]).any()


def test_the_layout_distinguishes_dtypes_and_shapes():
    names = {PoolRows(describe_pool(make(1))).dtype for make in POOLS.values()}
    assert names == {"float32", "bfloat16", "float8_e4m3fn", "float8_e5m2"}
    assert PoolRows(describe_pool(mha(1, torch.bfloat16, v_head_dim=4))).row_bytes == [32] * LAYERS + [16] * LAYERS
    assert PoolRows(describe_pool(mla(1, torch.bfloat16))).row_bytes == [24] * LAYERS


@pytest.mark.parametrize(
    "name",
    [
        "MHATokenToKVPoolFP4",
        "MHATokenToKVPoolMXFP8",
        "NoOpMHATokenToKVPool",
        "PageMajorMHATokenToKVPool",
        "MLATokenToKVPoolFP4",
    ],
)
def test_pool_with_more_than_rows_is_refused_by_name(name):
    """Most of these pools are subclasses of a supported pool."""
    kind = getattr(memory_pool, name)
    with pytest.raises(ValueError, match=name):
        PoolRows(describe_pool(kind.__new__(kind)))


def test_unknown_pool_type_and_kv_layout_are_refused():
    with pytest.raises(ValueError, match="SimpleNamespace"):
        PoolRows(describe_pool(SimpleNamespace(kv_buffer=[], size=1)))
    with pytest.raises(ValueError, match="page_first"):
        PoolRows(describe_pool(mha(16, torch.float32, kv_cache_layout="page_first")))


def test_a_pool_with_scales_beside_its_rows_is_refused():
    """SGLang builds FP4 pools from the ordinary class, with another quantization method."""
    pool = mha(1, torch.bfloat16)
    pool.quant_method = SimpleNamespace(name="nvfp4")
    with pytest.raises(ValueError, match=r"quantised \(nvfp4\)"):
        PoolRows(describe_pool(pool))


def test_out_of_memory_skips_the_copy_and_other_errors_are_raised(monkeypatch):
    rows = PoolRows(describe_pool(mha(1, torch.float32)))
    slots = torch.arange(1, 17)

    def fails(error):
        def empty(*args, **kwargs):
            raise error

        monkeypatch.setattr(torch, "empty", empty)

    fails(torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB"))
    assert rows.read(slots) is None
    fails(RuntimeError("CUDA error: out of memory"))  # of pinned memory
    assert rows.read(slots) is None
    fails(RuntimeError("CUDA error: an illegal memory access was encountered"))
    with pytest.raises(RuntimeError, match="illegal memory access"):
        rows.read(slots)


@pytest.mark.parametrize(
    ("device", "overlap", "stages", "stream"),
    [("cpu", True, 1, None), ("cuda", True, 1, "own"), ("cuda", False, 1, "scheduler's"), ("cuda", False, 2, "own")],
)
def test_copies_run_on_the_forward_stream(device, overlap, stages, stream, monkeypatch):
    monkeypatch.setattr(scheduler_api, "overlaps", lambda scheduler: overlap)
    scheduler = SimpleNamespace(device=device, forward_stream="own", schedule_stream="scheduler's")
    assert _stream_of_passes(scheduler, stages) == stream


def mock_kernel(sources, targets, source_rows, target_rows, row_bytes, buffers, _block_quota) -> None:
    """What SGLang's `transfer_kv_all_layer_mla` does and demands, in host memory."""
    assert sources.dtype == targets.dtype == torch.uint64 and len(sources) == len(targets) == buffers
    assert source_rows.dtype == target_rows.dtype == torch.int64 and row_bytes % 8 == 0
    for source, target in zip(sources.tolist(), targets.tolist(), strict=True):
        for source_row, target_row in zip(source_rows.tolist(), target_rows.tolist(), strict=True):
            ctypes.memmove(target + target_row * row_bytes, source + source_row * row_bytes, row_bytes)


@pytest.mark.parametrize("draft_heads", [2, 1])
def test_the_copy_kernel_gets_tables_with_which_it_copies_what_torch_does(draft_heads: int) -> None:
    results = []
    for has_kernel in (False, True):
        pool, draft = mha(1, torch.bfloat16), mha(1, torch.bfloat16, head_num=draft_heads, layer_num=1)
        fill(pool, 1)
        fill(draft, 2)
        rows = PoolRows(describe_pool(pool, draft))
        assert CopyKernel.fits(rows.buffers)
        rows.kernel = CopyKernel(mock_kernel, rows.buffers) if has_kernel else None
        blocks = np.empty((3, 16 * rows.token_bytes), np.uint8)
        pack(rows.read(torch.arange(100, 4, -2)).read(0, 48), 16, blocks)
        rows.write(torch.arange(1, 59, 2), blocks, 19)
        results.append([blocks.tobytes(), *(raw(buffer).tobytes() for buffer in rows.buffers)])
    assert results[0] == results[1]


def pages_and_tokens(layers: int = LAYERS) -> list[Part]:
    """Pages of 8 tokens, whose bytes are no multiple of 8 tokens' words. The last rows are large and have gaps."""
    tokens = [torch.randn(64, 2, 6) for _ in range(layers)]
    pages = [torch.randn(8, 10) for _ in range(layers)]
    large = [torch.randn(8, 3000)[:, :2400] for _ in range(layers)]
    return [Part("KV", Slots.FULL, tokens), Part("index keys", Slots.FULL, pages + large, row_slots=8)]


def odd_states() -> list[Part]:
    buffers = [torch.randn(8, 3).to(torch.int8), torch.randn(8, 5).bfloat16(), torch.randn(8, 3, 5).transpose(1, 2)]
    return [Part("state", Slots.STATE, [*buffers, torch.randn(8).double(), torch.randn(3, 8, 2).transpose(0, 1)])]


def rows_of(parts: list[Part], has_kernel: bool) -> PoolRows:
    rows = PoolRows(Description(parts, 64, torch.float32))
    if has_kernel:
        assert CopyKernel.fits(rows.buffers)
        rows.kernel = CopyKernel(mock_kernel, rows.buffers, rows.row_slots)
    return rows


@pytest.mark.parametrize(
    ("make", "page", "block", "has_kernel"),
    [(pages_and_tokens, 8, 16, False), (pages_and_tokens, 8, 16, True), (odd_states, 1, 1, False)],
)
@pytest.mark.parametrize("skipped_pages", [0, 1])
def test_rows_of_pages_and_of_states_make_the_round_trip(make, page, block, has_kernel, skipped_pages):
    source, target = rows_of(make(), has_kernel), rows_of(make(), has_kernel)
    origin, destination = [5, 2, 7, 1], [3, 6, 1, 4][skipped_pages:]
    expected = [buffer.clone() for buffer in target.buffers]
    for ours, theirs, row_slots in zip(expected, source.buffers, source.row_slots, strict=True):
        ours[slots_of(destination, page // row_slots)] = theirs[slots_of(origin[skipped_pages:], page // row_slots)]

    staged, blocks = source.read(slots_of(origin, page)), source.host_blocks(4 * page // block, block).numpy()
    for number in range(len(blocks)):
        pack(staged.read(number * block, block), block, blocks[number : number + 1])
    target.write(slots_of(destination, page), blocks, skipped_pages * page)

    assert blocks.size == source.bytes_of(4 * page) == sum(source.buffer_bytes(4 * page))
    assert all(map(torch.equal, target.buffers, expected))


def test_launches_of_a_copy_of_pages_do_not_grow_with_the_layers():
    counts = []
    for layers in (2, 20):
        rows, launches = rows_of(pages_and_tokens(layers), has_kernel=False), Launches()
        rows.kernel = CopyKernel(launches.mock_kernel, rows.buffers, rows.row_slots)
        with launches:
            rows.read(torch.arange(32))
            rows.write(torch.arange(32), rows.host_blocks(2, 16), 0)
        counts.append(launches.count)
    assert counts[0] == counts[1]


@pytest.mark.parametrize("next_in_pool", [0, 1])
def test_all_parts_copy_to_the_host_on_one_stream_that_is_not_the_forward_stream(monkeypatch, next_in_pool) -> None:
    forward, other = Mock(cuda_stream=0), Mock(cuda_stream=1)
    pool = itertools.islice(itertools.cycle([forward, other]), next_in_pool, None)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: next(pool))
    monkeypatch.setattr("sglang_kevlar.kv.replication.copy_kernel.load", lambda: None)
    description = Description([Part("KV", Slots.FULL, [torch.zeros(2, 2)])], 1, torch.float32)
    assert [PoolRows(description, forward)._to_host for _ in range(3)] == [other] * 3


def test_the_identity_has_the_dtype_of_every_buffer_in_order() -> None:
    def dtypes(*types: torch.dtype) -> dict[str, str]:
        state = Part("state", Slots.STATE, [torch.zeros(2, dtype=each) for each in types])
        return Description([state], 1, torch.float32).dtypes

    half, brain = torch.float16, torch.bfloat16
    assert list(dtypes(half)) == ["the dtype of the state"]
    assert dtypes(half, half, brain) == dtypes(half, half, brain) != dtypes(half, brain, brain)
