"""The persistent memory of one rank's KV pool: an anonymous file that the launcher holds open."""

from __future__ import annotations

import json
import logging
import mmap
import os
from hashlib import blake2b

import numpy as np

from sglang_kevlar.runtime.processes import linux

logger = logging.getLogger(__name__)

_DIGEST_BYTES = 16
#: how much is overwritten at a time on a host that cannot free pages
_ZEROING_BYTES = 1 << 20
#: Header words: the signature (two words), the pool's memory budget in bytes, 1 from a restore until the rank has
#: served, and the restored tokens.
_DIGEST, _BUDGET, _UNPROVEN, _RESTORED, _WORDS = slice(0, 2), 2, 3, 4, 5


def restored_tokens(path: str) -> int | None:
    """How many tokens the rank that uses this memory has restored when it started. None if no rank uses it."""
    try:
        with open(path, "rb") as file:
            header = np.frombuffer(file.read(8 * _WORDS), np.uint64)
    except OSError:
        return None
    return int(header[_RESTORED]) if header[_DIGEST].any() else None


def is_owned(path: str) -> bool:
    """Whether a rank has signed the memory, and `disown` has not been called since."""
    try:
        with open(path, "rb") as file:
            return any(file.read(_DIGEST_BYTES))
    except OSError:
        return False


def disown(path: str) -> None:
    """Clear the signature, which invalidates the KV in the memory for all ranks.

    A rank that is starting discards that KV and signs again (`PersistentPool.follow`).
    """
    try:
        file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return
    try:
        if os.fstat(file).st_size:
            os.pwrite(file, bytes(_DIGEST_BYTES), 0)
    finally:
        os.close(file)


class PoolMemory:
    """Allocates pieces of one file. Every rank requests them in the same order, and so finds its predecessor's data.

    That data is valid only if `recognise` returns True. The file never shrinks, because a warm standby may map it.
    """

    def __init__(self, path: str, afresh: bool = False, in_use: bool = False) -> None:
        """Open the memory at ``path``. Raises OSError.

        ``afresh`` discards the predecessor's data. ``in_use`` says that the predecessor is still running; nothing is
        then modified before `take_over`.
        """
        self.path = path
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._in_use = in_use
        if not in_use:
            self._forget_unproven(afresh)
        self._end = 0
        #: the name and size of each piece, in file order
        self._pieces: list[tuple[str, int]] = []
        self._header = np.frombuffer(self.take(8 * _WORDS, "header"), np.uint64)
        self._signature = np.zeros(2, np.uint64)

    def _forget_unproven(self, afresh: bool) -> None:
        if any(os.pread(self._file, 8, 8 * _UNPROVEN)):
            logger.warning(
                "The previous rank crashed after restoring the KV cache, before serving; starting without it."
            )
            afresh = True
        if afresh:
            self._free_from(0)

    def take_over(self, afresh: bool) -> None:
        """Take ownership once the predecessor has exited. Does nothing unless the memory was opened ``in_use``."""
        if self._in_use:
            self._in_use, budget = False, self.budget
            self._forget_unproven(afresh)
            self.budget = budget

    def close(self) -> None:
        """Close the file. Existing pieces stay mapped until nothing refers to them."""
        os.close(self._file)

    def take(self, size: int, what: str) -> mmap.mmap:
        """Map the next piece, which is either zeroed or has the predecessor's data."""
        space = -(-size // mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY
        if os.fstat(self._file).st_size < self._end + space:
            os.ftruncate(self._file, self._end + space)
        piece = mmap.mmap(self._file, size, offset=self._end)
        self._pieces.append((what, size))
        self._end += space
        return piece

    def _free_from(self, begin: int) -> None:
        """Free the memory from offset ``begin`` on. It reads as zeros afterwards."""
        size = os.fstat(self._file).st_size - begin
        if size <= 0:
            return
        with mmap.mmap(self._file, size, offset=begin) as rest:
            if linux.release_pages(rest):
                return
        for offset in range(begin, begin + size, _ZEROING_BYTES):
            chunk = os.pread(self._file, _ZEROING_BYTES, offset)
            zeros = bytes(len(chunk))
            if chunk != zeros:  # a write would allocate the pages that were never used
                os.pwrite(self._file, zeros, offset)

    @property
    def budget(self) -> int:
        """The memory budget in bytes by which the predecessor sized its pool; 0 if there was no predecessor."""
        return int(self._header[_BUDGET])

    @budget.setter
    def budget(self, size: int) -> None:
        if not self._in_use:
            self._header[_BUDGET] = size

    def recognise(self, owner: str) -> bool:
        """Whether the predecessor signed the same layout for the same ``owner``.

        If not, the signature is cleared, and the caller must clear the pieces before it calls `sign`.
        """
        layout = json.dumps([owner, self._pieces]).encode()
        self._signature = np.frombuffer(blake2b(layout, digest_size=_DIGEST_BYTES).digest(), np.uint64)
        if (self._header[_DIGEST] == self._signature).all():
            return True
        self.disown()
        return False

    def sign(self) -> None:
        """Mark the content as valid for the owner that `recognise` has named."""
        self._free_from(self._end)
        self.sign_again()

    @property
    def is_signed(self) -> bool:
        """Whether the signature is intact: `disown` has not been called since `sign` or `recognise`."""
        return bool(self._header[_DIGEST].any())

    def disown(self) -> None:
        """Invalidate the content until this rank signs it."""
        self._header[_DIGEST] = 0

    def sign_again(self) -> None:
        self._header[_DIGEST] = self._signature

    def count_restored(self, tokens: int) -> None:
        self._header[_RESTORED] = tokens

    def prove(self, proven: bool) -> None:
        """Record whether the rank has served since its restore. If it crashes before, its successor starts empty."""
        self._header[_UNPROVEN] = not proven
