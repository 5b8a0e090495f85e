"""The memory of one rank's KV pool: a file without a name, which the launcher holds open."""

from __future__ import annotations

import json
import logging
import mmap
import os
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np

logger = logging.getLogger(__name__)

#: goes up with every change of what lies in this memory
FORMAT = 4
_DIGEST_BYTES = 16
#: Words of the header: digest of the description (two), bytes that the pool was sized by, 1 until a takeover is proven,
#: bytes of the description, tokens that were taken over and copied. Behind them comes the description.
_DIGEST, _BUDGET, _UNPROVEN, _DESCRIBED, _COUNTS, _WORDS = slice(0, 2), 2, 3, 4, slice(5, 7), 8
_HEADER_BYTES = 64 * mmap.ALLOCATIONGRANULARITY


class Piece(NamedTuple):
    what: str
    size: int


class Rows(NamedTuple):
    """A row of bytes for each slot of a KV pool."""

    #: in the file
    begin: int
    slots: int
    row_bytes: int

    def array_in(self, piece: mmap.mmap, begin: int) -> np.ndarray:
        """``begin``: where the piece begins in the file."""
        size = self.slots * self.row_bytes
        return np.frombuffer(piece, np.uint8, size, self.begin - begin).reshape(self.slots, self.row_bytes)


class Description(NamedTuple):
    """What lies in the memory."""

    #: whose KV it is: which part of which model
    owner: str
    #: in the order in which they lie there
    pieces: tuple[Piece, ...]
    kv: tuple[Rows, ...]

    def fits(self, other: Description) -> bool:
        """Whether KV can be copied from one to the other, row by row. They may have different numbers of slots."""
        mine, theirs = ([rows.row_bytes for rows in each.kv] for each in (self, other))
        return self.owner == other.owner and mine == theirs

    def encoded(self) -> bytes:
        return json.dumps([FORMAT, *self]).encode()

    @classmethod
    def decoded(cls, text: bytes) -> Description | None:
        """None if another version of this program has written it, whose pieces may have other contents."""
        version, owner, pieces, kv = json.loads(text)
        if version != FORMAT:
            return None
        return cls(owner, tuple(Piece(*piece) for piece in pieces), tuple(Rows(*rows) for rows in kv))


class Counts(NamedTuple):
    """Tokens whose KV a rank did not compute."""

    #: it was there when the rank started
    kept: int
    #: it came from other groups since then
    copied: int


def read_counts(path: str) -> Counts | None:
    """Of the rank that uses this memory. None if none does."""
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
    """Whether a rank has signed the memory, and nobody has called `disown` since."""
    try:
        with open(path, "rb") as file:
            return any(file.read(_DIGEST_BYTES))
    except OSError:
        return False


