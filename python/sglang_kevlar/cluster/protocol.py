"""Messages between a frontend (ROUTER) and the gateway of a worker group on another host (DEALER), msgpack over TCP.

One connection carries one session. The group sends `JoinMessage`, and the frontend answers with `WelcomeMessage` or
`RefusedMessage`. From then on each side numbers its messages from 0. A `BeatMessage` has no number of its own: it names
the number of the next message. `OverMessage` says that a session has ended or never existed. After that neither side
accepts anything of that session. `cluster.sessions.link` has the rules.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from sglang_kevlar.config.configuration import MAX_RANKS as MAX_RANKS
from sglang_kevlar.config.configuration import MAX_TEXT as MAX_TEXT
from sglang_kevlar.config.configuration import Configuration as Configuration
from sglang_kevlar.config.configuration import Short as Short
from sglang_kevlar.config.configuration import Text as Text
from sglang_kevlar.core.group_messages import GroupPhase, LossKind
from sglang_kevlar.kv.replication.protocol import ShadowCounters

#: Groups may run another version of SGLang-Kevlar than their frontends if this number is the same. So it grows when one
#: side would misread the other (`test/unit/test_versions.py`).
CLUSTER_VERSION = 1

#: ZMQ closes a connection on which a larger frame arrives. So the sender checks each payload first (`payload_problem`).
MAX_FRAME_BYTES = 64 << 20
MAX_PAYLOAD_BYTES = MAX_FRAME_BYTES - (1 << 20)
#: a payload that comes in several messages
MAX_WHOLE_BYTES = 1 << 30

_PLAIN = r"\A[A-Za-z0-9][A-Za-z0-9._-]*\Z"
#: a name of a group, host or frontend, which also goes into logs, metrics and addresses
Name = Annotated[str, Meta(min_length=1, max_length=64, pattern=_PLAIN)]
#: the sender's instance and a number
Session = Annotated[str, Meta(min_length=1, max_length=128, pattern=_PLAIN)]
Number = Annotated[int, Meta(ge=0)]
Seconds = Annotated[float, Meta(ge=0, le=3600)]
Payload = Annotated[bytes, Meta(max_length=MAX_PAYLOAD_BYTES)]


class Identity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    #: Frontends join each other by this protocol, too; their `OutputsMessage` and `RequestsMessage` carry
    #: `streams.peers.protocol`. When a group is spread over several hosts, each later node joins the first; its
    #: `RequestsMessage` carry `cluster.multinode.protocol`.
    kind: Literal["group", "frontend", "node"] = "group"
    #: name of the group or frontend; a cluster has each name once
    name: Name
    #: label of the host. A group's KV is preferably copied to a group on another host.
    host: Name
    #: Each gateway process draws a new one, and names its sessions after it.
    instance: Name
    #: the address at which a frontend serves HTTP to the other frontends; empty for groups
    url: Text = ""


class GroupState(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """All that the gateway knows of its group. Each state is complete, so that a frontend needs no earlier one."""

    #: how often the group has started, as its own host counts
    epoch: Number
    phase: GroupPhase
    #: upstream's `Scheduler.get_init_info`, while the group is ready
    init_info: dict[str, object] | None = None
    #: why the last epoch ended, or why this one does not start
    cause: Text = ""
    #: how the last epoch was lost; None while none is lost
    kind: LossKind | None = None
    #: Whether the frontend that gets this state may change the group and choose where its KV is copied. Only one may.
    primary: bool = False
    #: what may be wrong with the group, but is not proven
    suspicions: Annotated[list[Text], Meta(max_length=MAX_RANKS)] = []
    pids: Annotated[dict[Short, Number], Meta(max_length=MAX_RANKS)] = {}
    role: Literal["active", "standby"] = "active"
    loads: Annotated[list[dict[str, object]], Meta(max_length=MAX_RANKS)] = []
    shadow: Annotated[list[ShadowCounters], Meta(max_length=MAX_RANKS)] = []
    #: addresses at which the shadow stores of the ranks listen, in the order of the ranks
    shadow_endpoints: Annotated[list[Text], Meta(max_length=MAX_RANKS)] = []
    #: ranks of this node, in the order of ``shadow``; empty for a whole group
    shadow_ranks: Annotated[list[Number], Meta(max_length=MAX_RANKS)] = []
    #: Whether a rank of this node is in a long step, for which ranks of other nodes may wait.
    busy: bool = False


class _Message(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="type"):
    session: Session


#: What `Setup.kevlar` has beside flags: how many groups have joined the frontend, and its version of SGLang.
GROUPS, UPSTREAM = "joined_groups", "sglang"


class Setup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The flags with which a group has to be started that wants to join."""

    #: flags of SGLang
    argv: Annotated[list[Text], Meta(max_length=1024)]
    #: flags of SGLang-Kevlar, by the names of `config.plan.KevlarArgs`, and `GROUPS`, `UPSTREAM`
    kevlar: dict[Short, object]


class AskMessage(_Message, frozen=True, kw_only=True, tag="ask"):
    """A group asks with which flags it should start. The connection carries nothing else."""

    version: int = CLUSTER_VERSION


