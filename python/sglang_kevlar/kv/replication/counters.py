"""Publishes a rank's replication counters in a file, for other processes to read."""

from __future__ import annotations

import logging

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.protocol import ShadowCounters

logger = logging.getLogger(__name__)

WRITE_INTERVAL_S = 0.5


class CountersFile:
    def __init__(self, path: str, counters: ShadowCounters) -> None:
        self.path = path
        self._counters = counters
        self._written = b""
        self._next = 0.0

    def write(self) -> None:
        """Write the counters if the interval has passed and they have changed."""
        if clock.monotonic() < self._next:
            return
        self._next = clock.monotonic() + WRITE_INTERVAL_S
        data = msgspec.json.encode(self._counters)
        if data == self._written:
            return
        self._written = data
        try:
            write_atomically(self.path, data)
        except OSError as error:
            logger.warning("Cannot write the KV replication counters: %s", error)
