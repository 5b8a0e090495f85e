"""Messages between a frontend (ROUTER) and the gateway of a remote worker group (DEALER), as msgpack over TCP.

One connection carries one session. The group sends `JoinMessage`, and the frontend replies with `WelcomeMessage` or
`RefusedMessage`. From then on each side numbers its messages from 0. A `BeatMessage` (heartbeat) does not consume a
sequence number: it carries that of the next message. `OverMessage` says that a session has ended or never existed,
after which neither side accepts any message of that session. `cluster.sessions.link` implements these rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal, TypeVar

import msgspec
from msgspec import Meta

from sglang_kevlar.config.configuration import MAX_RANKS, MAX_TEXT, Configuration, Short, Text, Values
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.group_messages import GroupPhase, LossKind
from sglang_kevlar.core.hang_report import HangReport, Snapshot
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.kv.replication.protocol import ShadowCounters
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport

if TYPE_CHECKING:
    from sglang_kevlar.config.plan import KevlarArgs

#: Frontends, groups and nodes talk to each other only if this number is equal. It covers these messages and all that
#: they carry, including `streams.peers.protocol` and the events that a frontend makes of a peer's records. Raise it
#: with the first change to any of them after a release (`test/unit/test_versions.py`).
CLUSTER_VERSION = 4

#: ZMQ closes a connection on which a larger frame arrives. So the sender checks each payload first (`payload_problem`).
MAX_FRAME_BYTES = 64 << 20
MAX_PAYLOAD_BYTES = MAX_FRAME_BYTES - (1 << 20)
#: Limit for a payload that is split across several messages.
MAX_WHOLE_BYTES = 1 << 30

_PLAIN = r"\A[A-Za-z0-9][A-Za-z0-9._-]*\Z"
#: The name of a group, host or frontend. It also appears in logs, metrics and addresses.
Name = Annotated[str, Meta(min_length=1, max_length=64, pattern=_PLAIN)]
#: The sender's instance ID and a counter.
Session = Annotated[str, Meta(min_length=1, max_length=128, pattern=_PLAIN)]
Number = Annotated[int, Meta(ge=0)]
Seconds = Annotated[float, Meta(ge=0, le=3600)]
Payload = Annotated[bytes, Meta(max_length=MAX_PAYLOAD_BYTES)]


class Identity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    #: Peer frontends also join each other with this protocol; their `OutputsMessage` and `RequestsMessage` carry
    #: `streams.peers.protocol`. In a multi-node group, every other node joins the first; their `RequestsMessage`
    #: carries `cluster.multinode.protocol`.
    kind: Literal["group", "frontend", "node"] = "group"
    #: Name of the group or frontend, unique in the cluster.
    name: Name
    #: The host label. A group's KV is preferably replicated to a group with another label.
    host: Name
    #: Random ID of the gateway process, and the prefix of its session names.
    instance: Name
    #: The URL at which a frontend serves HTTP to its peers. Empty for groups.
    url: Text = ""
    #: The SHA-256 of the TLS certificate at ``url``. Empty without TLS, and if the certificate may be renewed.
    certificate: Annotated[bytes, Meta(max_length=32)] = b""


class HangState(msgspec.Struct, frozen=True, kw_only=True):
    """What another node of a multi-node group tells the first one for a hang report."""

    #: Whether it has found that its ranks hang. It keeps them until the first node has taken the report.
    has_verdict: bool = False
    #: The `cluster.multinode.protocol.SnapshotsMessage` that ``snapshots`` answers; 0 if none.
    number: Number = 0
    snapshots: Annotated[list[Snapshot], Meta(max_length=MAX_RANKS)] = []


class GroupState(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The gateway's view of its group. Each state is a full snapshot, so a frontend needs no earlier one."""

    #: How many times the group has started, as counted on the group's host.
    epoch: Number
    phase: GroupPhase
    #: The group's first message (`core.init_info`), while the group is ready.
    init_info: dict[str, object] | None = None
    #: Why the last epoch ended, or why the current one cannot start.
    cause: Text = ""
    #: How the last epoch failed. None if no epoch has failed.
    kind: LossKind | None = None
    #: The record of the epoch's end, while the group is down.
    failure: FailureFacts | None = None
    #: As in `GroupReportMessage`, like ``recovery`` and ``worn_s``.
    hang_report: HangReport | None = None
    recovery: Recovery | None = None
    worn_s: Number = 0
    #: `QuietTime.reported_s`
    quiet_s: Number = 0
    #: Whether the receiving frontend is the primary. Only the primary may modify the group and choose its KV
    #: replication target.
    primary: bool = False
    #: Suspected, unconfirmed problems of the group.
    suspicions: Annotated[list[Suspicion], Meta(max_length=MAX_RANKS)] = []
    pids: Annotated[dict[Short, Number], Meta(max_length=MAX_RANKS)] = {}
    role: Literal["active", "standby"] = "active"
    loads: Annotated[list[dict[str, object]], Meta(max_length=MAX_RANKS)] = []
    shadow: Annotated[list[ShadowCounters], Meta(max_length=MAX_RANKS)] = []
    #: Listen addresses of the ranks' shadow stores, in rank order.
    shadow_endpoints: Annotated[list[Text], Meta(max_length=MAX_RANKS)] = []
    #: The ranks of this node, in the order of ``shadow``. Empty for a whole group.
    shadow_ranks: Annotated[list[Number], Meta(max_length=MAX_RANKS)] = []
    #: Whether a rank of this node is in a long step, for which ranks of other nodes may wait.
    busy: bool = False
    #: Only from a node that is ready.
    hang_state: HangState | None = None
    #: What a primary has last said of its audits. It lasts across epochs, and outlives that frontend.
    corruption: CorruptionReport | None = None


