"""The orders of a multi-node group's first node to the other nodes, inside `cluster.protocol.RequestsMessage`."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from sglang_kevlar.config.configuration import Short
from sglang_kevlar.core.evidence import Site


class MeetingMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="start"):
    """Start the ranks of this node. All nodes' ranks rendezvous at this address, which is new for each epoch."""

    #: None for a group that is on this host alone
    host: Short | None = None
    port: Annotated[int, Meta(ge=1, le=65535)]
    #: See `SupervisorPlugin.choose_start`.
    notes: Annotated[dict[Short, Annotated[int, Meta(ge=1, le=65535)]], Meta(max_length=16)] = {}


class HeldUpElsewhereMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="held_up"):
    """Whether a debugger or a CPU limiter holds up a rank of another node, for which the ranks of this one may wait."""

    now: bool


class SnapshotsMessage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag="snapshots"):
    """Take snapshots of this node's ranks for a hang report, and send them in a `cluster.protocol.HangState`."""

    #: counts these orders
    number: int
    #: see `runtime.supervisor.hang_reports.SnapshotRound`
    doomed: Site | None


NodeOrder = MeetingMessage | HeldUpElsewhereMessage | SnapshotsMessage


def encode(order: NodeOrder) -> bytes:
    return msgspec.msgpack.encode(order)


def decode(payload: bytes) -> NodeOrder:
    """Raises ValueError."""
    return msgspec.msgpack.decode(payload, type=NodeOrder)
