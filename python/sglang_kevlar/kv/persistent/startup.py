"""Decides whether a rank's KV pool is persistent, and sets up the persistent KV cache when the rank starts."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.config.plan import LaunchPlan, Paths, pool_name
from sglang_kevlar.kv.persistent import speculation
from sglang_kevlar.kv.persistent.allocation import as_before, in_file, pools_in, sized_as_before
from sglang_kevlar.kv.persistent.auxiliary_states import AuxiliaryStates
from sglang_kevlar.kv.persistent.device_memory import DeviceTensors
from sglang_kevlar.kv.persistent.device_pool import DevicePool
from sglang_kevlar.kv.persistent.host_pool import HostPool
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.peer_copy import PeerPlaces, PeerPools
from sglang_kevlar.kv.persistent.pool import PersistentPool
from sglang_kevlar.kv.persistent.standby_memory import BorrowedTensors, StandbyMemory
from sglang_kevlar.upstream.adapter import flags_api, kv_api
from sglang_kevlar.worker.collectives import min_over_dp_rank, min_over_ranks
from sglang_kevlar.worker.interfaces import StandbyUnavailableError
from sglang_kevlar.worker.kv_pools import is_plain_pool

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

#: the control pipe of NVIDIA's Multi-Process Service
_MPS = f"{os.environ.get('CUDA_MPS_PIPE_DIRECTORY', '/tmp/nvidia-mps')}/control"


def auxiliary_states_of(scheduler: Scheduler) -> type[AuxiliaryStates] | None:
    """The class for the state that a prefix needs besides its KV pages, or None if the pool cannot be persistent.

    Only pools whose contents are fully known are supported: other state would not be restored or copied.
    """
    allocator = scheduler.token_to_kv_pool_allocator
    pool = allocator.get_kvcache()
    if scheduler.spec_algorithm.name == "FROZEN_KV_MTP":
        return None  # Gemma's drafts use the model's own KV; its arguments say EAGLE or NEXTN
    if is_plain_pool(pool):
        return AuxiliaryStates
    if not (flags_api.KEEPS_HYBRID_KV and scheduler.spec_algorithm.is_none()) or scheduler.enable_hierarchical_cache:
        return None
    from sglang.srt.mem_cache.allocator.swa import SWATokenToKVPoolAllocator
    from sglang.srt.mem_cache.memory_pool import HybridLinearKVPool, HybridReqToTokenPool, MambaPool, MHATokenToKVPool
    from sglang.srt.mem_cache.swa_memory_pool import SWAKVPool

    from sglang_kevlar.kv.persistent.recurrent_states import RecurrentStates
    from sglang_kevlar.kv.persistent.sliding_windows import SlidingWindows

    if type(pool) is SWAKVPool and type(allocator) is SWATokenToKVPoolAllocator:
        both = {type(pool.full_kv_pool), type(pool.swa_kv_pool)}
        return SlidingWindows if both == {MHATokenToKVPool} and not allocator.swa_req_ring else None
    requests = scheduler.req_to_token_pool
    if type(pool) is HybridLinearKVPool and type(requests) is HybridReqToTokenPool:
        states = requests.mamba_pool
        known = type(states) is MambaPool and not states._slot_siblings and states.replayssm_write_pos is None
        return RecurrentStates if known and is_plain_pool(pool.full_kv_pool) else None
    return None


class Ownership(Protocol):
    """Whether this rank owns the persistent memory yet. `runtime.bootstrap.Incarnation` implements this."""

    @property
    def ahead(self) -> bool:
        """True for a warm standby: the serving rank owns the memory, and this rank writes to no allocatable slot."""

    @property
    def afresh(self) -> bool:
        """True if the KV that the previous rank has left must be discarded."""


class PoolStart:
    """Sets up one rank's pool for one epoch. All ranks of a group decide alike, because they restore KV together."""

    def __init__(self, plan: LaunchPlan, paths: Paths, group: int, rank: int, ownership: Ownership) -> None:
        self._plan = plan
        self._path = paths.pool(group, rank)
        # With --shadow-audit, KV must come from the shadow, where it can be compared.
        groups = range(plan.kevlar.worker_groups) if not plan.kevlar.shadow_audit else ()
        # All DP ranks have the same width, and ranks at the same offset in them hold the same shard.
        width = plan.tp_size // plan.attn_dp_size
        first = rank - rank % plan.tp_size
        same_shard = [
            (other, first + dp_rank * width + rank % width) for other in groups for dp_rank in range(plan.attn_dp_size)
        ]
        others = {number: place for number, place in enumerate(same_shard) if place != (group, rank)}
        self._peers = PeerPlaces(
            paths={number: paths.pool(*place) for number, place in others.items()},
            groups={number: other for number, (other, _) in others.items()},
            own_group=group,
            prefill_groups=plan.kevlar.prefill_groups,
        )
        self._ownership = ownership
        self._is_owner = False
        self._memory: PoolMemory | None = None
        #: the pool's GPU memory; None on a CPU
        self._tensors: DeviceTensors | None = None
        self._keeper, self._name = paths.kept_descriptors, pool_name(group, rank)

    @contextmanager
    def in_persistent_memory(self, server_args: ServerArgs) -> Iterator[None]:
        """The context in which the scheduler must be constructed."""
        if (reason := why_not(self._plan, server_args)) is not None:
            logger.info("KV cache persistence is off: %s", reason)
            if not self._plan.makes_next:
                yield
                return
        memory = self._open()
        if reason is None:
            self._memory = memory
        try:
            # A warm standby's pool must be as large as the serving one, although less memory is free.
            fraction = resolving_view(server_args).mem_fraction_static
            pools = self._pools_in(memory, fraction) if reason is None else None
            with pools or sized_as_before(memory, min_over_ranks):
                yield
        finally:
            memory.close()

    def _pools_in(self, memory: PoolMemory, fraction: float) -> AbstractContextManager[None]:
        if not self._plan.on_device:
            return pools_in(memory, min_over_ranks, in_file(memory))
        if self._ownership.ahead:
            self._tensors = BorrowedTensors(self._keeper, self._name, memory.disown, readable=False)
        else:
            self._tensors = DeviceTensors(self._keeper, self._name, memory.disown)
            if not memory.is_signed:
                self._tensors.forget()
            memory.prove(False)  # if the weights do not fit beside the pool, the next rank drops the pool
        size = StandbyMemory(fraction, self._ownership.ahead).size if self._plan.makes_next else as_before
        return pools_in(memory, min_over_ranks, self._tensors.take, "cuda", size)

    def _open(self) -> PoolMemory:
        try:
            return PoolMemory(self._path, self._ownership.afresh, in_use=self._ownership.ahead)
        except OSError as error:
            if self._plan.on_device and self._ownership.ahead:
                raise StandbyUnavailableError(str(error)) from error
            # The other ranks wait for this one when they compare their pages, so it joins with empty memory.
            logger.warning("KV cache persistence is off: cannot open the pool's memory: %s", error)
            return PoolMemory(f"/proc/{os.getpid()}/fd/{os.memfd_create('kevlar', os.MFD_CLOEXEC)}")

    def _own(self, memory: PoolMemory) -> None:
        if not self._is_owner:
            self._is_owner = True
            memory.take_over(self._ownership.afresh)
            if isinstance(self._tensors, BorrowedTensors):
                self._tensors.promote()

    def give_up(self) -> None:
        """Use the memory as an ordinary pool, which no other rank reads."""
        if self._memory is not None:
            self._own(self._memory)
            self._memory.disown()

    def take_over(self, scheduler: Scheduler) -> tuple[PersistentPool | None, PeerPools | None]:
        """Returns the pool and the reader of other groups' pools, or None for each that is unavailable.

        Call this before the scheduler has used its pool.
        """
        if self._memory is None:
            return None, None
        self._own(self._memory)
        auxiliary = auxiliary_states_of(scheduler)
        if auxiliary is None:
            kind = type(scheduler.token_to_kv_pool_allocator.get_kvcache())
            logger.info("KV cache persistence is off: a %s is not supported", kind.__name__)
            return None, None
        parallel = get_parallel()
        args = scheduler.server_args
        owner = (
            f"{self._plan.upstream} {args.model_path} {args.revision} {args.load_format} {args.quantization} "
            f"tp{parallel.attn_tp_rank}/{parallel.attn_tp_size} pp{parallel.pp_rank}/{parallel.pp_size} "
            f"page {scheduler.page_size} {weight_files(args.model_path)}"
        )
        if self._tensors is not None:
            if not auxiliary.plain:
                logger.info(
                    "KV cache persistence is off: sliding-window and recurrent-state models are not supported on GPUs."
                )
                return None, None
            try:
                return DevicePool(scheduler, self._memory, self._tensors, owner, min_over_dp_rank), None
            except OSError:  # already logged
                return None, None
        pool = HostPool(scheduler, self._memory, owner, min_over_dp_rank, auxiliary)
        if not self._peers.paths or not kv_api.has_radix_core(scheduler):
            return pool, None
        peer_pools = PeerPools
        if not auxiliary.plain:
            from sglang_kevlar.kv.persistent.hybrid_peer_copy import HybridPeerPools as peer_pools
        own = self._memory.description(owner)
        return pool, peer_pools(pool, own, self._peers, scheduler.tree_cache, min_over_dp_rank)