def disown(path: str) -> None:
    """Take the signature away, so that no rank finds the KV that is there now.

    A rank that is starting forgets that KV, and signs again (`HostPool.follow`).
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
    """Pieces of one file, which each rank takes in the same order, so that it finds what the one before it has left.

    What is found there counts only if `recognise` says so. The file never becomes shorter, because other ranks may have
    mapped it.
    """

    def __init__(self, path: str, afresh: bool = False, in_use: bool = False) -> None:
        """``afresh``: give back what an earlier rank has left. ``in_use``: that rank still runs, and nothing is changed
        before `take_over`. Raises OSError."""
        self.path = path
        self._file = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._in_use = in_use
        if not in_use:
            self._forget_unproven(afresh)
        self._end = 0
        self._pieces: list[Piece] = []
        self._maps: list[mmap.mmap] = []
        self._kv: list[Rows] = []
        #: what `add_kv` was told of: uint8 (slots, row bytes)
        self.kv: list[np.ndarray] = []
        self._header = np.frombuffer(self.take(_HEADER_BYTES, "header"), np.uint64)
        self._signature = np.zeros(2, np.uint64)

    def _forget_unproven(self, afresh: bool) -> None:
        if any(os.pread(self._file, 8, 8 * _UNPROVEN)):
            logger.warning("The last rank took over KV and died before it had served. This one begins without.")
            afresh = True
        if afresh:
            self._give_back(0)

    def take_over(self, afresh: bool) -> None:
        """The rank has ended that used the memory when this object was made. Nothing happens if there was none."""
        if self._in_use:
            self._in_use, budget = False, self.budget
            self._forget_unproven(afresh)
            self.budget = budget

    def close(self) -> None:
        """No more pieces are taken. Those that were stay until nothing refers to them."""
        os.close(self._file)

    def take(self, size: int, what: str) -> mmap.mmap:
        """The next piece. It is empty, or has what an earlier rank wrote there."""
        room = _room(size)
        if os.fstat(self._file).st_size < self._end + room:
            os.ftruncate(self._file, self._end + room)
        piece = mmap.mmap(self._file, size, offset=self._end)
        self._pieces.append(Piece(what, size))
        self._maps.append(piece)
        self._end += room
        return piece

    def add_kv(self, address: int, slots: int, row_bytes: int) -> None:
        """There is KV at this address, within one of the pieces: a row for each slot."""
        begin = 0
        for piece in self._maps:
            offset = address - np.frombuffer(piece, np.uint8).ctypes.data
            if 0 <= offset < len(piece):
                rows = Rows(begin + offset, slots, row_bytes)
                self._kv.append(rows)
                self.kv.append(rows.array_in(piece, begin))
                return
            begin += _room(len(piece))
        raise ValueError("a buffer of the KV pool is not in the memory that outlives this rank")

    def _give_back(self, begin: int) -> None:
        """Free the memory behind ``begin``, which is zero from then on."""
        size = os.fstat(self._file).st_size - begin
        if size > 0:
            with mmap.mmap(self._file, size, offset=begin) as rest:
                rest.madvise(mmap.MADV_REMOVE)

    @property
    def budget(self) -> int:
        """How many bytes of memory the last rank had for its pool; 0 if there was none."""
        return int(self._header[_BUDGET])

    @budget.setter
    def budget(self, size: int) -> None:
        if not self._in_use:
            self._header[_BUDGET] = size

    def recognise(self, owner: str) -> bool:
        """Whether an earlier rank has signed the same pieces for the same ``owner``.

        If not, its signature is gone now, and the caller clears the pieces before it signs them.
        """
        self._signature = _digest(self.description(owner).encoded())
        if (self._header[_DIGEST] == self._signature).all():
            return True
        self.disown()
        return False

    def description(self, owner: str) -> Description:
        return Description(owner, tuple(self._pieces), tuple(self._kv))

    def sign(self, owner: str) -> None:
        """The pieces are those of ``owner`` from now on."""
        self._give_back(self._end)
        text = self.description(owner).encoded()
        room = self._header.view(np.uint8)[8 * _WORDS :]
        room[: len(text)] = np.frombuffer(text, np.uint8)
        self._header[_DESCRIBED] = len(text)
        self._signature = _digest(text)
        self.sign_again()

    @property
    def is_signed(self) -> bool:
        """Whether nobody has called `disown` since this rank signed, or recognised, the pieces."""
        return bool(self._header[_DIGEST].any())

    def disown(self) -> None:
        """Whatever is found here does not count, until this rank signs."""
        self._header[_DIGEST] = 0

    def sign_again(self) -> None:
        self._header[_DIGEST] = self._signature

    def count(self, counts: Counts) -> None:
        self._header[_COUNTS] = counts

    def prove(self, proven: bool) -> None:
        """Whether this rank has served since it took KV over. If it dies before, the next one begins afresh."""
        self._header[_UNPROVEN] = not proven


class PoolView:
    """The memory of another rank's pool, to read. That rank may live or be dead, and others may take its place."""

    def __init__(self, path: str, own: Description | None) -> None:
        """``own``: the pool that KV is to be copied to; None if any layout will do."""
        self._path = path
        self._own = own
        self._file = -1
        self._header: np.ndarray | None = None
        self._digest = b""
        #: as in `PoolMemory`
        self.kv: list[np.ndarray] = []
        #: the pieces; none where nothing fits to our own
        self.pieces: dict[str, mmap.mmap] = {}

    def look(self) -> bool:
        """Whether KV can be copied from there. The pieces are others if a rank has laid out its pool anew."""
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
        except (OSError, ValueError):  # the launcher has ended, or no rank has come so far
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
            return  # nothing is there yet, or is just being described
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
                logger.warning("KV of other groups cannot be read: %s", error)
                return
            end = begin + _room(size)
            kv |= {rows: rows.array_in(piece, begin) for rows in found.kv if begin <= rows.begin < end}
            begin = end
        self.kv, self.pieces = [kv[rows] for rows in found.kv], pieces


def _room(size: int) -> int:
    return -(-size // mmap.ALLOCATIONGRANULARITY) * mmap.ALLOCATIONGRANULARITY


def _digest(text: bytes) -> np.ndarray[Any, np.dtype[np.uint64]]:
    return np.frombuffer(blake2b(text, digest_size=_DIGEST_BYTES).digest(), np.uint64)
