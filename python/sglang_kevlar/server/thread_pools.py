"""Keeps one request's work in a thread from blocking the requests that share its pool, be the pool ours or SGLang's.

Python cannot stop a thread. So a pool gets another thread for each one that is stuck, and the stuck work runs on.
SGLang owns most of these pools, and `concurrent.futures` has no public way to grow one. A slow test runs the private
parts that are used here on each supported Python.
"""

from __future__ import annotations

import asyncio.futures
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

logger = logging.getLogger(__name__)

#: Work that has run for this long is taken for stuck. If it is only slow, that costs one more thread.
STUCK_AFTER_S = 120.0
#: how often a pool is examined in that time
POLLS = 12
#: the most threads that one pool gets beyond its size
MAX_EXTRA_THREADS = 128


def forward_stop_iteration() -> None:
    """Let a StopIteration in any thread reach the task that awaits it, as a RuntimeError. A second call does nothing.

    In Python 3.11, an asyncio future refuses that exception, and is then never done. Later releases convert it too.
    """
    convert = asyncio.futures._convert_future_exc  # type: ignore[attr-defined]
    if hasattr(convert, "__wrapped__"):
        return

    @functools.wraps(convert)
    def convert_exception(error: BaseException) -> Any:
        if not isinstance(error, StopIteration):
            return convert(error)
        converted = RuntimeError("a thread raised StopIteration")
        converted.__cause__ = error
        return converted

    asyncio.futures._convert_future_exc = convert_exception  # type: ignore[attr-defined]


def pools_of(owner: object, depth: int = 2) -> Iterator[ThreadPoolExecutor]:
    """The pools among an object's attributes, and theirs. Each of SGLang's multimodal processors may add some.

    A pool of one thread is left out, because its work may rely on running in sequence.
    """
    for value in list(getattr(owner, "__dict__", {}).values()):
        if isinstance(value, ThreadPoolExecutor):
            if value._max_workers > 1:
                yield value
        elif depth > 1:
            yield from pools_of(value, depth - 1)


def replace_stuck_threads(pool: ThreadPoolExecutor, on_stuck: Callable[[Future[Any]], None] | None = None) -> None:
    """From now on, give ``pool`` a thread for each one that is stuck. ``on_stuck`` is called in another thread."""
    if "submit" not in vars(pool):
        pool.submit = _PoolWatch(pool, on_stuck).submit  # type: ignore[method-assign]


class _PoolWatch:
    """Polls a pool's work from a thread of its own, which exists only while the pool has work."""

    def __init__(self, pool: ThreadPoolExecutor, on_stuck: Callable[[Future[Any]], None] | None) -> None:
        self._pool = pool
        self._submit = pool.submit
        self._size = pool._max_workers
        self._on_stuck = on_stuck
        self._lock = threading.Lock()
        #: For all unfinished work, how many polls have found it running. Unlike a clock, they stop with the process.
        self._polls: dict[Future[Any], int] = {}
        self._is_polling = False

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = self._submit(function, *args, **kwargs)
        with self._lock:
            self._polls[future] = 0
            if not self._is_polling:
                threading.Thread(target=self._run, name="pool-watch", daemon=True).start()
                self._is_polling = True
        future.add_done_callback(self._forget)
        return future

    def _forget(self, future: Future[Any]) -> None:
        with self._lock:
            del self._polls[future]

    def _run(self) -> None:
        has_work = True
        while has_work:
            time.sleep(STUCK_AFTER_S / POLLS)
            has_work = self._poll()

    def _poll(self) -> bool:
        """Returns whether the pool has work. If not, the next `submit` starts another thread."""
        with self._lock:
            for future in filter(Future.running, self._polls):
                self._polls[future] += 1
            newly_stuck = [future for future, polls in self._polls.items() if polls == POLLS + 1]
            stuck = sum(polls > POLLS for polls in self._polls.values())
            has_work = self._is_polling = bool(self._polls)
        if not newly_stuck:
            return has_work
        remedy = "Other threads replace them" if stuck <= MAX_EXTRA_THREADS else "Restart the server to free them"
        name = self._pool._thread_name_prefix
        logger.warning("%d threads of pool %r have not returned for %g s. %s.", stuck, name, STUCK_AFTER_S, remedy)
        self._grow(self._size + min(stuck, MAX_EXTRA_THREADS))
        if self._on_stuck is not None:
            for future in newly_stuck:
                self._on_stuck(future)
        return has_work

    def _grow(self, threads: int) -> None:
        """A higher limit alone would start no thread for the work that is queued already."""
        pool = self._pool
        with pool._shutdown_lock:
            pool._max_workers = max(pool._max_workers, threads)
            while not pool._shutdown and len(pool._threads) < threads:
                pool._adjust_thread_count()
