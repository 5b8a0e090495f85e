"""Decides whether a rank's KV pool outlives it, and brings the parts together when a rank starts."""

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
from sglang_kevlar.kv.persistent.peer_copy import PeerPools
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

#: where NVIDIA's Multi-Process Service gets its orders
_MPS = f"{os.environ.get('CUDA_MPS_PIPE_DIRECTORY', '/tmp/nvidia-mps')}/control"


def auxiliary_states_of(scheduler: Scheduler) -> type[AuxiliaryStates] | None:
    """What prefixes need beside the KV of their pages. None if the pool may hold something that nobody would copy.

    Only pools of which it is known what they hold can outlive their rank.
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


class Turn(Protocol):
    """Whose turn it is to use the memory. `runtime.bootstrap.Incarnation` is one."""

    @property
    def ahead(self) -> bool:
        """An earlier rank uses it. This one only makes its scheduler, which writes to no slot that is given out."""

    @property
    def afresh(self) -> bool:
        """What an earlier rank has left is not to be used."""


class PoolStart:
    """A rank joins an epoch. All ranks of a group come to the same decision, because they take it over together."""

    def __init__(self, plan: LaunchPlan, paths: Paths, group: int, rank: int, turn: Turn) -> None:
        self._plan = plan
        self._path = paths.pool(group, rank)
        # With an audit, KV comes from the shadow, where it can be compared.
        groups = range(plan.kevlar.worker_groups) if not plan.kevlar.shadow_audit else ()
        # Each part of a group has as many ranks, and the same one of each has the same part of the model.
        width = plan.tp_size // plan.attention_parts
        first = rank - rank % plan.tp_size
        alike = [
            (other, first + part * width + rank % width) for other in groups for part in range(plan.attention_parts)
        ]
        self._neighbours = {number: paths.pool(*place) for number, place in enumerate(alike) if place != (group, rank)}
        self._turn = turn
        self._memory: PoolMemory | None = None
        #: where the pool lies on a GPU
        self._tensors: DeviceTensors | None = None
        self._keeper, self._name = paths.kept_descriptors, pool_name(group, rank)

    @contextmanager
    def in_persistent_memory(self, server_args: ServerArgs) -> Iterator[None]:
        """While the scheduler is made."""
        if (reason := why_not(self._plan, server_args)) is not None:
            logger.info("A rank that takes this one's place begins without KV: %s", reason)
            if not self._plan.makes_next:
                yield
                return
        memory = self._open()
        if reason is None:
            self._memory = memory
        try:
            # A pool that is made while another one serves has to be as large, though less memory is free.
            fraction = resolving_view(server_args).mem_fraction_static
            pools = self._pools_in(memory, fraction) if reason is None else None
            with pools or sized_as_before(memory, min_over_ranks):
                yield
        finally:
            memory.close()

    def _pools_in(self, memory: PoolMemory, fraction: float) -> AbstractContextManager[None]:
        if not self._plan.on_device:
            return pools_in(memory, min_over_ranks, in_file(memory))
        if self._turn.ahead:
            self._tensors = BorrowedTensors(self._keeper, self._name, memory.disown, readable=False)
        else:
            self._tensors = DeviceTensors(self._keeper, self._name, memory.disown)
            if not memory.is_signed:
                self._tensors.forget()
            memory.prove(False)  # if there is no room for the weights beside the pool, the next rank begins afresh
        room = StandbyMemory(fraction, self._turn.ahead).size if self._plan.makes_next else as_before
        return pools_in(memory, min_over_ranks, self._tensors.take, "cuda", room)

    def _open(self) -> PoolMemory:
        try:
            return PoolMemory(self._path, self._turn.afresh, in_use=self._turn.ahead)
        except OSError as error:
            if self._plan.on_device and self._turn.ahead:
                raise StandbyUnavailableError(str(error)) from error
            # The other ranks wait for this one when they compare what they have, so it takes part with nothing.
            logger.warning("The KV pool will not outlive this rank: %s", error)
            return PoolMemory(f"/proc/{os.getpid()}/fd/{os.memfd_create('kevlar', os.MFD_CLOEXEC)}")

    def take_over(self, scheduler: Scheduler) -> tuple[PersistentPool | None, PeerPools | None]:
        """To be called before the scheduler has used its pool. The second is what copies KV of other groups, if there
        are any."""
        if self._memory is None:
            return None, None
        self._memory.take_over(self._turn.afresh)
        if isinstance(self._tensors, BorrowedTensors):
            self._tensors.go_on()
        auxiliary = auxiliary_states_of(scheduler)
        if auxiliary is None:
            kind = type(scheduler.token_to_kv_pool_allocator.get_kvcache())
            logger.info("A rank that takes this one's place begins without KV, which is in a %s", kind.__name__)
            return None, None
        parallel = get_parallel()
        args = scheduler.server_args
        owner = (
            f"{self._plan.upstream} {args.model_path} {args.revision} {args.load_format} {args.quantization} "
            f"tp{parallel.attn_tp_rank}/{parallel.attn_tp_size} pp{parallel.pp_rank}/{parallel.pp_size} "
            f"page {scheduler.page_size} {weight_files(args.model_path)}"
        )
        pool: DevicePool | HostPool
        if self._tensors is not None:
            if not auxiliary.plain:
                logger.info("A rank that takes this one's place begins without KV: windows or states on a GPU")
                return None, None
            try:
                pool = DevicePool(scheduler, self._memory, self._tensors, owner, min_over_dp_rank)
            except OSError:  # which the log has
                return None, None
            owner = pool.owner
        else:
            pool = HostPool(scheduler, self._memory, owner, min_over_dp_rank, auxiliary)
        if not self._neighbours or not kv_api.has_radix_core(scheduler):
            return pool, None
        neighbours = PeerPools
        if not auxiliary.plain:
            from sglang_kevlar.kv.persistent.hybrid_peer_copy import HybridPeerPools as neighbours
        own = self._memory.description(owner)
        return pool, neighbours(pool, own, self._neighbours, scheduler.tree_cache, min_over_dp_rank)


def weight_files(model_path: str) -> list[str]:
    """Names, sizes and times of the files of a model. Somebody may put other weights in their place.

    A model by name has none here: its revision says what it is.
    """
    files = sorted(Path(model_path).glob("*")) if os.path.isdir(model_path) else []
    return [f"{file.name} {(status := file.stat()).st_size} {status.st_mtime_ns}" for file in files if file.is_file()]


def _has_encoder(args: ServerArgs) -> bool:
    from sglang.srt.arg_groups.model_override_base import model_config_of

    return bool(model_config_of(args).is_encoder_decoder)


def why_not(plan: LaunchPlan, args: ServerArgs) -> str | None:
    """Why a pool cannot outlive its rank with these arguments. None if it can."""
    reasons = {
        "--keep-kv off": plan.kevlar.keep_kv == "off",
        "on a GPU it was not shown to work (--keep-kv on)": plan.on_device and plan.kevlar.keep_kv != "on",
        "--pp-size with data-parallel attention": plan.pp_size > 1 and plan.attention_parts > 1,
        "--pp-size with speculative decoding": plan.pp_size > 1 and args.speculative_algorithm is not None,
        "--disable-radix-cache": args.disable_radix_cache,
        f"--speculative-algorithm {args.speculative_algorithm}": not speculation.is_known(args),
        "--enable-memory-saver": args.enable_memory_saver,
        "--disaggregation-mode": args.disaggregation_mode != "null",
        "--is-embedding": args.is_embedding,
        "an encoder, whose KV has no tokens": _has_encoder(args),
    }
    if plan.on_device:
        reasons |= {
            "--speculative-algorithm on a GPU": args.speculative_algorithm is not None,
            "--pp-size on a GPU": plan.pp_size > 1,
            "--reform on and --spare-ranks keep ranks alive": plan.reforms,
            "--enable-hierarchical-cache on a GPU": args.enable_hierarchical_cache,
            "SGLang's transfer of KV": plan.transfers_kv,
            "NVIDIA's MPS, which runs what a dead process has launched": os.path.exists(_MPS),
        }
    return next((reason for reason, holds in reasons.items() if holds), None)
