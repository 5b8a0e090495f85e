"""Control requests with which the frontend makes one group copy the weights of another."""

from __future__ import annotations

import msgspec
from sglang.srt.managers.io_struct import (
    BaseReq,
    BeginWeightUpdateReqInput,
    EndWeightUpdateReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
    UpdateWeightsFromTensorReqInput,
)

from sglang_kevlar.config.load_records import LastUpdate
from sglang_kevlar.upstream import hub
from sglang_kevlar.worker.messages import WEIGHT_WRITERS

#: updates that write a trainer's tensors
TENSOR_UPDATES = (UpdateWeightsFromDistributedReqInput, UpdateWeightsFromIPCReqInput, UpdateWeightsFromTensorReqInput)
#: updates that only running processes can receive: they cannot be replayed later
LIVE_UPDATES = (BeginWeightUpdateReqInput, EndWeightUpdateReqInput, *TENSOR_UPDATES)


class ServeWeightsReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """To a group that has the weights: each rank offers them once, to the same rank of another group.

    The offered weights include all earlier updates. A later request that changes them aborts the transfer.
    """

    #: names the transfer; a rank that does not know the ticket gets nothing
    ticket: str
    #: whether the other group is on another host
    network: bool = False


class ServeWeightsReqOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    ticket: str
    success: bool
    message: str = ""
    #: whether a retry may succeed soon, because a weight update is in progress
    busy: bool = False
    #: where each rank offers its weights, in the order of the ranks
    endpoints: list[str] = msgspec.field(default_factory=list)


class FetchWeightsReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """To a group that is not serving yet: each rank fetches the weights from the endpoint at its index."""

    ticket: str
    endpoints: list[str]
    #: seconds for the whole transfer
    timeout: float
    #: If the group has found other weights in their files: the id of those that it fetches. Otherwise empty.
    weights_id: str = ""


class FetchWeightsReqOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """The reply to `FetchWeightsReq`. ``success``: every rank has the weights, and the digests agree."""

    ticket: str
    success: bool
    message: str = ""
    busy: bool = False
    #: total bytes fetched by all ranks
    bytes: int = 0


#: After one of these requests the weights may differ from those on disk, or may be gone.
MAY_CHANGE_WEIGHTS = (*WEIGHT_WRITERS, FetchWeightsReq)

#: the types that `worker.messages.register_wire_types` registers with SGLang
TYPES = (ServeWeightsReq, ServeWeightsReqOutput, FetchWeightsReq, FetchWeightsReqOutput)


def last_update_of(request: UpdateWeightFromDiskReqInput | None) -> LastUpdate | None:
    """The update log gives each update from disk a rid that no other one has."""
    if request is None or request.rid is None:
        return None
    return LastUpdate(request.rid, request.model_path, request.load_format, hub.commit_of(request))
