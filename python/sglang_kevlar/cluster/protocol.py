"""Messages between a frontend (ROUTER) and the gateway of a remote worker group (DEALER), as msgpack over TCP.

One connection carries one session. The group sends `JoinMessage`, and the frontend replies with `WelcomeMessage` or
`RefusedMessage`. From then on each side numbers its messages from 0. A `BeatMessage` (heartbeat) does not consume a
sequence number: it carries that of the next message. `OverMessage` says that a session has ended or never existed,
after which neither side accepts any message of that session. `cluster.sessions.link` implements these rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Literal, TypeVar, cast

import msgspec
from msgspec import Meta

from sglang_kevlar.config.configuration import MAX_RANKS, MAX_TEXT, Configuration, Flags, Short, Text
from sglang_kevlar.core.causes import decode_diagnosis
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.group_messages import FAILURE_FACTS, HANG_REPORT, GroupPhase, LossKind
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.kv.replication.protocol import ShadowCounters

if TYPE_CHECKING:
    from sglang_kevlar.config.plan import KevlarArgs

#: A group may run another version of SGLang-Kevlar than its frontends if this number matches. Increase it whenever one
#: side would misread the other (`test/unit/test_versions.py`).
CLUSTER_VERSION = 1
#: Frontends are peers if this matches too. It names the release that last changed `streams.peers.protocol`, or the
#: events that a frontend makes of a peer's records. A frontend joins with it as its `Configuration.version`, because
#: 0.2.0 accepts only a peer that has "0.2.0" there.
PEER_VERSION = "0.2.0"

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


class Identity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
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


class GroupState(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The gateway's view of its group. Each state is a full snapshot, so a frontend needs no earlier one."""

    #: How many times the group has started, as counted on the group's host.
    epoch: Number
    phase: GroupPhase
    #: SGLang's `Scheduler.get_init_info`, while the group is ready. See also `FAILURE_FACTS` and `HANG_REPORT`.
    init_info: dict[str, object] | None = None
    #: Why the last epoch ended, or why the current one cannot start.
    cause: Text = ""
    #: How the last epoch failed. None if no epoch has failed.
    kind: LossKind | None = None
    #: Whether the receiving frontend is the primary. Only the primary may modify the group and choose its KV
    #: replication target.
    primary: bool = False
    #: Suspected, unconfirmed problems of the group.
    suspicions: Annotated[list[Text], Meta(max_length=MAX_RANKS)] = []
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

    def hang_report(self) -> HangReport | None:
        try:
            return msgspec.convert((self.init_info or {}).get(HANG_REPORT), HangReport | None)
        except msgspec.ValidationError:
            return None

    def failure_facts(self) -> FailureFacts:
        """The record of the epoch's end, while the group is down."""
        reported = (self.init_info or {}).get(FAILURE_FACTS)
        try:
            facts = msgspec.convert(reported, FailureFacts)
        except msgspec.ValidationError:
            facts = FailureFacts()
        if isinstance(reported, dict) and "exit_status" in reported:
            return facts
        # An older version tells of a crash only by its kind, and has the diagnosis in the text.
        has_crashed = self.phase == "down" and self.kind in (None, "exit", "report")
        diagnosis = decode_diagnosis(self.cause)
        return msgspec.structs.replace(facts, exit_status=1 if has_crashed else None, diagnosis=diagnosis)


class _Message(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="type"):
    session: Session


#: Keys of `Setup.kevlar` that are not flags: the number of groups that have joined, and the frontend's SGLang version.
GROUPS, UPSTREAM = "joined_groups", "sglang"
#: Another such key, for the frontend's `upstream.hub.commits`.
COMMITS = "commits"