class _Message(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="type"):
    session: Session


class _Opening(_Message, frozen=True, kw_only=True):
    """The first message on a connection. These two fields and `RefusedMessage` are the same in every version."""

    version: int = CLUSTER_VERSION


class Setup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The flags with which a joining group must be started."""

    #: SGLang's flags.
    argv: Annotated[list[Text], Meta(max_length=1024)]
    #: SGLang-Kevlar's flags by field of `config.flag_table.KevlarArgs`.
    kevlar: dict[Short, object]
    #: The frontend's SGLang version.
    upstream: Short = ""
    #: The frontend's `upstream.hub.commits`.
    commits: Values = {}
    #: How many groups have joined the frontend.
    joined_groups: Number = 0

    @classmethod
    def of(cls, argv: list[str], kevlar: KevlarArgs) -> Setup:
        return cls(argv=argv, kevlar=msgspec.to_builtins(kevlar))


class AskMessage(_Opening, frozen=True, kw_only=True, tag="ask"):
    """A group asks which flags to start with. The connection carries nothing else."""


class SetupMessage(_Message, frozen=True, kw_only=True, tag="told"):
    setup: Setup


class AskWeightsMessage(_Opening, frozen=True, kw_only=True, tag="ask_weights"):
    """A starting rank asks where it can copy its weights from. The connection carries nothing else."""

    rank: Number


class WeightsAtMessage(_Message, frozen=True, kw_only=True, tag="weights_at"):
    #: By group number: the endpoint at which that group's matching rank offers its weights.
    endpoints: Annotated[dict[Number, Text], Meta(max_length=1024)]


class DevicesMessage(_Opening, frozen=True, kw_only=True, tag="devices"):
    """A host's report on its devices, or the frontend's reply (`devices.protocol`). The connection carries nothing
    else. Only a frontend whose `Setup` has ``device_failover`` gets this message."""

    payload: Payload


class JoinMessage(_Opening, frozen=True, kw_only=True, tag="join"):
    identity: Identity
    configuration: Configuration
    state: GroupState


class WelcomeMessage(_Message, frozen=True, kw_only=True, tag="welcome", omit_defaults=True):
    #: Random ID that changes at every start of a frontend.
    frontend: Name
    identity: Identity | None = None
    #: Seconds of silence after which either side abandons the session.
    lease: Annotated[float, Meta(ge=0.5, le=600)]


class RefusedMessage(_Message, frozen=True, kw_only=True, tag="refused"):
    reason: Text
    #: Seconds after which the group may retry. None: do not retry.
    retry_s: Seconds | None = None


class StateMessage(_Message, frozen=True, kw_only=True, tag="state"):
    number: Number
    state: GroupState


class RequestsMessage(_Message, frozen=True, kw_only=True, tag="requests", omit_defaults=True):
    """To the group: a message from SGLang's tokenizer manager for the group's scheduler."""

    number: Number
    #: The group's current epoch, as counted on the group's host. The gateway drops messages for any other epoch.
    epoch: Number
    payload: Payload
    #: Whether the payload continues in the next `RequestsMessage`.
    more: bool = False


class OutputsMessage(_Message, frozen=True, kw_only=True, tag="outputs"):
    """From the group: a message from SGLang's scheduler or detokenizer for the frontend."""

    number: Number
    epoch: Number
    payload: Payload


