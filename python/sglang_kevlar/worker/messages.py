"""Messages about requests that a frontend and a scheduler send each other, in addition to SGLang's own."""

from __future__ import annotations

from array import array
from operator import attrgetter

from sglang.srt.managers import io_struct
from sglang.srt.managers.io_struct import BaseReq, TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.kv.replication.protocol import ShadowTarget
from sglang_kevlar.weights import messages as weights

#: A scheduler queues these requests, and answers them by forward passes. It answers all others at once. A frontend
#: sends those of a batch one by one.
REQUESTS = (TokenizedGenerateReqInput, TokenizedEmbeddingReqInput)

_FIELDS = TokenizedGenerateReqInput.__struct_fields__
#: gets all fields with one call, because this runs for every request of a lost group
_values = attrgetter(*_FIELDS)


class ResumedGenerateReqInput(TokenizedGenerateReqInput, kw_only=True, tag="ResumedGenerateReqInput"):  # type: ignore[call-arg, misc]
    """A tokenized request together with what its client was already given of the answer."""

    # This must be the last field: upstream encodes a message by the positions of its fields.
    resume: ResumeState | None = None


class StartedReqOutput(BaseReq, kw_only=True, tag="StartedReqOutput"):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: the request ``rid`` begins to run here.

    Before that the request only waits, and is not suspected when the group dies.
    """

    #: how many tokens of prompt and delivered output have to be computed again; 0 for a new request
    recomputed_tokens: int


class CopyKvEarlyReq(BaseReq, kw_only=True, tag="CopyKvEarlyReq"):  # type: ignore[call-arg, misc]
    """Frontend to a group: a request will go on here, so put its KV into the pool.

    The group answers with `CopiedKvOutput`. ``rid`` is that of the request in the group that runs it.
    """

    extra_key: str | None
    cache_salt: str | None
    #: prompt and output
    tokens: array  # type: ignore[type-arg]
    #: Whether copies of it come from another host, into this group's shadow store. Otherwise other groups of the launch
    #: have it in their pools.
    arrives: bool = False


class CopiedKvOutput(BaseReq, kw_only=True, tag="CopiedKvOutput"):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: all KV was copied that could be copied for the request ``rid``."""

    #: how many tokens of its context have no KV here, without those of a page that is not full
    missing: int
    #: whether nothing was sent because the group has no room now; not if that is taken by transfers that have failed
    was_full: bool = False


class TransferKvReq(BaseReq, kw_only=True, tag="TransferKvReq"):  # type: ignore[call-arg, misc]
    """Frontend to two groups: SGLang's transfer shall take the KV of these tokens from one to the other.

    The group that gets it answers with `CopiedKvOutput`. ``rid`` is that of the request in the group that runs it.
    """

    extra_key: str | None
    cache_salt: str | None
    #: prompt and output
    tokens: array  # type: ignore[type-arg]
    #: HOST:PORT at which the group that has the KV is asked for it
    source: str
    #: number of this transfer
    room: int


class RefusedReqOutput(BaseReq, kw_only=True, tag="RefusedReqOutput"):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: a control request raised an exception there."""

    #: the `tag_of` that request's type
    request: str
    message: str
    success: bool = False


class ShadowPlanReq(BaseReq, kw_only=True, tag="ShadowPlanReq"):  # type: ignore[call-arg, misc]
    """Frontend to a group: which weights its KV belongs to, and which group keeps its shadow. Sent at every change."""

    #: Name of the weights that the group serves. While they change it is empty, and the group copies no KV.
    content: str
    #: None: no group keeps the shadow
    target: ShadowTarget | None = None
    #: Whether some groups may still have KV from before a flush. Until the next plan, the group copies no KV.
    flushing: bool = False


class CloseSessionsReq(BaseReq, kw_only=True, tag="CloseSessionsReq"):  # type: ignore[call-arg, misc]
    """Frontend to a group of its host: close all sessions of clients. They belong to an earlier frontend."""


def register_wire_types() -> None:
    """Make upstream's sockets carry the messages above, and those of `weights`.
    Both sides need this; it can be repeated."""
    io_struct.hook_custom_types(
        ResumedGenerateReqInput,
        StartedReqOutput,
        CopyKvEarlyReq,
        CopiedKvOutput,
        TransferKvReq,
        RefusedReqOutput,
        ShadowPlanReq,
        CloseSessionsReq,
        *weights.TYPES,
    )


def resume_of(message: object) -> ResumeState | None:
    """What the client has already of the response to this request; None for a new request."""
    return message.resume if isinstance(message, ResumedGenerateReqInput) else None


def as_resumed(tokenized: TokenizedGenerateReqInput, resume: ResumeState | None) -> ResumedGenerateReqInput:
    """Combine ``tokenized`` and ``resume`` in a copy. The input stays unchanged, because the request may move again."""
    return ResumedGenerateReqInput(**dict(zip(_FIELDS, _values(tokenized), strict=True)), resume=resume)


def tag_of(kind: type) -> str:
    """The name of a type of message on the wire. Ours keep their tags when their classes are renamed."""
    return str(kind.__struct_config__.tag) if issubclass(kind, BaseReq) else kind.__name__  # type: ignore[attr-defined]
