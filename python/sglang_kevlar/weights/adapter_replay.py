"""How a frontend and its ranks agree that all worker groups load the same LoRA adapter.

SGLang leaves the ``rid`` of adapter requests and their replies unused, so it carries what they need:

* The reply to a successful load has the adapter's digest. The frontend writes the first digest into the request.
* A load with a ``rid`` repeats an earlier load. The rank loads an adapter with that digest, or else replies `MISSING`,
  and from then on rejects the requests for that adapter (`weights.rank.adapters`).
"""

from __future__ import annotations

from typing import Any

import msgspec
from sglang.srt.managers.io_struct import (
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    UnloadLoRAAdapterReqInput,
)

ADAPTER_LOADS = (LoadLoRAAdapterReqInput, LoadLoRAAdapterFromTensorsReqInput)
ADAPTER_CHANGES = (*ADAPTER_LOADS, UnloadLoRAAdapterReqInput)

#: the ``rid`` of a replayed request that has no digest: an unload, or a load to which no group has replied yet
REPLAYED = "replayed"
#: Stands for the digest of an adapter from tensors. Only the host's own copy can restore such an adapter.
FROM_TENSORS = "from tensors"
#: the ``rid`` of the reply of a group that has not loaded the adapter, and can serve all other requests
MISSING = "missing"


def compare_digest(load: Any, reply: Any) -> None:
    """Move the digest from a group's reply to the request. If the request has another one, the reply becomes a
    failure."""
    if reply.success and reply.rid is not None:
        load.rid = load.rid or reply.rid
        if load.rid != reply.rid:
            reply.success, reply.error_message = False, "the adapter's files differ between worker groups"
        reply.rid = None


def drop_tensors(request: Any) -> None:
    """Call this when all groups have replied. The tensors may be large, or handles of memory that a trainer reuses."""
    if isinstance(request, LoadLoRAAdapterFromTensorsReqInput) and request.rid == FROM_TENSORS:
        request.serialized_named_tensors = []


def as_replayed(change: Any) -> Any:
    """The message that gives a starting group one of the `ADAPTER_CHANGES`."""
    if change.rid == FROM_TENSORS:
        ref = change.to_ref()
        return LoadLoRAAdapterReqInput(
            rid=FROM_TENSORS, lora_name=ref.lora_name, lora_path=ref.lora_path, pinned=ref.pinned, lora_id=ref.lora_id
        )
    return msgspec.structs.replace(change, rid=change.rid or REPLAYED)


def undoing(load: Any) -> UnloadLoRAAdapterReqInput:
    return UnloadLoRAAdapterReqInput(lora_name=load.lora_name, lora_id=load.lora_id)
