"""Decides when all cached KV is discarded because some of it was shown to be corrupt.

It is not known which pages are bad or where they were copied, so a discard covers every pool and shadow. It costs every
running request a recomputation, and so repeated discards back off.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.core.interfaces import GroupMetrics

logger = logging.getLogger(__name__)

#: Outputs that were computed before a discard may arrive this long after it.
IN_TRANSIT_S = 1.0
#: Corruption within this time after a discard has a cause that the discard did not remove. It is also the longest wait.
RECURS_WITHIN_S = 300.0
FIRST_BACKOFF_S = 1.0


class KvDiscards:
    def __init__(
        self,
        discard: Callable[[], Awaitable[str | None]],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        metrics: GroupMetrics,
    ) -> None:
        """``discard`` does the work, and returns why it failed or None. ``spawn`` runs a coroutine as a task."""
        self._discard = discard
        self._spawn = spawn
        self._metrics = metrics
        self._backoff = Backoff(FIRST_BACKOFF_S, RECURS_WITHIN_S)
        #: clear while a requested discard waits or runs
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        #: why the last discard failed, or None
        self._problem: str | None = None
        #: failures seen until this monotonic time were caused by KV that the last discard covered
        self._covered_until = float("-inf")
        #: whether this server has found corruption itself, and has not told those who hold copies of its KV yet
        self._has_own_finding = False
        #: whether they were told of the last discard
        self._was_passed_on = False
        #: Tells them. A discard that one of them has asked for is not passed on, or it could circle for ever.
        self.pass_on: Callable[[], Awaitable[None]] | None = None

    def recurs(self, failed_at: float) -> bool:
        """Whether a failure came so soon after a discard that stale KV cannot be its only cause."""
        return 0 < failed_at - self._covered_until < RECURS_WITHIN_S

    def request(self, failed_at: float, evidence: str, is_own: bool = True) -> None:
        """Discard the KV behind a failure at ``failed_at``, unless another discard covers it.

        ``is_own``: False if another server has found the corruption.
        """
        if failed_at <= self._covered_until:
            if is_own and not self._was_passed_on:
                self._has_own_finding = True
                self._spawn(self._pass_on_own_finding())
            return
        self._has_own_finding |= is_own
        if not self._is_idle.is_set():
            return
        self._is_idle.clear()
        backoff_s = self._backoff.failed(failed_at - self._covered_until)
        self._spawn(self._run(backoff_s if self.recurs(failed_at) else 0.0, evidence))

    async def result(self) -> str | None:
        """Wait for the requested discard. Returns why it failed, or None."""
        await self._is_idle.wait()
        return self._problem

    async def _run(self, delay_s: float, evidence: str) -> None:
        if delay_s:
            logger.error(
                "The KV cache is corrupt again, and is discarded in %g s. Check the GPUs; with a HiCache storage "
                "backend, also POST /hicache/storage-backend/clear",
                delay_s,
            )
            await asyncio.sleep(delay_s)
        await self._discard_and_log(evidence)
        self._is_idle.set()

    async def now(self, evidence: str) -> str | None:
        """Discard without backoff, so the caller has to bound how often it does. Returns why that failed, or None."""
        self._has_own_finding = True
        return await self._discard_and_log(evidence)

    async def _pass_on_own_finding(self) -> None:
        if self._has_own_finding:
            self._has_own_finding = False
            self._was_passed_on = True
            if self.pass_on is not None:
                await self.pass_on()

    async def _discard_and_log(self, evidence: str) -> str | None:
        self._problem = problem = await self._discard()
        self._covered_until = clock.monotonic() + IN_TRANSIT_S
        self._metrics.kv_discard("failed" if problem else "done")
        if problem:
            logger.error("Corrupt KV could not be discarded (%s); POST /flush_cache when idle. %s", problem, evidence)
        else:
            logger.warning("Discarded the KV cache of all worker groups and shadows. %s", evidence)
        self._was_passed_on = False
        await self._pass_on_own_finding()
        return problem
