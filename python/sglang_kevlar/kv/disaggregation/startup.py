"""Starts SGLang's KV transfer in a rank whose scheduler runs both prefill and decode.

In SGLang's PD disaggregation, a server has one role and one end of the transfer. Here a group has the end that its role
needs, but can still do the other role's work.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.disaggregation.decode import DecodePreallocQueue
from sglang.srt.disaggregation.prefill import PrefillBootstrapQueue
from sglang.srt.disaggregation.utils import KVClassType, TransferBackend, get_kv_class, is_mla_backend
from sglang.srt.distributed.device_communicators.mooncake_transfer_engine import init_mooncake_transfer_engine
from sglang.srt.environ import envs
from sglang.srt.runtime_context import get_device, get_disagg, get_parallel, get_serving

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.core import clock
from sglang_kevlar.kv.disaggregation.incoming import Incoming
from sglang_kevlar.kv.disaggregation.outgoing import Outgoing
from sglang_kevlar.kv.disaggregation.rank import TransferRank
from sglang_kevlar.kv.transport import mooncake
from sglang_kevlar.runtime.processes.port_probe import reach
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.collectives import min_over_ranks

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: SGLang checks the other group every two seconds, and one missed heartbeat counts as a failure.
_ENVIRONMENT = {
    "SGLANG_DISAGGREGATION_HEARTBEAT_INTERVAL": "2",
    "SGLANG_DISAGGREGATION_HEARTBEAT_MAX_FAILURE": "1",
}
#: how long the first rank's bootstrap server may take to listen
_LISTEN_TIMEOUT_S = 30.0
#: Mooncake rejects a TCP write with more than twice this many segments.
_MAX_TCP_SEGMENTS = 1000
#: Mooncake's timeout for a write, unless MC_TRANSFER_TIMEOUT is set
_WRITE_TIMEOUT_S = 30


def start(scheduler: Scheduler, sends: bool, host: str, port: Callable[[], int]) -> Outgoing | Incoming | None:
    """Start this rank's end of the transfer. All ranks of a group call this in the same step.

    ``host``: the address at which other groups reach this one. ``port`` finds a free port. Returns None if the model
    has state besides its KV pages.
    """
    if kv_api.has_packed_pages(scheduler.token_to_kv_pool_allocator.get_kvcache()):
        logger.info("KV transfer between groups is off: SGLANG_AITER_MLA_DECODE_BACKEND=asm does not support it")
        return None
    for name, value in {"SGLANG_HOST_IP": host, **_ENVIRONMENT}.items():
        os.environ.setdefault(name, value)
    disagg = get_disagg()
    backend = TransferBackend(disagg.disaggregation_transfer_backend)
    if backend == TransferBackend.MOONCAKE:
        _start_mooncake(host, scheduler.server_args.disaggregation_transfer_backend == "mooncake_tcp")
    if sends:
        number = _listen(backend, host, port)
        address = join_address(host, number)
        with disagg.override(disaggregation_bootstrap_port=number), get_serving().override(host=host):
            rank = _rank(scheduler, PrefillBootstrapQueue, backend)
    else:
        rank = _rank(scheduler, DecodePreallocQueue, backend)
    if rank.manager.kv_args.state_types:
        logger.info(
            "KV transfer between groups is off: this model has additional state (%s)", rank.manager.kv_args.state_types
        )
        return None
    if not sends:
        release_after = envs.SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT.get()
        return Incoming(rank, get_kv_class(backend, KVClassType.RECEIVER), release_after)

    def running(rid: str) -> Req | None:
        # With speculative decoding, a forward pass may move the KV of a running request.
        reqs = scheduler.running_batch.reqs if scheduler.spec_algorithm.is_none() else ()
        return next((req for req in reqs if req.rid == rid), None)

    return Outgoing(rank, get_kv_class(backend, KVClassType.SENDER), address, running)


def _start_mooncake(host: str, tcp: bool) -> None:
    if tcp:
        os.environ["MC_FORCE_TCP"] = "1"
    # Otherwise a group that restarts on the port of a crashed one never receives KV. The library reads this variable
    # when it is loaded.
    os.environ.setdefault("MC_DISABLE_METACACHE", "1")
    mooncake.load(host)
    os.environ.setdefault("SGLANG_DISAGGREGATION_DEFERRED_DECODE_KV_RELEASE_TIMEOUT", str(_longest_write()))
    init_mooncake_transfer_engine(
        hostname=os.environ["SGLANG_HOST_IP"],
        gpu_id=get_device().gpu_id,
        ib_device=get_disagg().disaggregation_ib_device,
    )


def _longest_write() -> int:
    """For how many seconds an unresponsive sender may keep writing."""
    try:
        given = int(os.environ["MC_TRANSFER_TIMEOUT"])
    except (KeyError, ValueError):
        given = _WRITE_TIMEOUT_S
    # Mooncake adds a second per gigabyte, and data that it has sent by then may still arrive.
    return 2 * max(given, _WRITE_TIMEOUT_S)


def _listen(backend: TransferBackend, host: str, port: Callable[[], int]) -> int:
    """Start the bootstrap server, which tells receivers which rank has their shard of the KV. Returns its port.

    Each epoch has its own port, so that no receiver is directed to a rank that has exited.
    """
    number = 0
    if get_parallel().tp_rank == 0:
        number = port()
        get_kv_class(backend, KVClassType.BOOTSTRAP_SERVER)(host, number)
        deadline = clock.monotonic() + _LISTEN_TIMEOUT_S
        while True:
            try:
                reach(host, number, 1)
                break
            except OSError:
                if clock.monotonic() > deadline:
                    raise
                time.sleep(0.02)
    return -int(min_over_ranks(np.array([-number]))[0])


def _rank(scheduler: Scheduler, queue_class: Any, backend: TransferBackend) -> TransferRank:
    def passes_end() -> Callable[[], bool]:
        if scheduler.device == "cpu":
            return lambda: True  # a forward pass completes within its step
        event = torch.cuda.Event()
        event.record(scheduler.forward_stream)
        return event.query

    allocator = scheduler.token_to_kv_pool_allocator
    rank = TransferRank(None, scheduler.tree_cache, allocator, scheduler.page_size, passes_end, min_over_ranks)
    # SGLang's queue class for the role describes the KV buffers and creates the KV manager.
    queue = object.__new__(queue_class)
    queue.scheduler = scheduler
    queue.token_to_kv_pool = allocator.get_kvcache()
    drafts = kv_api.spec_worker(scheduler)
    queue.draft_token_to_kv_pool = None if drafts is None else drafts.primary_draft_kv_pool
    queue.is_mla_backend = is_mla_backend(queue.token_to_kv_pool)
    queue.metadata_buffers = rank.notes
    queue.transfer_backend = backend
    queue.tp_rank, queue.pp_rank = get_parallel().tp_rank, get_parallel().pp_rank
    queue.enable_staging = False
    queue.draft_kv_ring, queue.token_to_kv_pool_allocator = None, allocator
    queue.req_to_token_pool = scheduler.req_to_token_pool
    queue.corrector_context, queue.corrector_on_wire = None, False
    manager = queue._init_kv_manager()
    if os.environ.get("MC_FORCE_TCP") == "1":
        manager.max_transfer_batch_indices = max(1, _MAX_TCP_SEGMENTS // len(manager.kv_args.kv_data_ptrs))
    return dataclasses.replace(rank, manager=manager)
