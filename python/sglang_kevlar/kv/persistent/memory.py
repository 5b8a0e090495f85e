"""The persistent memory of one rank's KV pool: an anonymous file that the launcher holds open."""

from __future__ import annotations

import json
import logging
import mmap
import os
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np

logger = logging.getLogger(__name__)

#: incremented on every change of the memory's format
FORMAT = 5
_DIGEST_BYTES = 16
#: Header words: digest of the description (two words), the pool's memory budget in bytes, 1 from a restore until the
#: rank has served, length of the description, restored and copied tokens. The description follows them.
_DIGEST, _BUDGET, _UNPROVEN, _DESCRIBED, _COUNTS, _WORDS = slice(0, 2), 2, 3, 4, slice(5, 7), 8
_HEADER_BYTES = 64 * mmap.ALLOCATIONGRANULARITY


class Piece(NamedTuple):
    what: str
    size: int


class Rows(NamedTuple):
    """A row of bytes for each slot of a KV pool."""

    #: offset in the file
    begin: int
    slots: int
    row_bytes: int

    def array_in(self, piece: mmap.mmap, begin: int) -> np.ndarray:
        """A view of the rows within ``piece``, which starts at file offset ``begin``."""
        size = self.slots * self.row_bytes
        return np.frombuffer(piece, np.uint8, size, self.begin - begin).reshape(self.slots, self.row_bytes)


class Description(NamedTuple):
    """The layout of the memory."""

    #: identifies the model and the shard that the KV belongs to
    owner: str
    #: in file order
    pieces: tuple[Piece, ...]
    kv: tuple[Rows, ...]

    def fits(self, other: Description) -> bool:
        """Whether KV can be copied row by row between the two pools. Their numbers of slots may differ."""
        mine, theirs = ([rows.row_bytes for rows in each.kv] for each in (self, other))
        return self.owner == other.owner and mine == theirs

    def encoded(self) -> bytes:
        return json.dumps([FORMAT, *self]).encode()

    @classmethod
    def decoded(cls, text: bytes) -> Description | None:
        """Returns None for another `FORMAT`, whose pieces may have a different meaning."""
        version, owner, pieces, kv = json.loads(text)
        if version != FORMAT:
            return None
        return cls(owner, tuple(Piece(*piece) for piece in pieces), tuple(Rows(*rows) for rows in kv))


class Counts(NamedTuple):
    """Tokens whose KV a rank did not compute."""

    #: restored when the rank started
    restored: int
    #: copied from other groups since then
    copied: int


def read_counts(path: str) -> Counts | None:
    """The counts of the rank that uses this memory, or None if no rank does."""
    try:
        file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        header = np.frombuffer(os.pread(file, 8 * _WORDS, 0), np.uint64)
    finally:
        os.close(file)
    if not header[_DIGEST].any():
        return None
    return Counts(*header[_COUNTS].tolist())


def is_owned(path: str) -> bool:
    """Whether a rank has signed the memory, and `disown` has not been called since."""
    try:
        with open(path, "rb") as file:
            return any(file.read(_DIGEST_BYTES))
    except OSError:
        return False


