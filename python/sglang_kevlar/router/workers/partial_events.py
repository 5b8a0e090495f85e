"""Bounds the memory that one worker's incomplete stream events take."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from sglang_kevlar.router.workers import faults

#: for all streams of a worker together
MAX_PARTIAL_BYTES = 256 << 20
#: An event up to this size is always accepted, so that a broken stream does not end the others.
SMALL_EVENT_BYTES = 1 << 20


class PartialEvents:
    def __init__(self) -> None:
        self._buffers: dict[int, bytearray] = {}

    @contextmanager
    def buffer(self) -> Iterator[bytearray]:
        """The buffer of one stream. It is emptied at the end, because a traceback may keep it alive for long."""
        buffer = bytearray()
        self._buffers[id(buffer)] = buffer
        try:
            yield buffer
        finally:
            del self._buffers[id(buffer)]
            buffer.clear()

    def check(self, buffer: bytearray) -> None:
        """Raises FaultError if ``buffer`` has grown too large."""
        if len(buffer) > SMALL_EVENT_BYTES and sum(map(len, self._buffers.values())) > MAX_PARTIAL_BYTES:
            buffer.clear()
            why = f"the worker's incomplete events are longer than {MAX_PARTIAL_BYTES >> 20} MiB"
            raise faults.FaultError(faults.malformed(why))
