"""Finds device memory that a rank's resets have leaked.

Some of SGLang's buffers grow with the traffic and never shrink, which they would also do without a reset. So the memory
after a reset is compared with that shortly before the failure, and not with that of the first start.
"""

from __future__ import annotations

from collections.abc import Callable


class MemoryWatch:
    def __init__(self, allocated_bytes: Callable[[], int]) -> None:
        self._allocated_bytes = allocated_bytes
        #: the last sample, and the number of forward passes before it
        self._bytes = 0
        self._sampled_at: int | None = None
        #: of all resets together, so that small leaks add up
        self._leaked_bytes = 0

    def sample(self, passes: int) -> None:
        """``passes``: counts the forward passes of this epoch. The allocator's statistics are slow to read."""
        if passes != self._sampled_at:
            self._bytes = self._allocated_bytes()
            self._sampled_at = passes

    def count_reset(self) -> int:
        """Call this once after each reset. Returns the bytes that all resets have leaked."""
        self._leaked_bytes = max(0, self._leaked_bytes + self._allocated_bytes() - self._bytes)
        self._sampled_at = None
        return self._leaked_bytes
