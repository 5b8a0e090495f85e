"""Refuses control calls that no worker group can execute now, before they abort, block or change anything.

SGLang would first abort running requests, or take the lock that blocks all new requests. Some of these calls also crash
its scheduler.
"""

from __future__ import annotations

import asyncio
import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException
from safetensors import SafetensorError, safe_open
from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.constants import GPU_MEMORY_ALL_TYPES, GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    CheckWeightsReqInput,
    EndWeightUpdateReqInput,
    FlushCacheReqInput,
    InitWeightsUpdateGroupReqInput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SlowDownReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromTensorReqInput,
)
from sglang.srt.runtime_context import get_exec, get_memory, get_model

from sglang_kevlar.core import clock
from sglang_kevlar.runtime.processes.port_probe import reach
from sglang_kevlar.server.fan_out import RefusedCallError
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights.pulled import INDEX
from sglang_kevlar.weights.update_log import FOR_TRAINER, UpdateLog, changes_weights

if TYPE_CHECKING:
    from sglang_kevlar.server.failover import SglangFailover

#: methods that change weights, and report a failure in their return value
WEIGHTS = (
    "begin_weight_update",
    "end_weight_update",
    "update_weights_from_disk",
    "update_weights_from_distributed",
    "update_weights_from_ipc",
    "update_weights_from_tensor",
)
#: requests that need an open update (`begin_weight_update`)
PARTS_OF_UPDATE = (EndWeightUpdateReqInput, UpdateWeightsFromDistributedReqInput, UpdateWeightsFromTensorReqInput)
ROLLED_BACK = (
    "this weight update was rolled back, because all worker groups have restarted since begin_weight_update: "
    "begin it again, and send all of its weights"
)
#: how long to wait for a trainer to listen at its rendezvous address
TRAINER_TIMEOUT_S = 30.0
_TRAINER_POLL_INTERVAL_S = 0.2
#: flags for caches that key KV by tokens alone, and survive a flush
_EXTERNAL_CACHES = ("enable_lmcache", "enable_flexkv", "enable_unified_cache_external_linker")


def refuse_writing(request: Any) -> None:
    """Raise HTTPException 400 if ``request`` would modify weights that a daemon shares or an external cache depends on.

    SGLang's scheduler would crash on such a request, write to the daemon's memory, or keep using KV of the old weights.
    """
    if (mode := get_model().weight_cache_mode) != "off" and _writes(request):
        raise HTTPException(
            400,
            f"{type(request).__name__.removesuffix('ReqInput')}: the weights are those of weight cache daemons "
            f"(--weight-cache-mode {mode}), which SGLang cannot change; start a server with the other weights, or "
            "one without that flag",
        )
    cache = next((flag for flag in _EXTERNAL_CACHES if getattr(get_memory(), flag)), None)
    if cache is not None and changes_weights(request):
        raise HTTPException(
            400,
            f"{type(request).__name__.removesuffix('ReqInput')}: the cache of --{cache.replace('_', '-')} would give "
            "KV of the old weights to requests with the new ones; restart the server with the other weights and an "
            "empty cache instead",
        )


def _writes(request: Any) -> bool:
    if isinstance(request, CheckWeightsReqInput):
        return request.action == "reset_tensors"
    if isinstance(request, ReleaseMemoryOccupationReqInput | ResumeMemoryOccupationReqInput):
        return not request.tags or GPU_MEMORY_TYPE_WEIGHTS in request.tags
    return changes_weights(request)


def why_unreadable(model_path: str) -> str | None:
    """Why a weight file in the folder is unreadable, for example because it is still being copied. Otherwise None.

    Only headers are read, so the check is fast. Also returns None for a path that does not exist here: it may exist on
    another host, or name a model on a hub.
    """
    for file in _weight_files(Path(model_path)):
        try:
            with safe_open(file, framework="np"):  # it compares the header with the size of the file
                pass
        except (SafetensorError, OSError) as error:
            return f"{file} cannot be read, or is not complete: {error}"
    return None


def _weight_files(folder: Path) -> list[Path]:
    """The existing weight files that SGLang would load."""
    index = folder / INDEX
    if index.is_file():
        try:
            names = set(json.loads(index.read_text(encoding="utf-8"))["weight_map"].values())
        except (ValueError, LookupError, TypeError, AttributeError):
            return []  # SGLang reports the broken index before it changes anything
        return [folder / name for name in sorted(names) if (folder / name).is_file()]
    return [file for file in sorted(folder.glob("*.safetensors")) if not file.name.startswith("consolidated")]


async def why_refused(request: Any, changes: UpdateLog, longest_step: float) -> str | None:
    """Why the groups cannot execute the request after these ``changes``, or None if they can.

    ``longest_step``: seconds after which a forward pass counts as hung.
    """
    if isinstance(request, BeginWeightUpdateReqInput) and changes.update_open:
        return "a weight update is open already: call end_weight_update first"
    begins_for_trainer = isinstance(request, BeginWeightUpdateReqInput) and request.rid == FOR_TRAINER
    if changes.is_rolled_back and (begins_for_trainer or isinstance(request, PARTS_OF_UPDATE)):
        return ROLLED_BACK
    if isinstance(request, PARTS_OF_UPDATE) and not changes.update_open:
        return "no weight update is open: call begin_weight_update first"
    if changes_weights(request) and GPU_MEMORY_TYPE_WEIGHTS in changes.released and saves_memory():
        return "the memory of the weights is released: call resume_memory_occupation first"
    if isinstance(request, UpdateWeightFromDiskReqInput):
        return await why_not_loadable(request)
    if isinstance(request, SlowDownReqInput):
        seconds = request.forward_sleep_time
        if seconds is not None and not (math.isfinite(seconds) and seconds < longest_step):
            return f"forward_sleep_time must be less than {longest_step:g} s (--hang-timeout), got {seconds:g}"
    if isinstance(request, InitWeightsUpdateGroupReqInput) and request.rank_offset > 0:
        return await _why_no_trainer(request.master_address, request.master_port)
    return None


