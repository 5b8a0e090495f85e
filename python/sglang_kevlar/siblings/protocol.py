"""The messages between a *borrower*, whose own replica may fail, and a *lender*, which runs its requests meanwhile.

The borrower opens the link. Every server is both, over separate links. Servers with different
`SIBLING_VERSION`s are no siblings, and each serves alone. `Hello` is the same in every version.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, Protocol

import msgspec
from msgspec import Meta

from sglang_kevlar.config.configuration import MAX_RANKS, Configuration, Short, Text, Values
from sglang_kevlar.pod_protocol.sibling_report import ServerId
from sglang_kevlar.siblings.locations import Location

#: Raise it with the first change to a message, or to what it carries, after a release. A new field that has a default,
#: and that the other side may ignore, is no such change.
SIBLING_VERSION = 3
#: on the clients' port
PATH = "/sibling"
NONCE_BYTES = 16

#: the key that both sides prove
KeyKind = Literal["cluster key", "API key", "no key"]
Count = Annotated[int, Meta(ge=0)]
#: a server's host name and port, as logs and metrics show it
Name = Annotated[str, Meta(max_length=256, pattern=r"\A[\w.:-]+\Z")]
#: It has the client's request id in it, so only the size of a frame limits it. An invalid message ends the link.
WireId = str


class Link(Protocol):
    """One side of the connection between two siblings. Messages arrive in order, or the link ends."""

    #: whether so much is unsent that no further request should follow
    @property
    def is_congested(self) -> bool: ...

    def send(self, message: Any) -> None:
        """Never waits. Raises CannotSendError if the message is too large."""

    def close(self) -> None: ...


# ---- the handshake (`siblings.handshake`)


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """The first message of each side, and the only one without a MAC."""

    version: int
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    #: equal only if a server has reached itself
    launch: Short
    key: KeyKind


class Proof(msgspec.Struct, frozen=True, tag="proof"):
    """The borrower's first message with a MAC. It says nothing, because the lender has proven nothing yet."""


class Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    """The lender's first message with a MAC."""

    name: Name
    #: the SHA-256 digests of the certificates that the lender may be serving; empty without TLS
    certificates: Annotated[list[bytes], Meta(max_length=8)] = []
    location: Location = Location()


class Introduction(msgspec.Struct, frozen=True, tag="introduction"):
    name: Name
    configuration: Configuration


class Decision(msgspec.Struct, frozen=True, tag="decision"):
    #: why the lender closes the link; empty if it does not
    refusal: Text = ""


# ---- borrower to lender


class BorrowerNeed(msgspec.Struct, frozen=True, tag="need"):
    """Sent when it changes."""

    #: whether the borrower has no healthy replica, and so wants each new `Offer` at once
    is_borrowing: bool = False
    #: whether streams wait for capacity, so that no borrower should get any for new requests
    has_waiting_streams: bool = False
    #: after a crash from load: how many requests a replica may run with the borrower's; 0 for no limit
    max_requests: int = 0
    #: the requests on this lender that the borrower's own replica would take now
    returnable: frozenset[WireId] = msgspec.field(default=frozenset(), name="may_go_home")
    #: whether the borrower's replica keeps failing its audits, and leaves service only beside a peer that passes
    needs_peer: bool = False


class Request(msgspec.Struct, frozen=True, tag="request"):
    #: `Replica.epoch`
    epoch: int
    rid: WireId
    #: the weights that the request needs
    weights_id: Short
    #: the tokenized request, with the tokens that its client has
    payload: bytes


class Cancel(msgspec.Struct, frozen=True, tag="cancel"):
    """There is no reply."""

    rid: WireId


class DiscardKv(msgspec.Struct, frozen=True, tag="discard"):
    """The borrower has found corrupt KV, which it may have replicated to the lender."""


# ---- lender to borrower


class Replica(msgspec.Struct, frozen=True, tag="replica"):
    """The lender lends this replica, until `Withdrawal`. An `Offer` follows."""

    #: counts the replicas that this link has lent
    epoch: int
    weights_id: Short
    #: the fields of `GroupLimits`
    limits: tuple[Count, Count, Count]
    #: how many requests it runs at once; 0 if that is unknown
    places: Count
    #: equal for replicas that can use each other's KV
    kv_format: Short = ""
    #: by rank: the address of its store
    stores: Annotated[list[Short], Meta(max_length=MAX_RANKS)] = []
    #: the lender's `SiblingReport.server`
    server: ServerId = ""
    #: With ``server``, equal on two links only if the replica has not failed in between.
    instance: Short = ""
    #: by name, a digest of each setting on which ``kv_format`` depends
    kv_settings: Values = {}


class Offer(msgspec.Struct, frozen=True, tag="offer"):
    """What this borrower may use. It includes what the borrower already uses, so requests in transit do not matter."""

    #: the requests of the lender and of its other borrowers
    other_requests: Count = 0
    #: of KV; 0 while the replica takes no request
    tokens: Count = 0
    #: False while streams wait for capacity
    takes_new_requests: bool = False
    is_stalled: bool = False
    #: whether that stall is its detokenizer's
    is_detokenizer_stalled: bool = False
    #: `QuietTime.reported_s` of the replica
    quiet_s: Count = 0
    #: whether the replica's stores take KV
    takes_kv: bool = False
    #: whether the replica has passed an audit since `BorrowerNeed.needs_peer`, and is the peer of no other borrower
    is_peer: bool = False


class LenderFailure(msgspec.Struct, frozen=True):
    """The lender's verdict on the loss of its replica."""

    #: whether the requests that it ran are suspects
    is_unexplained: bool
    is_from_load: bool
    #: for how long it had certainly lasted
    lasted_s: Annotated[float, Meta(ge=0, le=1e6)]


class Withdrawal(msgspec.Struct, frozen=True, tag="withdrawal"):
    """The lender lends nothing now, and has ended all of the borrower's requests."""

    reason: Text
    #: None if no replica has failed
    failure: LenderFailure | None = None
    #: whether the reason is that the name does not list the borrower, which may not be ready yet
    awaits_listing: bool = False


class Output(msgspec.Struct, frozen=True, tag="output"):
    #: a scheduler's or a detokenizer's message, under the borrower's ids
    payload: bytes


class Marks(msgspec.Struct, frozen=True, tag="marks"):
    """The request's `Entry.marks`. Sent when they change, ahead of its next output."""

    rid: WireId
    marks: Annotated[dict[Text, Text], Meta(max_length=16)]


class Return(msgspec.Struct, frozen=True, tag="return"):
    """The lender does not run this request, or not any further."""

    rid: WireId
    #: why it never will; empty if it only lacks capacity
    refusal: Text = ""
    #: whether the refusal is only for the request's LoRA adapter, which another lender may have
    lacks_adapter: bool = False


ToLender = BorrowerNeed | Request | Cancel | DiscardKv
ToBorrower = Replica | Offer | Withdrawal | Output | Marks | Return