class KillMessage(_Message, frozen=True, kw_only=True, tag="kill"):
    """To the group: terminate this epoch and start the next.

    ``planned``: an operator requested the restart. The group then skips its backoff, and retries the restart methods
    that it had disabled after failures.
    """

    number: Number
    epoch: Number
    cause: Text
    planned: bool = False


class BeatMessage(_Message, frozen=True, kw_only=True, tag="beat"):
    #: Sequence number of the next message, so that the receiver notices if the last one was lost.
    number: Number
    #: How many messages the sender has received.
    seen: Number


class LeaveMessage(_Message, frozen=True, kw_only=True, tag="leave"):
    """The sender closes the session gracefully, after all of its pending messages."""

    number: Number
    reason: Text


class OverMessage(_Message, frozen=True, kw_only=True, tag="over"):
    reason: Text


FromGroup = (
    AskMessage
    | AskWeightsMessage
    | DevicesMessage
    | JoinMessage
    | StateMessage
    | OutputsMessage
    | BeatMessage
    | LeaveMessage
    | OverMessage
)
ToGroup = (
    SetupMessage
    | WeightsAtMessage
    | DevicesMessage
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


class _AnyOpening(msgspec.Struct, frozen=True):
    """An `_Opening` of any version."""

    type: Literal["ask", "ask_weights", "devices", "join"]
    session: Session
    #: Version 1 names itself only in some of them.
    version: int = 1


_any_opening = msgspec.msgpack.Decoder(_AnyOpening)

_M = TypeVar("_M")


class BadFrameError(Exception):
    """The frame is not a valid message for this side. The text gives a short reason."""


def encode(message: FromGroup | ToGroup) -> bytes:
    return _encoder.encode(message)


def decode(decoder: msgspec.msgpack.Decoder[_M], frame: bytes) -> _M:
    """Raises BadFrameError."""
    if len(frame) > MAX_FRAME_BYTES:
        raise BadFrameError(f"{len(frame)} bytes exceed the frame limit of {MAX_FRAME_BYTES}")
    try:
        return decoder.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadFrameError(clip(str(error) or type(error).__name__, 200)) from None


def refusal_of_other_version(frame: bytes) -> RefusedMessage | None:
    """The reply to the first message on a connection, if that is in another version of this protocol."""
    try:
        opening = _any_opening.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    if opening.version == CLUSTER_VERSION:
        return None
    reason = (
        f"the cluster protocol is version {CLUSTER_VERSION} on the listening host and version {opening.version} on "
        "the joining host; upgrade SGLang-Kevlar on the host with the lower one"
    )
    return RefusedMessage(session=opening.session, reason=reason)


def payload_problem(payload: bytes) -> str | None:
    """Why a payload cannot be sent to another host, or None if it can."""
    if len(payload) <= MAX_PAYLOAD_BYTES:
        return None
    return f"{len(payload)} bytes cannot be sent to another host at once, at most {MAX_PAYLOAD_BYTES}"


def clip(text: str, length: int = MAX_TEXT) -> str:
    """Truncate a text to the length that the other side accepts. A longer text would end the session."""
    return text if len(text) <= length else text[: length - 3] + "..."
