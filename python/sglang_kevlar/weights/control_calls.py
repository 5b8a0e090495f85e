"""Wraps the tokenizer manager's methods that change worker groups.

Each call is checked first (`weights.control_guards`), runs in the first frontend of the launch, and uses the process
groups of `weights.trainer_groups` where it can.
"""

from __future__ import annotations

import asyncio
import functools
from typing import Any

from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    EndWeightUpdateReqInput,
    PauseGenerationReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    UpdateWeightFromDiskReqInput,
)
from sglang.srt.managers.tokenizer_manager import TokenizerManager

from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.server.fan_out import GroupLostError, RefusedCallError
from sglang_kevlar.weights.admin import WeightsAdmin
from sglang_kevlar.weights.control_guards import WEIGHTS, drop_applied_tags, refuse_writing, why_refused
from sglang_kevlar.weights.pulled import newest
from sglang_kevlar.weights.update_log import FOR_TRAINER, RollbackReported

#: SGLang's methods that may be called during a rolling update
_WHILE_ROLLING = ("check_weights", "init_weights_update_group", "slow_down")
_OTHERS = (
    "load_lora_adapter",
    "load_lora_adapter_from_tensors",
    "pause_generation",
    "release_memory_occupation",
    "resume_memory_occupation",
    "unload_lora_adapter",
)
#: updates that SGLang accepts only between `begin_weight_update` and `end_weight_update`
_NEED_OPEN_UPDATE = ("update_weights_from_distributed", "update_weights_from_tensor")


def install(manager: TokenizerManager, admin: WeightsAdmin) -> None:
    """Replace the methods on this instance."""
    manager.init_weights_update_group = functools.partial(_init_weights_update_group, admin)
    manager.destroy_weights_update_group = functools.partial(_destroy_weights_update_group, admin)
    for name in (*_WHILE_ROLLING, *WEIGHTS, *_OTHERS):
        checked = _checked(admin, name, getattr(manager, name))
        setattr(manager, name, _with_begin_and_end(admin, checked) if name in _NEED_OPEN_UPDATE else checked)
    manager.update_weights_from_distributed = _received_first(admin, manager.update_weights_from_distributed)
    manager._update_weight_version_if_provided = admin.set_weight_version
    manager._wait_for_model_update_from_disk = admin.load_from_disk


def _checked(admin: WeightsAdmin, name: str, method: Any) -> Any:
    """Guard the method ``method``, and run it in the first frontend."""

    @functools.wraps(method)
    async def checked(obj: Any, *args: Any, **kwargs: Any) -> Any:
        refuse_writing(obj)
        if name not in _WHILE_ROLLING:
            admin.rolling.refuse_if_in_progress()
        if isinstance(obj, UpdateWeightFromDiskReqInput):
            obj.model_path = await asyncio.to_thread(newest, obj.model_path)  # a network file system may be slow
        if admin.others is None or admin.others.is_first:
            await admin.resolve_name(obj)
            if (reason := await why_refused(obj, admin.changes, admin.plan.kevlar.hang_timeout)) is not None:
                if isinstance(obj, EndWeightUpdateReqInput) and admin.changes.is_rolled_back:
                    admin.changes.record(RollbackReported())
                if name not in WEIGHTS:
                    raise RefusedCallError(name, reason)
                return (False, reason, 0) if name == "update_weights_from_disk" else (False, reason)
            memory = ReleaseMemoryOccupationReqInput | ResumeMemoryOccupationReqInput
            if isinstance(obj, memory) and not drop_applied_tags(obj, admin.changes):
                return None
            if isinstance(obj, PauseGenerationReqInput) and obj.mode == "abort":
                admin.changes.note_abort_pause()
                if admin.changes.paused:
                    # A group that is paused in place finishes no request, and SGLang would wait for them forever.
                    await method(PauseGenerationReqInput(mode="retract"))
        if admin.others is not None:
            return await admin.others.change(name, obj, lambda: method(obj, *args, **kwargs))
        return await method(obj, *args, **kwargs)

    return checked


