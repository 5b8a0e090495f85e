"""An audit checks whether stored KV equals what the model computes."""

from __future__ import annotations

import threading
from array import array
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)
from sglang_kevlar.kv.replication import promotion_audit as promote
from sglang_kevlar.kv.replication.blocks import pack
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.promotion_audit import Auditor
from sglang_kevlar.kv.replication.protocol import ShadowCounters

BLOCK = 4
SLOTS = 64


class World:
    """A full KV pool, a request whose tokens occupy the slots in reverse, and a store with the request's blocks."""

    def __init__(self, dtype: torch.dtype) -> None:
        generator = torch.Generator().manual_seed(1)
        self.kv = Part("KV", Slots.FULL, [torch.randn(SLOTS, 2, 8, generator=generator).to(dtype) for _ in range(4)])
        self.rows = PoolRows(Description([replace(self.kv, dtype=dtype)], SLOTS, dtype))
        self.counters = ShadowCounters()
        self.table = torch.arange(SLOTS - 1, -1, -1).view(1, SLOTS)
        self.auditor = Auditor(self.rows, BLOCK, self.table, self.counters)
        self.blocks: Any = self
        self.held = np.zeros((8, self.rows.token_bytes * BLOCK), dtype=np.uint8)
        pack(self.rows.read(self.table[0, : 8 * BLOCK]).read(0, 8 * BLOCK), BLOCK, self.held)

    def read(self, there: list[int]) -> np.ndarray:
        """Stands in for `CommonBlocks.read`."""
        return self.held[there].copy()

    def expect(self, rid: str = "a") -> None:
        promote = PromoteReq(array("q", range(8 * BLOCK)), None, None, 2, [b"key"] * 6, audited=rid)
        self.auditor.expect(promote, [2, 3, 4, 5, 6, 7], self.blocks)

    def prefill(self, prefix: int, extend: int, rid: str = "a", decode: bool = False) -> None:
        req = SimpleNamespace(rid=rid, kv=SimpleNamespace(holds_kv=True, req_pool_idx=0))
        mode = SimpleNamespace(is_extend=lambda: not decode)
        batch: Any = SimpleNamespace(reqs=[req], prefix_lens=[prefix], extend_lens=[extend], forward_mode=mode)
        self.auditor.before_result(batch)
        for thread in threading.enumerate():
            if thread.name == "kevlar-audit":
                thread.join()

    @property
    def found(self) -> tuple[int, int]:
        return self.counters.audited_blocks, self.counters.wrong_blocks


@pytest.fixture(params=[torch.float32, torch.bfloat16])
def world(request: pytest.FixtureRequest) -> World:
    return World(request.param)


def test_correct_blocks_pass_the_audit_once_their_prefill_completes(world: World) -> None:
    world.expect()
    world.prefill(0, 20)
    world.prefill(20, 12, rid="another")
    world.prefill(20, 12, decode=True)
    assert world.found == (0, 0)
    world.prefill(20, 12)
    assert world.found == (6, 0)
    world.prefill(20, 12)
    assert world.found == (6, 0), "once"


@pytest.mark.parametrize("wrong", ["other tokens", "zeros", "not a number"])
def test_corrupt_blocks_fail_the_audit(world: World, wrong: str) -> None:
    if wrong == "other tokens":
        world.held[3:5] = world.held[5:7].copy()
    elif wrong == "zeros":
        world.held[3:5] = 0
    else:
        world.held[3:5] = 255
    world.expect()
    world.prefill(0, 32)
    assert world.found == (6, 2)


def test_rounding_errors_pass_the_audit() -> None:
    world = World(torch.bfloat16)
    values = torch.from_numpy(world.held).view(torch.bfloat16)
    values *= 1 + 0.02 * torch.randn(values.shape, generator=torch.Generator().manual_seed(2)).to(torch.bfloat16)
    world.expect()
    world.prefill(0, 32)
    assert world.found == (6, 0)


def test_only_the_end_of_a_long_context_is_audited_and_a_lost_request_times_out(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(promote, "AUDIT_BYTES", 2 * world.rows.token_bytes * BLOCK)
    world.held[:6] = 0
    world.expect()
    world.prefill(0, 32)
    assert world.found == (2, 0)
    assert world.auditor.choose(1.0) and not world.auditor.choose(1.0)
    monkeypatch.setattr(promote, "AUDIT_TIMEOUT_S", -1.0)
    world.auditor._busy_until = 0.0
    assert world.auditor.choose(1.0) and world.auditor.choose(1.0)


def test_a_fraction_of_requests_is_audited_one_at_a_time(world: World) -> None:
    assert not any(world.auditor.choose(0.0) for _ in range(100))
    chosen = 0
    for _ in range(100):
        if world.auditor.choose(0.5):
            chosen += 1
            assert not any(world.auditor.choose(1.0) for _ in range(5))
            world.expect()
            world.prefill(0, 32)
    assert 20 < chosen < 80 and world.found == (6 * chosen, 0)


def test_blocks_promoted_by_another_request_are_not_compared_with_themselves(world: World) -> None:
    world.held[:5] = 0
    assert world.auditor.choose(1.0)
    world.expect()
    world.prefill(5 * BLOCK - 1, 4)  # the first chunk, whose prefix is the cached part
    world.prefill(5 * BLOCK + 3, 9)
    assert world.found == (3, 0)
    assert world.auditor.choose(1.0)
    world.expect()
    world.prefill(32, 1)
    assert world.found == (3, 0) and world.auditor.choose(1.0)


def test_out_of_memory_skips_the_audit_and_allows_the_next_one(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    assert world.auditor.choose(1.0) and not world.auditor.choose(1.0)
    world.expect()
    with monkeypatch.context() as without:
        without.setattr(world.rows, "read", lambda _: None)
        world.prefill(0, 32)
    assert world.found == (0, 0) and world.auditor.choose(1.0)
    world.expect()
    world.prefill(0, 32)
    assert world.found == (6, 0)


def test_packed_rows_and_those_of_a_draft_model_are_not_compared(world: World, caplog) -> None:
    keys = Part("index keys", Slots.FULL, [torch.zeros(SLOTS // BLOCK, 7, dtype=torch.uint8)], BLOCK)
    plain = replace(world.kv, dtype=world.kv.buffers[0].dtype)
    rows = PoolRows(Description([keys, plain, replace(plain, is_draft=True)], SLOTS, torch.float32))
    one, other = (np.concatenate([[byte] * 7, world.held[0], world.held[byte]]).astype(np.uint8) for byte in (1, 2))
    assert rows.distance(one, other) == 0

    packed = PoolRows(Description([keys], SLOTS, torch.float32))
    auditor = Auditor(packed, BLOCK, world.table, world.counters)
    assert not auditor.choose(1.0) and not auditor.choose(1.0)
    assert caplog.text.count("--shadow-audit is off") == 1
