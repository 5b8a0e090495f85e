"""Messages with which a rank takes over the weights of the same rank of another group (msgpack over ZMQ).

The rank that has the weights is a ROUTER, the one that takes them a DEALER. `BeginMessage` is answered by
`OfferMessage`. Then a `PieceMessage` follows for each piece that `CreditMessage` allows, with its bytes in a second
frame. `weights.layout.pieces` gives the order. At the end comes `SentMessage`, which the other side answers with
`TakenMessage`. `FailedMessage` may come in place of any answer.
"""

from __future__ import annotations

import msgspec


class TensorLayout(msgspec.Struct, frozen=True):
    """Where a tensor of the model lies. Storages are numbered in the order in which the tensors first use them."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    #: number of elements, not bytes
    stride: tuple[int, ...]
    storage: int
    #: first byte of the tensor in its storage
    offset: int
    #: how many bytes lie between this one and the end of the last element
    extent: int


class WeightLayout(msgspec.Struct, frozen=True):
    """All weights of a rank. Two ranks with equal layouts can take over each other's weights."""

    #: every tensor; one that has several names comes once for each
    tensors: list[TensorLayout]
    #: numbers that loading computed beside the tensors, such as scales; they are compared and not copied
    numbers: dict[str, float]


class BeginMessage(msgspec.Struct, frozen=True, tag="begin"):
    #: names the transfer; a rank that does not know the ticket gets nothing
    ticket: str


class CreditMessage(msgspec.Struct, frozen=True, tag="credit"):
    """The sender may send so many more pieces."""

    pieces: int


class TakenMessage(msgspec.Struct, frozen=True, tag="taken"):
    """The transfer is complete."""


class OfferMessage(msgspec.Struct, frozen=True, tag="offer"):
    layout: WeightLayout


class PieceMessage(msgspec.Struct, frozen=True, tag="piece"):
    #: position of the piece in the order of all pieces
    number: int


class SentMessage(msgspec.Struct, frozen=True, tag="sent"):
    #: digest of the layout and of all bytes (`weights.layout.digest`)
    digest: bytes


class FailedMessage(msgspec.Struct, frozen=True, tag="failed"):
    reason: str
    #: whether another try may succeed soon, because the weights were just being changed
    busy: bool = False


class RankStatement(msgspec.Struct, frozen=True):
    """How a transfer went for one rank.
    The rank writes it into a file (`Paths.weights`), and the first rank reads them all."""

    ticket: str
    #: why the transfer failed; empty if it did not
    reason: str = ""
    #: as in `FailedMessage`
    busy: bool = False
    #: address at which other ranks get the weights of this one
    endpoint: str = ""
    bytes: int = 0


ToSource = BeginMessage | CreditMessage | TakenMessage
FromSource = OfferMessage | PieceMessage | SentMessage | FailedMessage
