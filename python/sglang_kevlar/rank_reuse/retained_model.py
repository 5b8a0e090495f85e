"""Keeps a rank's weights in memory from one epoch to the next, so that a restart need not load them again.

The weights are loaded before the rank belongs to an epoch: SGLang's scheduler constructor runs until it has loaded
them, with communicators that cannot communicate (`communicators.unbound`). When an epoch's scheduler later loads a
model, it gets the retained one. KV pools are not retained: each epoch allocates new ones, which SGLang sizes.
"""

from __future__ import annotations

import logging
import os
from typing import TYPE_CHECKING, Any

import sglang.srt.managers.scheduler as upstream
import torch
from sglang.srt.distributed import bootstrap
from sglang.srt.model_executor import model_runner
from sglang.srt.runtime_context import SpawnRanks, publish, spawn_world_rank

from sglang_kevlar.config import support_matrix
from sglang_kevlar.core import clock
from sglang_kevlar.rank_reuse import communicators
from sglang_kevlar.rank_reuse.device_aborts import Group
from sglang_kevlar.upstream.adapter import flags_api, kv_api
from sglang_kevlar.weights.messages import MAY_CHANGE_WEIGHTS
from sglang_kevlar.weights.rank import cache_daemon

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

logger = logging.getLogger(__name__)

_GB = 1 << 30


class _Loaded(Exception):
    """Ends SGLang's constructor once the weights are there."""


class _AsFarAsWeights(upstream.Scheduler):  # type: ignore[misc]
    """SGLang's scheduler, without the steps of its constructor that belong to an epoch."""

    def init_soft_watchdog(self) -> None: ...

    def init_metrics_collector(self) -> None: ...

    def init_ipc_channels(self, *_: Any) -> None: ...

    def init_idle_sleeper(self) -> None: ...

    def init_tokenizer(self) -> None: ...


class _NoPorts:
    nccl_port = 0


class RetainedModel:
    """Replaces the function with which SGLang's model runner loads a model."""

    def __init__(self) -> None:
        self._load = model_runner.load_model_with_memory_saver
        self._loaded: Any = None
        #: the communicators that the retained model refers to
        self._groups: dict[str, Group] = {}
        self._preloading = False
        #: the loading time in seconds; 0 once an epoch has reported it
        self._loaded_in = 0.0
        self._free = bootstrap.get_available_gpu_memory
        model_runner.load_model_with_memory_saver = self._take
        bootstrap.get_available_gpu_memory = self._free_before_load

    def load(self, server_args: ServerArgs, gpu_id: int, tp_rank: int, pp_rank: int) -> None:
        """Load the weights, before the rank belongs to an epoch."""
        began = clock.monotonic()
        world_rank = spawn_world_rank(server_args, tp_rank=tp_rank, pp_rank=pp_rank)
        publish(server_args, role="scheduler", ranks=SpawnRanks(world_rank=world_rank, dp_rank=None, gpu_id=gpu_id))
        upstream.configure_scheduler_process(server_args, gpu_id)
        self._preloading = True
        try:
            with communicators.unbound(world_rank, server_args.tp_size * server_args.pp_size), kv_api.loading_alone():
                _AsFarAsWeights(server_args, _NoPorts())
        except _Loaded:
            pass
        finally:
            self._preloading = False
        assert self._loaded is not None
        self.unbind()
        communicators.release()
        communicators.finish()
        self._loaded_in = clock.monotonic() - began
        logger.info("Weights are loaded, %.2f s; waiting for the other ranks.", self._loaded_in)

    def seconds_for(self, startup_time: dict[str, Any]) -> dict[str, Any]:
        """SGLang's startup timings of an epoch, plus the time that loading the weights took before the epoch."""
        before, self._loaded_in = self._loaded_in, 0.0
        return {**startup_time, "load_weight": startup_time.get("load_weight", 0.0) + before}

    def unbind(self) -> None:
        """Remove the epoch's communicators from the model. They are closed when nothing refers to them."""
        if self._loaded is not None:
            self._groups = communicators.unbind(self._loaded.model, self._groups)

    def observe(self, messages: list[Any]) -> None:
        """Called with all messages that the scheduler receives, before it dispatches them."""
        if self._loaded is not None and any(isinstance(message, MAY_CHANGE_WEIGHTS) for message in messages):
            logger.info("The weights may change now, so the next epoch loads them again.")
            self._loaded = None

    def _free_before_load(
        self, device: str, gpu_id: int, distributed: bool = False, empty_cache: bool = True, cpu_group: Any = None
    ) -> float:
        """How many GB would be free if the weights were not loaded yet.

        SGLang measures this before it loads a model, and sizes the KV pool from it. So the retained weights must count
        as free. (SGLang itself adds the weights of a weight cache daemon.) With ``distributed``, the result is the
        minimum over all ranks, some of which may have retained no weights.
        """
        own = self._loaded is not None and not cache_daemon.holds(self._loaded)
        retained_bytes = size(self._loaded.model) if own else 0
        here = torch.tensor(
            self._free(device, gpu_id, empty_cache=empty_cache) * _GB + retained_bytes, dtype=torch.float32
        )
        if distributed:
            torch.distributed.all_reduce(here, op=torch.distributed.ReduceOp.MIN, group=cpu_group)
        return here.item() / _GB

    def _take(self, **options: Any) -> Any:
        """Returns the retained model, and loads one only if there is none."""
        if options["is_draft_worker"]:
            return self._load(**options)
        if self._loaded is None:
            with kv_api.loading_alone():  # the other ranks may have retained their weights
                self._loaded = self._load(**options)
        else:
            communicators.rebind(self._loaded.model, self._groups, communicators.groups())
        self._groups = communicators.groups()
        if self._preloading:
            raise _Loaded
        return self._loaded


