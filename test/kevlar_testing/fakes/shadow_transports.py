"""Shared setup for tests of KV replication from senders to stores, over each transport."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Iterator
from typing import Any

import pytest

from kevlar_testing.fakes.shadow_world import LAYOUT, Peer, Proxy, Source, Store
from kevlar_testing.running_clock import RunningClock
from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication import sender as sender_module
from sglang_kevlar.kv.replication import server as server_module
from sglang_kevlar.kv.transport import Transport, TransportError, choose, require

TRANSPORTS = ("shm", "tcp", "mooncake")
WINDOW = 8 * LAYOUT.block_bytes


#: transports to reuse, because a Mooncake engine lives as long as its process
SPARE: list[Transport] = []


class World:
    """Creates what a test needs, and tears it down."""

    def __init__(self, directory, transport: str) -> None:
        self.directory = directory
        self.transport_name = transport
        self._transports: list[Transport] = []
        self.launch = secrets.token_hex(4)
        self._made: list = []

    def transport(self) -> Transport:
        """A transport as a separate process would have it."""
        spare = SPARE.pop() if SPARE and self.transport_name == "mooncake" else choose(self.transport_name, "127.0.0.1")
        self._transports.append(spare)
        return spare

    def store(self, *args, **kwargs) -> Store:
        self._made.append(store := Store(self.directory, self.transport(), *args, **kwargs))
        return store

    def source(self, *args, **kwargs) -> Source:
        source = Source(self.directory, self.launch, self.transport(), *args, **kwargs)
        self._made.append(source.sender)
        return source

    def proxy(self, store: Store) -> Proxy:
        self._made.append(proxy := Proxy(self.directory, store))
        return proxy

    def peer(self, *args, **kwargs) -> Peer:
        peer = Peer(args[0], self.launch, self.transport(), *args[1:], **kwargs)
        self._made.append(peer)
        return peer

    def windows(self) -> set[str]:
        """The shared memory windows that this process has open or mapped."""
        names = set()
        for number in os.listdir("/proc/self/fd"):
            with contextlib.suppress(FileNotFoundError):
                names.add(os.readlink(f"/proc/self/fd/{number}"))
        return {name for name in names if name.startswith(f"/memfd:kevlar-{self.launch}")}

    def end(self) -> None:
        while self._made:
            made = self._made.pop()
            made.close() if isinstance(made, Peer) else made.stop()
        assert not self.windows()
        if self.transport_name == "mooncake":
            SPARE.extend(self._transports)


def make_world(transport: str, directory: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """The body of a fixture."""
    try:
        require(transport)
    except TransportError as error:
        pytest.skip(str(error))
    monkeypatch.setattr(clock, "monotonic", RunningClock())
    monkeypatch.setattr(sender_module, "WINDOW_BYTES", WINDOW)
    monkeypatch.setattr(sender_module, "STAGED_TOKENS", 0)
    monkeypatch.setattr(server_module, "POLL_INTERVAL_MS", 20)
    monkeypatch.setattr(sender_module, "POLL_INTERVAL_S", 0.02)
    monkeypatch.setattr(sender_module, "RESYNC_BACKOFF_S", 0.0)
    world = World(directory, transport)
    yield world
    world.end()