async def _why_no_trainer(host: str, port: int) -> str | None:
    """Why no trainer can be reached at this address. The ranks would block on it for minutes, and serve nothing."""
    if not 0 < port < 1 << 16:
        return f"master_port must be 1 to 65535, got {port}"
    deadline = clock.monotonic() + TRAINER_TIMEOUT_S
    while True:
        try:
            async with asyncio.timeout(TRAINER_TIMEOUT_S):
                await asyncio.to_thread(reach, host, port, TRAINER_TIMEOUT_S)
            return None
        except (OSError, UnicodeError) as error:
            if clock.monotonic() > deadline or not isinstance(error, ConnectionError | TimeoutError):
                return f"no trainer listens at {host}:{port}: {str(error) or type(error).__name__}"
        await asyncio.sleep(_TRAINER_POLL_INTERVAL_S)


async def why_not_loadable(request: UpdateWeightFromDiskReqInput) -> str | None:
    """Why no group can load these weights, as far as this host can tell."""
    formats = [known.value for known in LoadFormat]
    if request.load_format is not None and request.load_format not in formats:
        return f"load_format {request.load_format[:64]!r} is not known; there are {', '.join(formats)}"
    return await asyncio.to_thread(why_unreadable, request.model_path)


def drop_applied_tags(
    request: ReleaseMemoryOccupationReqInput | ResumeMemoryOccupationReqInput, changes: UpdateLog
) -> bool:
    """Remove the tags that are already released or resumed. Returns whether any tag is left.

    Trainers repeat these calls, and a scheduler crashes if it has to release or resume the same memory twice.
    """
    tags = set(request.tags or GPU_MEMORY_ALL_TYPES)
    done = changes.released if isinstance(request, ReleaseMemoryOccupationReqInput) else tags - changes.released
    request.tags = sorted(tags - done)
    return bool(request.tags)


def refuse_while_released(changes: UpdateLog) -> None:
    """Raise HTTPException 503 while memory is released, because a request would then crash every group."""
    if changes.released and saves_memory():
        raise HTTPException(503, "memory is released: the server generates again after /resume_memory_occupation")


def saves_memory() -> bool:
    """Whether released memory is really freed (``--enable-memory-saver``). Otherwise groups keep serving with it."""
    return bool(get_exec().features.enable_memory_saver)


#: How long a group may take to drop requests that were aborted or migrated. A request stays in its group briefly after
#: the client has received the last token or has disconnected.
IDLE_TIMEOUT_S = 30.0
#: the same before a memory release, which does not block new requests
RELEASE_IDLE_TIMEOUT_S = 1.0
IDLE_POLL_INTERVAL_S = 0.02


def needs_idle_groups(request: Any) -> bool:
    """Whether the request would crash a scheduler that is not idle.

    SGLang flushes the cache after a weight update, and when it releases memory. If running requests prevent the flush,
    the scheduler exits or keeps using KV of the old weights. So the groups are asked to flush beforehand.
    """
    return messages_api.flushes_cache(request) or isinstance(request, ReleaseMemoryOccupationReqInput)


async def wait_until_idle(name: str, request: Any, failover: SglangFailover, changes: UpdateLog, flush: Any) -> None:
    """Raise RefusedCallError if the groups do not become idle in time. Nothing has been changed then.

    ``flush`` is the `GroupCommunicator` for flushes.
    """
    deadline = clock.monotonic() + RELEASE_IDLE_TIMEOUT_S
    # New requests wait while generation is paused or weights change, but not for a release of memory.
    blocks_new_requests = changes.paused or not isinstance(request, ReleaseMemoryOccupationReqInput)
    while blocks_new_requests or not await _still_running_at(failover, deadline):
        # While generation is paused, queued requests may stay. SGLang would wait for them if the flush had a timeout.
        seconds = None if changes.paused else RELEASE_IDLE_TIMEOUT_S if not blocks_new_requests else IDLE_TIMEOUT_S
        replies = await flush(FlushCacheReqInput(timeout_s=seconds))
        if replies[0].success:
            if blocks_new_requests or not _running(failover):
                return
        elif changes.paused and clock.monotonic() < deadline:
            await asyncio.sleep(IDLE_POLL_INTERVAL_S)  # a KV transfer between groups may be in progress
        else:
            break
    paused = ", paused in place: pause with mode retract or abort" if changes.paused else ""
    raise RefusedCallError(name, f"requests still run{paused}; nothing was changed")


async def _still_running_at(failover: SglangFailover, deadline: float) -> bool:
    while _running(failover) and clock.monotonic() < deadline:
        await asyncio.sleep(IDLE_POLL_INTERVAL_S)
    return _running(failover)


def _running(failover: SglangFailover) -> bool:
    return any(not request.ended for request in failover.dispatcher.in_flight.values())
