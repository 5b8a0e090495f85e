"""The protocol by which a rank copies the weights of the same rank of another group (msgpack over ZMQ).

The source has a ROUTER socket, the target a DEALER. The source replies to `BeginMessage` with `OfferMessage`. Then it
sends a `PieceMessage` for each piece that `CreditMessage` allows, with the bytes in a second frame, in the order of
`weights.layout.pieces`. It ends with `SentMessage`, which the target confirms with `TakenMessage`. `FailedMessage` may
replace any reply.
"""

from __future__ import annotations

import msgspec


class TensorLayout(msgspec.Struct, frozen=True):
    """The location of a model's tensor. Storages are numbered in the order in which tensors first use them."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    #: in elements, not bytes
    stride: tuple[int, ...]
    storage: int
    #: first byte of the tensor in its storage
    offset: int
    #: bytes from ``offset`` to the end of the last element
    extent: int


class WeightLayout(msgspec.Struct, frozen=True):
    """All weights of a rank. Two ranks with equal layouts can copy each other's weights."""

    #: every tensor; one with several names is listed once per name
    tensors: list[TensorLayout]
    #: scalars computed during loading, such as scales; they are compared, not copied
    numbers: dict[str, float]


class BeginMessage(msgspec.Struct, frozen=True, tag="begin"):
    #: names the transfer; a rank that does not know the ticket gets nothing
    ticket: str


class CreditMessage(msgspec.Struct, frozen=True, tag="credit"):
    """Flow control: the source may send this many more pieces."""

    pieces: int


class TakenMessage(msgspec.Struct, frozen=True, tag="taken"):
    """The transfer is complete."""


class OfferMessage(msgspec.Struct, frozen=True, tag="offer"):
    layout: WeightLayout
    #: see `core.weights_name`; empty for weights that were updated at run time
    weights_id: str = ""


class PieceMessage(msgspec.Struct, frozen=True, tag="piece"):
    #: position of the piece in the order of all pieces
    number: int


class SentMessage(msgspec.Struct, frozen=True, tag="sent"):
    #: digest of the layout and of all bytes (`weights.layout.digest`)
    digest: bytes


class FailedMessage(msgspec.Struct, frozen=True, tag="failed"):
    reason: str
    #: whether a retry may succeed soon, because a weight update was in progress
    busy: bool = False


class RankStatement(msgspec.Struct, frozen=True):
    """The result of a transfer on one rank.

    Each rank writes its result to a file (`Paths.weights`), and the first rank reads them all.
    """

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
