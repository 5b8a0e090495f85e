"""Persistence for models with recurrent states, whose KV is useless without the state at the same position.

Each token overwrites its request's state, so the rank snapshots the state into persistent memory every few tokens. A
request alternates between two snapshots, so one is always complete. A snapshot is labeled with the hash of the last
page that the state has seen. The hash is cleared before the snapshot is overwritten, and set after the forward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

from sglang_kevlar.kv.persistent.allocation import Least
from sglang_kevlar.kv.persistent.auxiliary_states import AuxiliaryStates, Insert, Source
from sglang_kevlar.kv.persistent.page_hashes import same_everywhere

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.kv.persistent.memory import PoolMemory

#: A request's state is snapshotted at this interval, which bounds the tokens to recompute.
SNAPSHOT_INTERVAL_TOKENS = 16
#: piece names are part of the memory's format
_HASHES = "names of states"


class _Snapshot(NamedTuple):
    """A snapshot that has no hash yet."""

    row: int
    #: the last page that the state has seen
    page: int
    #: the row's write count, which shows whether the row was overwritten since
    number: int


class RecurrentStates(AuxiliaryStates):
    plain = False

    def __init__(self, scheduler: Scheduler, memory: PoolMemory, hashes: Callable[[np.ndarray], np.ndarray]) -> None:
        super().__init__(scheduler, memory, hashes)
        self.kv = self.kv.full_kv_pool
        self._page_hashes = hashes
        requests = scheduler.req_to_token_pool
        self._slots: np.ndarray = requests.req_to_token.numpy()
        self._allocator = requests.mamba_allocator
        cache = requests.mamba_pool.mamba_cache
        #: each (layers, slots, ...)
        self._states = [state for state in (*cache.conv, cache.temporal) if state.numel()]
        rows = 2 * len(self._slots)
        #: for each row: its hash (two words) and its write count
        self._hashes = np.frombuffer(memory.take(rows * 24, _HASHES), np.uint64).reshape(rows, 3)
        self._copies = [
            np.frombuffer(memory.take(rows * state[:, 0].nbytes, _piece(number)), np.uint8).reshape(rows, -1)
            for number, state in enumerate(self._states)
        ]
        #: for each row of `_slots`: the request, the position of its last snapshot, and which of the two that was
        self._last: dict[int, tuple[str, int, int]] = {}
        self._restored_rows: dict[bytes, int] = {}

    def clear(self) -> None:
        self._hashes[:, 0] = 0

    # -- while the rank serves

    def begin_pass(self, batch: ScheduleBatch) -> list[_Snapshot]:
        """Snapshot the states that are due, as the previous passes left them."""
        if not batch.forward_mode.is_decode():
            return []
        copies = []
        for req, length in zip(batch.reqs, batch.seq_lens_cpu.tolist(), strict=True):
            row, seen = req.kv.req_pool_idx, length - 1
            request, last, side = self._last.get(row, ("", 0, 1))
            if seen % self.page or (request == req.rid and seen - last < SNAPSHOT_INTERVAL_TOKENS):
                continue
            self._last[row] = req.rid, seen, 1 - side
            page = int(self._slots[row, seen - 1]) // self.page
            copies.append(self._copy(2 * row + 1 - side, int(req.kv.mamba_pool_idx), page))
        return copies

    def _copy(self, row: int, slot: int, page: int) -> _Snapshot:
        self._hashes[row, 0] = 0
        self._hashes[row, 2] += 1
        for copies, state in zip(self._copies, self._states, strict=True):
            copies[row] = state[:, slot].contiguous().view(-1).view(torch.uint8).numpy()
        return _Snapshot(row, page, int(self._hashes[row, 2]))

    def end_pass(self, begun: list[_Snapshot], hash_of: Callable[[int], bytes | None]) -> None:
        for copy in begun:
            page_hash = hash_of(copy.page)
            if page_hash is not None and self._hashes[copy.row, 2] == copy.number:
                first, second = np.frombuffer(page_hash, np.uint64)
                self._hashes[copy.row, 1] = second
                self._hashes[copy.row, 0] = first

    # -- when the rank restores its predecessor's pool

    def begin_takeover(self, least: Least) -> None:
        self._hashes[~same_everywhere(self._hashes[:, :2], least).all(axis=1), 0] = 0
        self._restored_rows = dict(_with_hash(self._hashes))

    def insert(self, pages: np.ndarray, had: int, insert: Insert) -> int:
        for index, page_hash in enumerate(self._page_hashes(pages)):
            row = self._restored_rows.get(page_hash.tobytes())
            if row is None or index < had:
                continue
            slot = self._allocator.alloc(1)
            if slot is None:
                break
            self._restore([copies[row] for copies in self._copies], slot)
            if insert(had, index + 1, mamba_value=slot).mamba_exist:
                self._allocator.free(slot)
            had = index + 1
        return had

    def _restore(self, copies: list[np.ndarray], slot: torch.Tensor) -> None:
        for copy, state in zip(copies, self._states, strict=True):
            value = torch.from_numpy(copy.copy()).view(state.dtype)
            state[:, int(slot)] = value.view(state[:, 0].shape)

    # -- when the rank copies from a peer's pool

    def usable(self, source: Source) -> int:
        theirs = {page_hash for page_hash, _ in _with_hash(_hashes_in(source))}
        return next((end for end in range(len(source.hashes), 0, -1) if source.hashes[end - 1].tobytes() in theirs), 0)

    def shortfall(self, have: int, end: int) -> dict[str, int]:
        missing = max(0, 1 - int(self._allocator.available_size()))
        return super().shortfall(have, end) | {"states": missing}

    def fetch(self, source: Source, have: int, slots: torch.Tensor) -> dict[str, Any] | None:
        wanted = source.hashes[-1].tobytes()
        hashes = _hashes_in(source)
        row = dict(_with_hash(hashes)).get(wanted)
        if row is None:
            return None
        before = hashes[row].copy()
        pieces = source.view.pieces
        copies = [np.frombuffer(pieces[_piece(number)], np.uint8) for number in range(len(self._states))]
        copied = [copy.reshape(len(hashes), -1)[row].copy() for copy in copies]
        # The peer may have begun to overwrite the snapshot.
        if (hashes[row] != before).any() or before[:2].tobytes() != wanted:
            return None
        slot = self._allocator.alloc(1)
        if slot is None:
            return None
        self._restore(copied, slot)
        return {"mamba_value": slot}

    def discard(self, slots: torch.Tensor, more: dict[str, Any] | None) -> None:
        if more is not None:
            self._allocator.free(more["mamba_value"])


def _piece(number: int) -> str:
    return f"states {number}"


def _hashes_in(source: Source) -> np.ndarray:
    return np.frombuffer(source.view.pieces[_HASHES], np.uint64).reshape(-1, 3)


def _with_hash(hashes: np.ndarray) -> Iterator[tuple[bytes, int]]:
    """Each hash with its row."""
    return ((hashes[row, :2].tobytes(), row) for row in np.flatnonzero(hashes[:, 0]).tolist())
