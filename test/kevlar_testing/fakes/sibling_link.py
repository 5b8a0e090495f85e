"""The borrower's end of a real link, for tests that choose its messages."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

from sglang_kevlar.siblings.dialler import Dialler
from sglang_kevlar.siblings.handshake import Identity
from sglang_kevlar.siblings.neighbours import Neighbours
from sglang_kevlar.siblings.source import Disconnect

TIMEOUT_S = 60.0


class BorrowerEnd:
    """Stands for `SiblingGroups`. It gets the lender's name, then its messages, and at last a `Disconnect`."""

    def __init__(self, dialler: Dialler, port: int) -> None:
        self._events: asyncio.Queue[Any] = asyncio.Queue()
        self.neighbours = Neighbours()
        dialler.source = self
        sibling = SimpleNamespace(address=f"127.0.0.1:{port}")
        sibling.link = self.link = dialler.dial(sibling)

    def on_connected(self, sibling: object, name: str) -> None:
        self._events.put_nowait(name)

    def on_message(self, sibling: object, message: object) -> None:
        self._events.put_nowait(message)

    def on_disconnected(self, sibling: object, disconnect: Disconnect) -> None:
        self._events.put_nowait(disconnect)

    async def next(self) -> Any:
        return await asyncio.wait_for(self._events.get(), TIMEOUT_S)


@contextlib.asynccontextmanager
async def borrowing(own: Identity, port: int, has_tls: bool = False, lease_s: float = 30) -> AsyncIterator[BorrowerEnd]:
    dialler = Dialler([], own, "127.0.0.1", 0, has_tls, lease_s)
    try:
        yield BorrowerEnd(dialler, port)
    finally:
        await dialler.close()
