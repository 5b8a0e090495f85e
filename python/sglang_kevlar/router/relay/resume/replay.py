"""Compares a response that is generated again with what the client has already received."""

from __future__ import annotations

from typing import Generic, TypeVar

from sglang_kevlar.router.relay.resume.stream import CannotResumeError

PieceT = TypeVar("PieceT", str, list[int])


class ReplayDivergedError(CannotResumeError):
    def __init__(self) -> None:
        super().__init__("it was generated again, and differed from the part that was already sent")


class ReplayFilter(Generic[PieceT]):
    """Removes the delivered prefix from one growing value, such as a text or its token ids."""

    def __init__(self, delivered: PieceT) -> None:
        self._delivered: PieceT = delivered
        self._replayed = 0

    @property
    def has_caught_up(self) -> bool:
        """Whether everything that was delivered has come again. A replay that ends before that has diverged."""
        return self._replayed >= len(self._delivered)

    def new_part(self, piece: PieceT) -> PieceT:
        """The part of the replay's next piece that the client does not have. Raises ReplayDivergedError."""
        known = self._delivered[self._replayed : self._replayed + len(piece)]
        if piece[: len(known)] != known:
            raise ReplayDivergedError
        self._replayed += len(piece)
        return piece[len(known) :]