class ToldMessage(_Message, frozen=True, kw_only=True, tag="told"):
    setup: Setup


class AskWeightsMessage(_Message, frozen=True, kw_only=True, tag="ask_weights"):
    """A rank that starts asks where it can copy its weights from. The connection carries nothing else."""

    rank: Number


class WeightsAtMessage(_Message, frozen=True, kw_only=True, tag="weights_at"):
    #: where the rank with that number offers its weights, by the numbers of groups
    endpoints: Annotated[dict[Number, Text], Meta(max_length=1024)]


class JoinMessage(_Message, frozen=True, kw_only=True, tag="join"):
    version: int = CLUSTER_VERSION
    identity: Identity
    configuration: Configuration
    state: GroupState


class WelcomeMessage(_Message, frozen=True, kw_only=True, tag="welcome"):
    #: drawn anew at each start of a frontend
    frontend: Name
    identity: Identity | None = None
    #: seconds of silence after which either side gives the session up
    lease: Annotated[float, Meta(ge=0.5, le=600)]


class RefusedMessage(_Message, frozen=True, kw_only=True, tag="refused"):
    reason: Text
    #: seconds after which the group may try again; None: it should not try again
    retry_s: Seconds | None = None


class StateMessage(_Message, frozen=True, kw_only=True, tag="state"):
    number: Number
    state: GroupState


class RequestsMessage(_Message, frozen=True, kw_only=True, tag="requests", omit_defaults=True):
    """To the group: a message of SGLang's frontend for the group's scheduler."""

    number: Number
    #: The group's current epoch, as its own host counts. The gateway drops a message for another epoch.
    epoch: Number
    payload: Payload
    #: whether the payload goes on in the next `RequestsMessage`
    more: bool = False


class OutputsMessage(_Message, frozen=True, kw_only=True, tag="outputs"):
    """From the group: a message of SGLang's scheduler or detokenizer for the frontend."""

    number: Number
    epoch: Number
    payload: Payload


class KillMessage(_Message, frozen=True, kw_only=True, tag="kill"):
    """To the group: end this epoch and begin the next.

    ``planned``: an operator wants this restart. So the group does not wait before it starts, and tries again what it
    had stopped doing after failures.
    """

    number: Number
    epoch: Number
    cause: Text
    planned: bool = False


class BeatMessage(_Message, frozen=True, kw_only=True, tag="beat"):
    #: number of the next message, by which the receiver notices that the last one is missing
    number: Number
    #: how many messages have arrived from the other side
    seen: Number


class LeaveMessage(_Message, frozen=True, kw_only=True, tag="leave"):
    """The sender ends the session on purpose, after everything that it had to send."""

    number: Number
    reason: Text


class OverMessage(_Message, frozen=True, kw_only=True, tag="over"):
    reason: Text


FromGroup = (
    AskMessage
    | AskWeightsMessage
    | JoinMessage
    | StateMessage
    | OutputsMessage
    | BeatMessage
    | LeaveMessage
    | OverMessage
)
ToGroup = (
    ToldMessage
    | WeightsAtMessage
    | WelcomeMessage
    | RefusedMessage
    | RequestsMessage
    | KillMessage
    | BeatMessage
    | LeaveMessage
    | OverMessage
)

from_group = msgspec.msgpack.Decoder(FromGroup)
to_group = msgspec.msgpack.Decoder(ToGroup)
_encoder = msgspec.msgpack.Encoder()


class _AnyVersion(msgspec.Struct, frozen=True, tag_field="type", tag="join"):
    session: Session
    version: int


_any_version = msgspec.msgpack.Decoder(_AnyVersion)

_M = TypeVar("_M")


class BadFrameError(Exception):
    """The frame is no message that this side may get. The text says in a few words what is wrong with it."""


def encode(message: FromGroup | ToGroup) -> bytes:
    return _encoder.encode(message)


def decode(decoder: msgspec.msgpack.Decoder[_M], frame: bytes) -> _M:
    """Raises BadFrameError."""
    if len(frame) > MAX_FRAME_BYTES:
        raise BadFrameError(f"{len(frame)} bytes, at most {MAX_FRAME_BYTES} are taken")
    try:
        return decoder.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadFrameError(clip(str(error) or type(error).__name__, 200)) from None


def version_of(frame: bytes) -> tuple[str, int] | None:
    """Session and version of a `JoinMessage`, even if the rest of it is written in another version of this protocol."""
    try:
        join = _any_version.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return join.session, join.version


def payload_problem(payload: bytes) -> str | None:
    """Say why a payload cannot be sent to another host; None if it can."""
    if len(payload) <= MAX_PAYLOAD_BYTES:
        return None
    return f"{len(payload)} bytes cannot be sent to another host at once, at most {MAX_PAYLOAD_BYTES}"


def clip(text: str, length: int = MAX_TEXT) -> str:
    """Shorten a text to what the other side accepts. A text that is too long would end the session."""
    return text if len(text) <= length else text[: length - 3] + "..."