def size(model: torch.nn.Module) -> int:
    """How many bytes the model's weights take. Tied weights count once."""
    storages = [tensor.untyped_storage() for tensor in (*model.parameters(), *model.buffers())]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def why_not(server_args: ServerArgs) -> str | None:
    """Why ranks with these arguments cannot outlive an epoch, or None if they can."""
    from sglang.srt.arg_groups.overrides import resolving_view

    args = resolving_view(server_args)
    reasons = {
        "data-parallel attention": args.attn_dp_size > 1,
        "--dp-size": args.dp_size > 1,
        "--ep-size": args.ep_size > 1,
        "--enable-lora changes the model's modules": bool(args.enable_lora),
        "a draft model": args.speculative_algorithm is not None,
        "--enable-hierarchical-cache": args.enable_hierarchical_cache,
        "--enable-memory-saver": args.enable_memory_saver,
        "--cpu-offload-gb": args.cpu_offload_gb > 0,
        "--enable-torch-compile": args.enable_torch_compile,
        "--disaggregation-mode": args.disaggregation_mode != "null",
        "an elastic EP backend": args.elastic_ep_backend is not None,
        "--kv-events-config and --enable-forward-pass-metrics have sockets that only end with the process": (
            args.kv_events_config is not None or args.enable_forward_pass_metrics
        ),
        "--activation-monitors changes the model's modules": bool(_new_flag(args, "activation_monitors")),
        "--gated-launch-port holds back the loading of weights": args.gated_launch_port is not None,
        "--debug-tensor-dump-output-folder": args.debug_tensor_dump_output_folder is not None,
        "--load-format does not read files": args.load_format not in ("auto", "safetensors", "pt", "dummy"),
    }
    return next((reason for reason, holds in (reasons | _why_not_with_nccl(args)).items() if holds), None)


def _new_flag(args: Any, field: str) -> Any:
    """None if the installed release lacks the flag."""
    return getattr(args, field) if field in support_matrix.known_fields() else None


def _why_not_with_nccl(args: Any) -> dict[str, bool]:
    """Only NCCL can abort a collective operation, so whatever bypasses NCCL has to be off."""
    from sglang.srt.environ import envs

    alone = args.tp_size * args.pp_size == 1
    between_ranks = {
        "kernels of custom all-reduce wait for a dead rank for ever (--disable-custom-all-reduce)": (
            not args.disable_custom_all_reduce
        ),
        "fused all-reduces wait for a dead rank for ever (--enforce-disable-flashinfer-allreduce-fusion)": (
            args.flashinfer_allreduce_fusion_backend is not None
        ),
        "--enable-mscclpp": args.enable_mscclpp,
        "--enable-torch-symm-mem": args.enable_torch_symm_mem,
        "--enable-symm-mem registers memory with communicators for the life of a process": args.enable_symm_mem,
        "--pp-transport-backend copy_engine": _new_flag(args, "pp_transport_backend") == "copy_engine",
        "--pre-warm-nccl": args.pre_warm_nccl,
        "with TORCH_DISTRIBUTED_DEBUG=DETAIL, torch ends a process that has lost another rank": (
            os.environ.get("TORCH_DISTRIBUTED_DEBUG", "").upper() == "DETAIL"
        ),
        "with SGLANG_PP_SKIP_PURE_CHUNKED_OUTPUT_COMM, the end of a forward pass cannot be detected": (
            envs.SGLANG_PP_SKIP_PURE_CHUNKED_OUTPUT_COMM.get()
        ),
        "--enable-tp-lm-head-all-to-all": args.enable_tp_lm_head_all_to_all,
        "SGLANG_ENABLE_PCIE_IPC_ALLREDUCE": envs.SGLANG_ENABLE_PCIE_IPC_ALLREDUCE.get(),
    }
    return {
        "the device is not a CUDA device": args.device != "cuda",
        "graphs of torch.compile stay in the model (--cuda-graph-backend-prefill, --cuda-graph-backend-decode)": (
            "tc_piecewise" in (args.cuda_graph_config.prefill.backend, args.cuda_graph_config.decode.backend)
        ),
        "a KV pool that is sized after graph capture is freed only when its process ends "
        "(SGLANG_ENABLE_POST_CAPTURE_KV_SIZING=0)": flags_api.sizes_pool_after_capture(args),
        **({} if alone else between_ranks),
    }
