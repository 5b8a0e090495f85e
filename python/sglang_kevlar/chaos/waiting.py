"""Waits that an event, such as Ctrl-C, can interrupt."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

_Result = TypeVar("_Result")


async def unless(event: asyncio.Event, coroutine: Coroutine[Any, Any, _Result]) -> _Result | None:
    """Return the result of ``coroutine``. If ``event`` is set first, cancel ``coroutine`` and return None."""
    interrupt, work = asyncio.create_task(event.wait()), asyncio.create_task(coroutine)
    try:
        await asyncio.wait((interrupt, work), return_when=asyncio.FIRST_COMPLETED)
        return work.result() if work.done() else None
    finally:
        for task in (interrupt, work):
            task.cancel()
        await asyncio.gather(interrupt, work, return_exceptions=True)
