"""Messages about KV that a frontend and a scheduler send each other."""

from __future__ import annotations

from array import array

from sglang.srt.managers.io_struct import BaseReq

from sglang_kevlar.kv.replication.protocol import ShadowTarget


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


class ShadowPlanReq(BaseReq, kw_only=True, tag="ShadowPlanReq"):  # type: ignore[call-arg, misc]
    """Frontend to a group: which weights its KV belongs to, and which group keeps its shadow. Sent at every change."""

    #: Name of the weights that the group serves. While they change it is empty, and the group copies no KV.
    content: str
    #: None: no group keeps the shadow
    target: ShadowTarget | None = None
    #: Whether some groups may still have KV from before a flush. Until the next plan, the group copies no KV.
    flushing: bool = False


#: for `worker.messages.register_wire_types`
TYPES = (CopyKvEarlyReq, CopiedKvOutput, TransferKvReq, ShadowPlanReq)
