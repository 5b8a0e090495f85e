"""Snapshots of recurrent states: which ones a restarted rank finds, whenever its predecessor crashed."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang_kevlar.kv.persistent.recurrent_states import SNAPSHOT_INTERVAL_TOKENS, RecurrentStates  # noqa: E402

REQUESTS, LENGTH, PAGES = 3, 200, 500


class Memory:
    """Fake persistent memory: a rank finds the pieces of its predecessor."""

    def __init__(self) -> None:
        self.pieces: dict[str, bytearray] = {}

    def take(self, size: int, what: str) -> bytearray:
        return self.pieces.setdefault(what, bytearray(size))


class Slots:
    def __init__(self) -> None:
        self.free_slots = list(range(1, 10))

    def alloc(self, count: int) -> torch.Tensor | None:
        return torch.tensor([self.free_slots.pop()]) if self.free_slots else None

    def free(self, slots: torch.Tensor) -> None:
        self.free_slots += slots.tolist()


def name(page: int) -> bytes:
    return np.array([page, 7], np.uint64).tobytes()


def hashes(pages: np.ndarray) -> np.ndarray:
    return np.column_stack([pages, np.full(len(pages), 7)]).astype(np.uint64)


class Rank:
    """The request in a row has the pages from 100 * row on, one for each token."""

    def __init__(self, memory: Memory) -> None:
        table = torch.arange(REQUESTS)[:, None] * 100 + torch.arange(LENGTH)
        self.cache = SimpleNamespace(conv=[torch.zeros(2, 10, 3)], temporal=torch.zeros(2, 10, 4, 5))
        self.slots = Slots()
        requests = SimpleNamespace(
            req_to_token=table, mamba_allocator=self.slots, mamba_pool=SimpleNamespace(mamba_cache=self.cache)
        )
        pool = SimpleNamespace(full_kv_pool=None)
        scheduler: Any = SimpleNamespace(
            page_size=1,
            req_to_token_pool=requests,
            token_to_kv_pool_allocator=SimpleNamespace(get_kvcache=lambda: pool),
        )
        self.states = RecurrentStates(scheduler, memory, hashes)  # type: ignore[arg-type]

    def decode(self, row: int, seen: int, request: str = "r", ends: bool = True) -> None:
        """A forward pass for a request whose state has seen this many tokens. That count is also the state's value."""
        for state in (*self.cache.conv, self.cache.temporal):
            state[:, row + 1] = seen
        req = SimpleNamespace(rid=request, kv=SimpleNamespace(req_pool_idx=row, mamba_pool_idx=torch.tensor(row + 1)))
        batch: Any = SimpleNamespace(
            forward_mode=SimpleNamespace(is_decode=lambda: True), reqs=[req], seq_lens_cpu=torch.tensor([seen + 1])
        )
        begun = self.states.begin_pass(batch)
        if ends:
            self.states.end_pass(begun, name)

    def take_over(self, row: int) -> dict[int, int]:
        """The lengths at which the next rank finds a state of the request, and their values."""
        self.states.begin_takeover(lambda numbers: numbers)
        found = {}

        def insert(had: int, end: int, mamba_value: torch.Tensor) -> Any:
            slot = int(mamba_value)
            values = {*self.cache.temporal[:, slot].flatten().tolist(), *self.cache.conv[0][:, slot].flatten().tolist()}
            assert len(values) == 1
            found[end] = int(values.pop())
            return SimpleNamespace(mamba_exist=False)

        self.states.insert(np.arange(LENGTH) + 100 * row, 0, insert)
        return found


def test_restarted_rank_finds_the_last_two_snapshots_of_a_request() -> None:
    memory = Memory()
    rank = Rank(memory)
    for seen in range(41, 41 + 3 * SNAPSHOT_INTERVAL_TOKENS):
        rank.decode(1, seen)
        found = Rank(memory).take_over(1)
        assert all(end == value for end, value in found.items())
        assert seen - max(found) < SNAPSHOT_INTERVAL_TOKENS
    assert sorted(found) == [41 + SNAPSHOT_INTERVAL_TOKENS, 41 + 2 * SNAPSHOT_INTERVAL_TOKENS]


def test_snapshot_is_valid_only_after_its_forward_pass() -> None:
    memory = Memory()
    rank = Rank(memory)
    rank.decode(0, 50)
    rank.decode(0, 50 + SNAPSHOT_INTERVAL_TOKENS, ends=False)
    assert Rank(memory).take_over(0) == {50: 50}


def test_next_request_in_a_row_overwrites_one_snapshot_at_a_time() -> None:
    memory = Memory()
    rank = Rank(memory)
    rank.decode(0, 50)
    rank.decode(0, 50 + SNAPSHOT_INTERVAL_TOKENS)
    rank.decode(0, 20, "other", ends=False)
    assert Rank(memory).take_over(0) == {50 + SNAPSHOT_INTERVAL_TOKENS: 50 + SNAPSHOT_INTERVAL_TOKENS}


def test_restore_stops_when_state_slots_run_out() -> None:
    memory = Memory()
    rank = Rank(memory)
    rank.decode(0, 50)
    after = Rank(memory)
    after.slots.free_slots.clear()
    assert after.take_over(0) == {}
