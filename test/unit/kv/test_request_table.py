"""The request table lists the pages of each request, in a bounded number of entries."""

from __future__ import annotations

import numpy as np

from sglang_kevlar.kv.persistent import request_table
from sglang_kevlar.kv.persistent.request_table import RequestTableWriter


def test_entries_and_memory_of_finished_requests_are_reused(monkeypatch):
    monkeypatch.setattr(request_table, "FINISHED_ENTRIES", 3)
    memory: dict[str, bytearray] = {}

    def writer() -> RequestTableWriter:
        return RequestTableWriter(lambda size, what: memory.setdefault(what, bytearray(size)), 2, 10, 1)

    def requests(writer: RequestTableWriter) -> list[tuple[int, int]]:
        return sorted(request_table.request_of(word) for word in writer.words().tolist() if word)

    first = writer()
    for number in range(20):
        first.note(str(number), np.arange(10), 5, moving=False)
        if number:
            first.end(str(number))
    assert requests(first) == [(1, 5), (18, 5), (19, 5), (20, 5)]
    assert np.count_nonzero(first._pages.any(axis=1)) == 4
    # The restarted rank finds the same requests. All count as finished, so the oldest one's entry is reused.
    second = writer()
    assert requests(second) == [(1, 5), (18, 5), (19, 5), (20, 5)]
    second.note("new", np.arange(10), 7, moving=False)
    assert requests(second) == [(18, 5), (19, 5), (20, 5), (21, 7)]


def test_pages_replaced_by_duplicates_are_recorded_again():
    memory: dict[str, bytearray] = {}
    writer = RequestTableWriter(lambda size, what: memory.setdefault(what, bytearray(size)), 2, 10, 1)
    writer.note("a", np.arange(10), 5, moving=True)
    writer.note("a", np.arange(10) + 1, 6, moving=False)
    assert writer.pages(writer._places["a"], 0, 6).tolist() == [1, 2, 3, 4, 5, 6]
    writer.note("a", np.zeros(10, int), 7, moving=False)
    assert writer.pages(writer._places["a"], 0, 7).tolist() == [1, 2, 3, 4, 5, 6, 0]