def _with_begin_and_end(admin: WeightsAdmin, update: Any) -> Any:
    """Wrap an update in begin and end calls if its trainer sends none, as those for older SGLang do (slime)."""

    @functools.wraps(update)
    async def whole(obj: Any, *args: Any, **kwargs: Any) -> tuple[bool, str]:
        if admin.changes.trainer_ends_update:
            return await update(obj, *args, **kwargs)
        async with admin.implicit_update_lock:
            if not admin.changes.update_open:  # else a previous frontend began it and crashed
                begin = BeginWeightUpdateReqInput(selector=obj.selector, rid=FOR_TRAINER)
                done, reason = await admin.manager.begin_weight_update(begin)
                if not done:
                    return False, reason
            try:
                done, reason = await update(obj, *args, **kwargs)
            finally:
                ended, why = await _end_update(admin)
        return done and ended, reason if ended or not done else why

    return whole


async def _end_update(admin: WeightsAdmin) -> tuple[bool, str]:
    """Try twice, even if the request may have crashed a group: no group restarts while the update is open."""
    try:
        return await admin.manager.end_weight_update(EndWeightUpdateReqInput())
    except GroupLostError:
        return await admin.manager.end_weight_update(EndWeightUpdateReqInput())


# ---- trainers' process groups


async def _init_weights_update_group(admin: WeightsAdmin, obj: Any, request: Any = None) -> tuple[bool, str]:
    count = min(admin.count_ranks(), obj.world_size - obj.rank_offset)
    backends = {"auto": ["gloo"], "on": ["gloo", "nccl"], "off": []}[admin.plan.kevlar.trainer_members]
    if obj.backend not in backends or not admin.all_groups_are_local or count < 1:
        await admin.process_groups.leave(obj.group_name)
        return await TokenizerManager.init_weights_update_group(admin.manager, obj, request)
    admin.control.update_groups.forget(obj.group_name)
    groups = range(admin.plan.kevlar.worker_groups if obj.backend == "nccl" else 0)
    # A group may have left a broken GPU, and may have fewer GPUs than the trainer counts ranks.
    plans = {group: read_json_if_exists(admin.paths.group_plan(group), LaunchPlan) or admin.plan for group in groups}
    devices = [gpu for group, plan in plans.items() if not plan.why_idle for gpu in plan.gpu_ids[group]][:count]
    if len(devices) < min(count, len(groups) * admin.plan.layout.ranks):
        return False, "Failed to initialize custom process group: NCCL needs a GPU for each rank; see `ctl devices`"
    reason = await admin.process_groups.join(obj, count, devices)
    if reason is not None:
        return False, f"Failed to initialize custom process group: {reason}"
    return True, "Succeeded to initialize custom process group."


async def _destroy_weights_update_group(admin: WeightsAdmin, obj: Any, request: Any = None) -> tuple[bool, str]:
    if not admin.process_groups.has(obj.group_name):
        return await TokenizerManager.destroy_weights_update_group(admin.manager, obj, request)
    await admin.process_groups.leave(obj.group_name)
    return True, "Succeeded to destroy custom process group."


def _received_first(admin: WeightsAdmin, update: Any) -> Any:
    """Receive the broadcast first, even if the update then fails, because the trainer blocks until all members have
    it."""

    async def receive_and_update(obj: Any, *args: Any, **kwargs: Any) -> tuple[bool, str]:
        async with admin.process_groups.received(obj) as reason:
            if reason is None and admin.process_groups.has(obj.group_name) and not admin.all_groups_are_local:
                reason = "a remote worker group has joined since the process group was created; create it again"
            if reason is not None:
                return False, f"Failed to receive weights: {reason}"
            return await update(obj, *args, **kwargs)

    @functools.wraps(update)
    async def received(obj: Any, *args: Any, **kwargs: Any) -> tuple[bool, str]:
        if admin.others is not None and not admin.others.is_first:
            return await update(obj, *args, **kwargs)
        # Shielded, because the ranks keep reading if the caller disconnects.
        updating = asyncio.ensure_future(receive_and_update(obj, *args, **kwargs))
        updating.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(updating)

    return received
