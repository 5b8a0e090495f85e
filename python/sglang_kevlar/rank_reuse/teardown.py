"""Tears down a scheduler whose process survives: stops its threads, and closes its sockets and communicators."""

from __future__ import annotations

import inspect
import weakref
from typing import TYPE_CHECKING, Any

import prometheus_client
import sglang.srt.managers.scheduler as upstream

from sglang_kevlar.rank_reuse import communicators

if TYPE_CHECKING:
    from sglang_kevlar.worker.scheduler import KevlarScheduler


class _Watched:
    """Gives SGLang's watchdog thread access to a scheduler, without a reference that would keep it in memory."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = weakref.ref(scheduler)

    def _current(self, name: str) -> Any:
        scheduler = self._scheduler()
        if scheduler is None:
            raise SystemExit  # ends the watchdog's thread, and logs nothing
        return getattr(scheduler, name)

    def __getattr__(self, name: str) -> Any:
        value = self._current(name)
        if inspect.ismethod(value):  # the watchdog keeps a callback, and a bound method would keep the scheduler
            return lambda *args, **options: self._current(name)(*args, **options)
        return value


def prepare() -> None:
    """To be called once, before the first scheduler is created."""
    create = upstream.create_scheduler_watchdog
    upstream.create_scheduler_watchdog = lambda scheduler, **options: create(_Watched(scheduler), **options)


class Names:
    """Remembers which metrics existed before a scheduler, so that the scheduler's own can be unregistered.

    The next scheduler registers metrics with the same names, which would fail otherwise.
    """

    def __init__(self) -> None:
        self._before = set(prometheus_client.REGISTRY._collector_to_names)

    def free(self) -> None:
        for collector in set(prometheus_client.REGISTRY._collector_to_names) - self._before:
            prometheus_client.REGISTRY.unregister(collector)


def retire(scheduler: KevlarScheduler) -> None:
    """Close everything that keeps the scheduler alive, so that it can be garbage-collected."""
    communicators.release()
    scheduler.close_epoch()
