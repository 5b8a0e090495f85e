"""Every call that one frontend of a launch may make to another, with the types of its arguments and its result.

`shared_port.calls` refuses a name that is not listed here, and decodes only the listed types.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    CheckWeightsReqInput,
    EndWeightUpdateReqInput,
    InitWeightsUpdateGroupReqInput,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    PauseGenerationReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SlowDownReqInput,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromIPCReqInput,
    UpdateWeightsFromTensorReqInput,
)

from sglang_kevlar.core.group_lifecycle import DrainOwner
from sglang_kevlar.pod_protocol.request_report import FrontendRequests
from sglang_kevlar.weights.rolling_plan import InUse, Progress


@dataclass(frozen=True)
class Signature:
    #: whose method of the call's name runs: `SharedPortFrontends`, `Follower`, or the tokenizer manager
    owner: Literal["frontends", "follower", "manager"]
    #: a tuple type, with one item for each argument
    arguments: Any
    result: Any = None
    #: The call returns only after the callee's running requests have ended, so it has no timeout.
    waits_for_requests: bool = False


#: success, and a message
_Outcome = tuple[bool, str]
_Json = dict[str, Any]

CALLS: dict[str, Signature] = {
    # From any frontend to all others
    "ping": Signature("frontends", tuple[()]),
    "poison_found": Signature("frontends", tuple[bytes, str, list[tuple[int, int]]]),
    "kevlar_status": Signature("manager", tuple[()], _Json),
    "kevlar_history": Signature("manager", tuple[str | None, int], _Json),
    "requests_for_router": Signature("manager", tuple[()], FrontendRequests | None),
    # From the first frontend to the followers
    "drain_group": Signature("manager", tuple[int, float, DrainOwner]),
    "undrain_group": Signature("manager", tuple[int, DrainOwner]),
    "end_for_operator": Signature("manager", tuple[int, int, DrainOwner]),
    "name_affected_requests": Signature("manager", tuple[int, float, int | None, str]),
    "suspend_lending": Signature("manager", tuple[bool]),
    "catch_up": Signature("follower", tuple[Progress | None, bool], InUse),
    "refuse_old": Signature("follower", tuple[tuple[int, int] | None]),
    "hold": Signature("follower", tuple[bool], waits_for_requests=True),
    "abort_all": Signature("follower", tuple[PauseGenerationReqInput], waits_for_requests=True),
    "forget_adapter": Signature("follower", tuple[str], waits_for_requests=True),
    # From a follower to the first frontend, including every method that `weights.control_calls` runs there
    "have_all_catch_up": Signature("frontends", tuple[()], InUse),
    "discard_kv": Signature("manager", tuple[None], str | None),
    "discard_replicated_kv": Signature("manager", tuple[None]),
    "serve_as_peer": Signature("manager", tuple[str], bool),
    "begin_weight_update": Signature("manager", tuple[BeginWeightUpdateReqInput], _Outcome),
    "end_weight_update": Signature("manager", tuple[EndWeightUpdateReqInput], _Outcome),
    "init_weights_update_group": Signature("manager", tuple[InitWeightsUpdateGroupReqInput], _Outcome),
    "update_weights_from_disk": Signature("manager", tuple[UpdateWeightFromDiskReqInput], tuple[bool, str, Any]),
    "update_weights_from_distributed": Signature("manager", tuple[UpdateWeightsFromDistributedReqInput], _Outcome),
    "update_weights_from_ipc": Signature("manager", tuple[UpdateWeightsFromIPCReqInput], _Outcome),
    "update_weights_from_tensor": Signature("manager", tuple[UpdateWeightsFromTensorReqInput], _Outcome),
    "check_weights": Signature(
        "manager", tuple[CheckWeightsReqInput], tuple[bool, str, list[_Json] | None, str | None]
    ),
    "load_lora_adapter": Signature("manager", tuple[LoadLoRAAdapterReqInput], LoRAUpdateOutput),
    "load_lora_adapter_from_tensors": Signature("manager", tuple[LoadLoRAAdapterFromTensorsReqInput], LoRAUpdateOutput),
    "unload_lora_adapter": Signature("manager", tuple[UnloadLoRAAdapterReqInput], LoRAUpdateOutput),
    "pause_generation": Signature("manager", tuple[PauseGenerationReqInput]),
    "release_memory_occupation": Signature("manager", tuple[ReleaseMemoryOccupationReqInput]),
    "resume_memory_occupation": Signature("manager", tuple[ResumeMemoryOccupationReqInput]),
    "slow_down": Signature("manager", tuple[SlowDownReqInput]),
}
