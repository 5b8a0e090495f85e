"""Lets the frontends of a launch find a poison request together: they take turns at trials, and share each verdict."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Coroutine
from typing import Any

from sglang_kevlar.core.evidence import EpochId
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.trials import TrialLock
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends


class FileTrialLock(TrialLock):
    """The kernel releases the lock of a frontend that crashes."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._is_held = False

    def acquire(self) -> bool:
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        self._is_held = True
        return True

    def release(self) -> None:
        if self._is_held:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
            self._is_held = False


class PoisonBroadcast(RequestHooks):
    def __init__(self, others: SharedPortFrontends, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        self._others, self._spawn = others, spawn

    def on_poison(self, digest: bytes, refusal: str, epochs: list[EpochId]) -> None:
        async def tell() -> None:
            await self._others.call_others("poison_found", digest, refusal, epochs)

        self._spawn(tell())