class Setup(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The flags with which a joining group must be started."""

    #: SGLang's flags.
    argv: Annotated[list[Text], Meta(max_length=1024)]
    #: SGLang-Kevlar's flags by field of `config.flag_table.KevlarArgs`, plus `GROUPS`, `UPSTREAM` and `COMMITS`.
    kevlar: dict[Short, object]

    @classmethod
    def of(cls, argv: list[str], kevlar: KevlarArgs) -> Setup:
        settings = msgspec.to_builtins(kevlar)
        if kevlar.shadow_memory is None:
            del settings["shadow_memory"]  # a group of an older version accepts only a number
        return cls(argv=argv, kevlar=settings)


class AskMessage(_Message, frozen=True, kw_only=True, tag="ask"):
    """A group asks which flags to start with. The connection carries nothing else."""

    version: int = CLUSTER_VERSION


class SetupMessage(_Message, frozen=True, kw_only=True, tag="told"):
    setup: Setup


class AskWeightsMessage(_Message, frozen=True, kw_only=True, tag="ask_weights"):
    """A starting rank asks where it can copy its weights from. The connection carries nothing else."""

    rank: Number


class WeightsAtMessage(_Message, frozen=True, kw_only=True, tag="weights_at"):
    #: By group number: the endpoint at which that group's matching rank offers its weights.
    endpoints: Annotated[dict[Number, Text], Meta(max_length=1024)]


class DevicesMessage(_Message, frozen=True, kw_only=True, tag="devices"):
    """A host's report on its devices, or the frontend's reply (`devices.protocol`). The connection carries nothing
    else. Only a frontend whose `Setup` has ``device_failover`` gets this message."""

    payload: Payload


class JoinMessage(_Message, frozen=True, kw_only=True, tag="join"):
    version: int = CLUSTER_VERSION
    identity: Identity
    configuration: Configuration
    state: GroupState


class WelcomeMessage(_Message, frozen=True, kw_only=True, tag="welcome", omit_defaults=True):
    #: Random ID that changes at every start of a frontend.
    frontend: Name
    identity: Identity | None = None
    #: Seconds of silence after which either side abandons the session.
    lease: Annotated[float, Meta(ge=0.5, le=600)]
    #: Whether the frontend reads `QueueReportOutput`. An older frontend would end the session over one.
    reads_queue_reports: bool = False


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


class _AnyVersion(msgspec.Struct, frozen=True, tag_field="type", tag="join"):
    session: Session
    version: int


_any_version = msgspec.msgpack.Decoder(_AnyVersion)

_M = TypeVar("_M")
_FLAGS = "kevlar_flags"


class BadFrameError(Exception):
    """The frame is not a valid message for this side. The text gives a short reason."""


def encode(message: FromGroup | ToGroup) -> bytes:
    return _encoder.encode(_packed(message) if isinstance(message, JoinMessage) else message)


def decode(decoder: msgspec.msgpack.Decoder[_M], frame: bytes) -> _M:
    """Raises BadFrameError."""
    if len(frame) > MAX_FRAME_BYTES:
        raise BadFrameError(f"{len(frame)} bytes exceed the frame limit of {MAX_FRAME_BYTES}")
    try:
        message = decoder.decode(frame)
        return cast(_M, _unpacked(message)) if isinstance(message, JoinMessage) else message
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadFrameError(clip(str(error) or type(error).__name__, 200)) from None


def _packed(join: JoinMessage) -> JoinMessage:
    """`Configuration.flags` travels in ``init_info``. Older frontends ignore a new key, but not a new field."""
    if join.configuration.flags is None:
        return join
    return _with(join, None, {**(join.state.init_info or {}), _FLAGS: join.configuration.flags})


def _unpacked(join: JoinMessage) -> JoinMessage:
    info = dict(join.state.init_info or {})
    return _with(join, msgspec.convert(info.pop(_FLAGS), Flags), info or None) if _FLAGS in info else join


def _with(join: JoinMessage, flags: Flags | None, init_info: dict[str, object] | None) -> JoinMessage:
    replace = msgspec.structs.replace
    return replace(
        join, configuration=replace(join.configuration, flags=flags), state=replace(join.state, init_info=init_info)
    )


def version_of(frame: bytes) -> tuple[str, int] | None:
    """Session and version of a `JoinMessage`, even if the rest of it is in another version of this protocol."""
    try:
        join = _any_version.decode(frame)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return join.session, join.version


def payload_problem(payload: bytes) -> str | None:
    """Why a payload cannot be sent to another host, or None if it can."""
    if len(payload) <= MAX_PAYLOAD_BYTES:
        return None
    return f"{len(payload)} bytes cannot be sent to another host at once, at most {MAX_PAYLOAD_BYTES}"


def clip(text: str, length: int = MAX_TEXT) -> str:
    """Truncate a text to the length that the other side accepts. A longer text would end the session."""
    return text if len(text) <= length else text[: length - 3] + "..."