def weight_files(model_path: str) -> list[str]:
    """The name, size and modification time of each model file, which show whether the weights were replaced.

    Empty for a model from a hub: its revision identifies it.
    """
    files = sorted(Path(model_path).glob("*")) if os.path.isdir(model_path) else []
    return [f"{file.name} {(status := file.stat()).st_size} {status.st_mtime_ns}" for file in files if file.is_file()]


def _has_encoder(args: ServerArgs) -> bool:
    from sglang.srt.arg_groups.model_override_base import model_config_of

    return bool(model_config_of(args).is_encoder_decoder)


def why_not(plan: LaunchPlan, args: ServerArgs) -> str | None:
    """Why the KV pool cannot be persistent with these arguments, or None if it can."""
    reasons = {
        "--keep-kv off": plan.kevlar.keep_kv == "off",
        "the group has left its own devices": plan.is_displaced,
        "it is unverified on GPUs (enable it with --keep-kv on)": plan.on_device and plan.kevlar.keep_kv != "on",
        "--pp-size with data-parallel attention": plan.pp_size > 1 and plan.attn_dp_size > 1,
        "--pp-size with speculative decoding": plan.pp_size > 1 and args.speculative_algorithm is not None,
        "--disable-radix-cache": args.disable_radix_cache,
        f"--speculative-algorithm {args.speculative_algorithm}": not speculation.is_known(args),
        "--enable-memory-saver": args.enable_memory_saver,
        "--disaggregation-mode": args.disaggregation_mode != "null",
        "--is-embedding": args.is_embedding,
        "an encoder-decoder model, whose encoder KV is not keyed by tokens": _has_encoder(args),
    }
    if plan.on_device:
        reasons |= {
            "--speculative-algorithm on a GPU": args.speculative_algorithm is not None,
            "--pp-size on a GPU": plan.pp_size > 1,
            "--reform on and --spare-ranks keep ranks alive": plan.reforms,
            "--enable-hierarchical-cache on a GPU": args.enable_hierarchical_cache,
            "SGLang's KV transfer": plan.transfers_kv,
            "NVIDIA's MPS, which keeps running the kernels of a crashed process": os.path.exists(_MPS),
        }
    return next((reason for reason, holds in reasons.items() if holds), None)
