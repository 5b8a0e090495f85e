"""Use each private part of CPython that ``server/thread_pools.py`` relies on. Needs only the standard library."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

from sglang_kevlar.server import thread_pools

TIMEOUT_S = 60


async def forward_stop_iteration() -> None:
    thread_pools.forward_stop_iteration()
    async with asyncio.timeout(TIMEOUT_S):
        (error,) = await asyncio.gather(asyncio.to_thread(next, iter(())), return_exceptions=True)
    assert isinstance(error, RuntimeError) and isinstance(error.__cause__, StopIteration), repr(error)


def replace_stuck_threads() -> None:
    thread_pools.STUCK_AFTER_S = 0.02
    returns = threading.Event()
    (pool,) = thread_pools.pools_of(SimpleNamespace(parallel=ThreadPoolExecutor(2), serial=ThreadPoolExecutor(1)))
    thread_pools.replace_stuck_threads(pool)
    wait([pool.submit(int) for _ in range(50)])  # after a backlog, the pool overestimates its idle threads
    stuck = [pool.submit(returns.wait) for _ in range(5)]
    try:
        assert pool.submit(int, "7").result(TIMEOUT_S) == 7
    finally:
        returns.set()
    assert all(future.result(TIMEOUT_S) for future in stuck)
    pool.shutdown()


asyncio.run(forward_stop_iteration())
replace_stuck_threads()
