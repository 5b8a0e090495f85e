"""Publishes a rank's replication counters in a file, for other processes to read."""

from __future__ import annotations

import logging

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.kv.replication.protocol import ShadowCounters

logger = logging.getLogger(__name__)


class CountersFile:
    def __init__(self, path: str, counters: ShadowCounters) -> None:
        self.path = path
        self._counters = counters
        self._written = b""

    def write(self) -> None:
        """Write the counters if they have changed."""
        data = msgspec.json.encode(self._counters)
        if data == self._written:
            return
        self._written = data
        try:
            write_atomically(self.path, data)
        except OSError as error:
            logger.warning("Cannot write the KV replication counters: %s", error)
