"""Descriptors that outlive the processes that created them (`runtime.processes.persistent_memory`)."""

from __future__ import annotations

import os
import select
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.processes import opened
from sglang_kevlar.runtime.processes import linux, persistent_memory
from sglang_kevlar.runtime.processes.persistent_memory import DescriptorKeeper, drop, find, keep


@pytest.fixture
def path(tmp_path: Path) -> Iterator[str]:
    keeper = DescriptorKeeper(str(tmp_path / "kept"))
    over = threading.Event()

    def serve() -> None:
        while not over.is_set():
            if select.select([keeper], [], [], 0.05)[0]:
                keeper.handle_request()

    thread = threading.Thread(target=serve)
    thread.start()
    yield str(tmp_path / "kept")
    over.set()
    thread.join()


def put(path: str, name: str, text: bytes) -> None:
    file = linux.memory_file("test")
    os.write(file, text)
    keep(path, name, len(text), file)
    os.close(file)


def text_of(path: str, name: str) -> bytes | None:
    found = find(path, name)
    if found is None:
        return None
    file, size = found
    try:
        return os.pread(file, size, 0)
    finally:
        os.close(file)


def test_a_descriptor_is_found_until_it_is_dropped_or_replaced(path: str) -> None:
    before = opened()
    for name, text in (("g0.rank0.0.", b"one"), ("g0.rank0.1.", b"two"), ("g0.rank1.0.", b"three")):
        put(path, name, text)
    put(path, "g0.rank0.1.", b"second")
    assert text_of(path, "g0.rank0.0.") == b"one" and text_of(path, "g0.rank0.1.") == b"second"
    assert len(opened() - before) == 3
    drop(path, "g0.rank0.")
    assert text_of(path, "g0.rank0.0.") is None and text_of(path, "g0.rank1.0.") == b"three"
    drop(path, "")
    assert opened() <= before


def test_a_malformed_message_is_ignored(path: str) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as line:
        for text in (b"", b"[]", b"{}", b'["keep", 1, 2]', b"\xff" * 5000):
            line.sendto(text, path)
    put(path, "name", b"there")
    assert text_of(path, "name") == b"there"


def test_a_descriptor_that_does_not_arrive_is_not_kept(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel drops the descriptor from the message when the keeper cannot open more files."""
    ask = persistent_memory._ask
    monkeypatch.setattr(persistent_memory, "_ask", lambda path, message, _=None: ask(path, message))
    with pytest.raises(OSError, match="can keep no more descriptors"):
        put(path, "name", b"there")
    assert find(path, "name") is None


def test_a_missing_keeper_is_an_immediate_error(tmp_path: Path) -> None:
    with pytest.raises(OSError):
        find(str(tmp_path / "nobody"), "name")
