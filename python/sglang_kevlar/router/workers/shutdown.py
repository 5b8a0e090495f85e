"""Keeps the router's probes from holding up a worker's graceful shutdown.

SGLang stops its scheduler before its HTTP server, which then waits for all of its handlers. That of ``/server_info``
waits for the scheduler, also after its client has left. So a worker that gets this request in the last seconds of its
shutdown never exits. The probes that repeat, or that follow a weight update, check for a shutdown first.
"""

from __future__ import annotations

import asyncio

from sglang_kevlar.router.workers.http import WorkerHttp

#: The health check of a paused worker waits, and one that is shutting down fails at once.
HEALTH_TIMEOUT_S = 1.0


async def may_be_shutting_down(http: WorkerHttp, timeout_s: float) -> bool:
    """Also true for a worker that is warming up, which answers alike. ``timeout_s``: of ``/ready``. Raises OSError."""
    if not await _says_unavailable(http, "/ready", timeout_s):
        return False
    try:
        return await _says_unavailable(http, "/health_generate", HEALTH_TIMEOUT_S)
    except TimeoutError:
        await check_responds(http, timeout_s)
        return False


async def check_responds(http: WorkerHttp, timeout_s: float) -> None:
    """Call this after a timeout: the HTTP server is blocked while it waits for its scheduler's exit. Raises OSError."""
    await http.ask("/ready", seconds=timeout_s)


async def _says_unavailable(http: WorkerHttp, path: str, timeout_s: float) -> bool:
    """SGLang's 503 has no body, unlike that of a proxy which does not forward the route."""
    async with asyncio.timeout(timeout_s), http.stream(path, may_use_reserve=True) as (status, connection):
        body = await connection.read()
    return status == 503 and not body
