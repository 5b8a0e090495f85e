"""When a file system counts as too full for a start."""

from __future__ import annotations

import pytest

from sglang_kevlar.runtime.processes import full_disks

MIB = 1 << 20


@pytest.mark.parametrize(
    ("free_mib", "ranks", "is_full"),
    [(0, 0, True), (1, 0, False), (31, 1, True), (32, 1, False), (64, 2, False), (64, 8, True), (256, 8, False)],
)
def test_shared_memory_is_full_if_the_ranks_that_start_need_more(
    monkeypatch: pytest.MonkeyPatch, free_mib: int, ranks: int, is_full: bool
) -> None:
    monkeypatch.setattr(full_disks, "_free", {"/dev/shm": free_mib * MIB, "/run": MIB}.get)
    assert full_disks.find_for_start("/run", ranks) == (["/dev/shm"] if is_full else [])
    note = f" (/dev/shm has only {free_mib} MiB free, which may be too little for a start)" if is_full else ""
    assert full_disks.explain_failed_start("NCCL error", "/run", ranks) == f"NCCL error{note}"