def disown(path: str) -> None:
    """Clear the signature, which invalidates the KV in the memory for all ranks.

    A rank that is starting discards that KV and signs again (`HostPool.follow`).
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

    That data is valid only if `recognise` returns True. The file never shrinks, because other ranks may have mapped it.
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
        self._pieces: list[Piece] = []
        self._maps: list[mmap.mmap] = []
        self._kv: list[Rows] = []
        #: the buffers registered with `add_kv`: uint8 (slots, row bytes)
        self.kv: list[np.ndarray] = []
        self._header = np.frombuffer(self.take(_HEADER_BYTES, "header"), np.uint64)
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
        space = _aligned(size)
        if os.fstat(self._file).st_size < self._end + space:
            os.ftruncate(self._file, self._end + space)
        piece = mmap.mmap(self._file, size, offset=self._end)
        self._pieces.append(Piece(what, size))
        self._maps.append(piece)
        self._end += space
        return piece

    def add_kv(self, address: int, slots: int, row_bytes: int) -> None:
        """Register a KV buffer with one row per slot. ``address`` must be within one of the pieces."""
        begin = 0
        for piece in self._maps:
            offset = address - np.frombuffer(piece, np.uint8).ctypes.data
            if 0 <= offset < len(piece):
                rows = Rows(begin + offset, slots, row_bytes)
                self._kv.append(rows)
                self.kv.append(rows.array_in(piece, begin))
                return
            begin += _aligned(len(piece))
        raise ValueError("a buffer of the KV pool is outside the persistent memory")

    def _free_from(self, begin: int) -> None:
        """Free the memory from offset ``begin`` on. It reads as zeros afterwards."""
        size = os.fstat(self._file).st_size - begin
        if size > 0:
            with mmap.mmap(self._file, size, offset=begin) as rest:
                rest.madvise(mmap.MADV_REMOVE)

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
        self._signature = _digest(self.description(owner).encoded())
        if (self._header[_DIGEST] == self._signature).all():
            return True
        self.disown()
        return False

    def description(self, owner: str) -> Description:
        return Description(owner, tuple(self._pieces), tuple(self._kv))

    def sign(self, owner: str) -> None:
        """Publish the layout and mark the content as valid for ``owner``."""
        self._free_from(self._end)
        text = self.description(owner).encoded()
        space = self._header.view(np.uint8)[8 * _WORDS :]
        space[: len(text)] = np.frombuffer(text, np.uint8)
        self._header[_DESCRIBED] = len(text)
        self._signature = _digest(text)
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

    def count(self, counts: Counts) -> None:
        self._header[_COUNTS] = counts

    def prove(self, proven: bool) -> None:
        """Record whether the rank has served since its restore. If it crashes before, its successor starts empty."""
        self._header[_UNPROVEN] = not proven


class PoolView:
    """A read-only view of a peer rank's pool. The peer may be running, may have crashed, or may get replaced."""

    def __init__(self, path: str, own: Description | None) -> None:
        """``own`` describes the pool that KV will be copied to; None accepts any layout."""
        self._path = path
        self._own = own
        self._file = -1
        self._header: np.ndarray | None = None
        self._digest = b""
        #: as in `PoolMemory`
        self.kv: list[np.ndarray] = []
        #: by name; empty if the peer's layout is incompatible
        self.pieces: dict[str, mmap.mmap] = {}

    def refresh(self) -> bool:
        """Refresh the view, and return whether KV can be copied. `pieces` is a new object after a layout change."""
        if self._header is None and not self._open():
            return False
        assert self._header is not None
        digest = self._header[_DIGEST].tobytes()
        if digest != self._digest:
            self._digest = digest
            self._map(digest)
        return bool(self.pieces)

    def _open(self) -> bool:
        try:
            self._file = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            header = mmap.mmap(self._file, _HEADER_BYTES, prot=mmap.PROT_READ)
        except (OSError, ValueError):  # the launcher has exited, or no rank has written the header yet
            self.close()
            return False
        self._header = np.frombuffer(header, np.uint64)
        return True

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
        self._file, self._header = -1, None
        self.kv, self.pieces = [], {}

    def _map(self, digest: bytes) -> None:
        self.kv, self.pieces = [], {}
        assert self._header is not None
        text = self._header.view(np.uint8)[8 * _WORDS :][: int(self._header[_DESCRIBED])].tobytes()
        if _digest(text).tobytes() != digest:
            return  # the description is missing or is being written
        found = Description.decoded(text)
        if found is None or (self._own is not None and not found.fits(self._own)):
            return
        begin = 0
        pieces: dict[str, mmap.mmap] = {}
        kv: dict[Rows, np.ndarray] = {}
        for what, size in found.pieces:
            try:
                piece = pieces[what] = mmap.mmap(self._file, size, offset=begin, prot=mmap.PROT_READ)
            except OSError as error:
                logger.warning("Cannot map another group's KV cache: %s", error)
                return
            end = begin + _aligned(size)
            kv |= {rows: rows.array_in(piece, begin) for rows in found.kv if begin <= rows.begin < end}
            begin = end
        self.kv, self.pieces = [kv[rows] for rows in found.kv], pieces


def _aligned(size: int) -> int:
    return -(-size // mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY


def _digest(text: bytes) -> np.ndarray[Any, np.dtype[np.uint64]]:
    return np.frombuffer(blake2b(text, digest_size=_DIGEST_BYTES).digest(), np.uint64)
