"""KV cache messages between a frontend and a scheduler."""

from __future__ import annotations

from array import array

from sglang.srt.managers.io_struct import BaseReq

from sglang_kevlar.kv.replication.protocol import ShadowTarget


class CopyKvEarlyReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Frontend to a decode group: prefetch the KV of a request that is about to be handed off to this group.

    The group replies with `CopiedKvOutput`. ``rid`` is the request's id on the group that runs it now.
    """

    extra_key: str | None
    cache_salt: str | None
    #: prompt and output
    tokens: array  # type: ignore[type-arg]
    #: with DP attention: the only DP rank that gets this message (`worker.dp_attention`)
    for_dp_rank: int | None = None


class CopiedKvOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: the prefetch or transfer for request ``rid`` has copied all that it could."""

    #: tokens of the request's context that have no KV here, not counting a partial last page
    missing: int
    #: whether nothing was sent because the group has no free KV capacity; False if failed transfers hold that capacity
    was_full: bool = False


class TransferKvReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Frontend to a prefill and a decode group: move the KV of these tokens with SGLang's KV transfer.

    The decode group replies with `CopiedKvOutput`. ``rid`` is the request's id on the group that runs it now.
    """

    extra_key: str | None
    cache_salt: str | None
    #: prompt and output
    tokens: array  # type: ignore[type-arg]
    #: HOST:PORT at which the prefill group serves the KV
    source: str
    #: id of this transfer (SGLang's ``bootstrap_room``)
    room: int


class ShadowPlanReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Frontend to a group: the weights that its KV belongs to, and its replication target. Sent on every change."""

    #: Name of the weights that the group serves. Empty during a weight update, when the group replicates no KV.
    content: str
    #: None: the group has no partner
    target: ShadowTarget | None = None
    #: Whether some groups may still have KV from before a flush. If so, the group copies no KV until the next plan.
    flushing: bool = False
    #: Changes with each flush, so that a new rank knows whether its group has missed one. Empty if that is unknown.
    last_flush: str = ""


#: for `worker.messages.register_wire_types`
TYPES = (CopyKvEarlyReq, CopiedKvOutput, TransferKvReq, ShadowPlanReq)
