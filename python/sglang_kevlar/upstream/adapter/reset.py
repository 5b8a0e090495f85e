"""Runs the constructor of SGLang's scheduler again, around its model, communicators, pools and CUDA graphs.

Only the steps that are listed here are skipped. So whatever state a later release adds is rebuilt by default.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch
from sglang.srt.distributed import bootstrap
from sglang.srt.layers.logits_processor import LogitsProcessor
from sglang.srt.layers.sampler import Sampler
from sglang.srt.lora import lora_manager
from sglang.srt.managers import io_struct
from sglang.srt.runtime_context import get_device
from sglang.srt.utils.common import DynamicGradMode, set_random_seed

from sglang_kevlar.upstream.adapter import is_1_0_1

#: They load something, start a thread, draw a stream, bind a port or register metrics, and hold no request's state.
KEPT_STEPS = (
    "init_soft_watchdog",
    "init_model_config",
    "init_metrics_collector",
    "init_tokenizer",
    "init_moe_gemm_config",
    "init_mamba_backend",
    "init_model_execution_configs",
    "init_model_worker",
    "init_kv_event_lora_names",
    "init_metrics_reporter",
    "init_kv_events_publisher",
    "init_load_publisher",
    "init_watch_dog_memory_saver_input_blocker",
    "init_lora_overlap_loader",
    "init_gc_controller",
    "init_rank_consensus_checker",
    "maybe_init_hbm_lender",
)
#: What SGLang's other messages change, such as weights or a running profile, would outlast a reset unnoticed.
_LEAVE_NO_STATE = (
    io_struct.TokenizedGenerateReqInput,
    io_struct.TokenizedEmbeddingReqInput,
    io_struct.AbortReq,
    io_struct.FlushCacheReqInput,
    io_struct.OpenSessionReqInput,
    io_struct.CloseSessionReqInput,
    io_struct.PauseGenerationReqInput,
    io_struct.ContinueGenerationReqInput,
    io_struct.GetInternalStateReq,
    io_struct.GetWeightsByNameReqInput,
    io_struct.ListExternalCorporaReqInput,
    io_struct.FreezeGCReq,
    io_struct.ConfigureLoggingReq,
)


def leaves_unknown_state(message: Any) -> bool:
    return not isinstance(message, _LEAVE_NO_STATE) and type(message).__module__ == io_struct.__name__


def may_need_idle_scheduler(message: Any) -> bool:
    """Whether a request in the scheduler could make SGLang refuse this message, or suffer from it."""
    is_flush_or_pause = isinstance(message, io_struct.FlushCacheReqInput | io_struct.PauseGenerationReqInput)
    return is_flush_or_pause or leaves_unknown_state(message)


def may_generate(scheduler: Any) -> bool:
    """Whether generation is not paused, no weight update is open, and no memory is released."""
    updater = scheduler.weight_updater
    return bool(scheduler.pause_state.may_launch()) and updater._session is None and not updater.offload_tags


def live_requests(scheduler: Any) -> list[Any]:
    return [req for reqs in scheduler.request_lists().values() for req in reqs]


def holds_any(scheduler: Any, reqs: Collection[Any]) -> bool:
    """Whether one of these requests keeps the scheduler from being idle. It does for some steps after its end."""
    batches = [batch.reqs for batch in (scheduler.running_batch, scheduler.last_batch) if batch is not None]
    holders = [*scheduler.request_lists().values(), *batches]
    return any(req.inflight_steps or any(req in holder for holder in holders) for req in reqs)


def is_in_lora(files: list[str]) -> bool:
    """``files``: those of a traceback. The LoRA manager and its pool are kept, and may be half changed."""
    return any(Path(lora_manager.__file__).parent in Path(file).parents for file in files)


def is_in_layers(owners: list[type]) -> bool:
    """``owners``: the classes of the methods in a traceback. The logits and the sampler follow the last layer."""
    is_in_model = any(issubclass(owner, torch.nn.Module) for owner in owners)
    return is_in_model and not any(issubclass(owner, LogitsProcessor | Sampler) for owner in owners)


class KeptParts:
    """What one construction of a scheduler leaves for the next."""

    def __init__(self) -> None:
        #: what `_cache_builder` has returned, which holds the radix tree
        self._cache: Any = None

    @contextmanager
    def first_construction(self) -> Iterator[None]:
        module, name = _cache_builder()
        build = getattr(module, name)

        def build_and_keep(**options: Any) -> Any:
            self._cache = build(**options)
            return self._cache

        with _replaced(module, name, build_and_keep):
            yield

    @contextmanager
    def next_construction(self, scheduler: Any) -> Iterator[None]:
        """The scheduler must have forgotten its requests."""
        _clear_pools(scheduler)
        streams = _OverlapStreams(scheduler)
        with ExitStack() as stack:
            for step in KEPT_STEPS:
                stack.enter_context(_replaced(scheduler, step, _skip))
            for step in ("init_parallel_runtime", "init_layer_runtime"):
                stack.enter_context(_replaced(bootstrap, step, _skip))
            stack.enter_context(_replaced(*_cache_builder(), lambda **_: self._cache))
            yield
        streams.give_back(scheduler)
        _rebind_kept_parts(scheduler)
        set_random_seed(get_device().random_seed)  # the ranks sample alike only while their generators are in step
        scheduler.device_module.synchronize()  # the loop's streams do not wait for this one


def _cache_builder() -> tuple[Any, str]:
    """The module in which the scheduler finds the function that builds its radix tree, and that function's name."""
    if is_1_0_1():
        from sglang.srt.mem_cache import kv_cache_builder

        return kv_cache_builder, "build_kv_cache"
    from sglang.srt.managers import scheduler

    return scheduler, "build_tree_cache"


class _OverlapStreams:
    """The streams that ``init_overlap`` has drawn. PyTorch hands out those of a small pool in turn, so a later draw may
    give the forward stream, or one that a CUDA graph or a communicator uses.
    """

    def __init__(self, scheduler: Any) -> None:
        self._copy = scheduler.copy_stream, scheduler.copy_stream_ctx
        self._lengths = scheduler.future_map.fwd_prepare_d2h_stream
        #: under confidential computing, a thread with a stream of its own; else None
        self._worker = scheduler.async_d2h_worker

    def give_back(self, scheduler: Any) -> None:
        scheduler.copy_stream, scheduler.copy_stream_ctx = self._copy
        scheduler.future_map.fwd_prepare_d2h_stream = self._lengths
        if self._worker is not None:
            scheduler.async_d2h_worker.shutdown()
            scheduler.async_d2h_worker = self._worker


def _rebind_kept_parts(scheduler: Any) -> None:
    """Let the parts that were kept use those that were replaced. `test/e2e/test_reset.py` looks for any other."""
    channels = scheduler.ipc_channels
    scheduler.kv_events_publisher.send_metrics_from_scheduler = channels.send_metrics_from_scheduler
    if scheduler.external_corpus_manager is not None:
        scheduler.external_corpus_manager._send_response = channels.send_to_tokenizer.send_output


def _clear_pools(scheduler: Any) -> None:
    # SGLang's loop has created these tensors in this mode, and only there may they be changed.
    with DynamicGradMode():
        penalties = scheduler.sampling_params_pool.penalty_state_pool  # a flush leaves it as it is
        type(penalties).__init__(penalties, penalties.vocab_size, penalties.device)
        scheduler.flush_cache(pp_all_idle=True)


@contextmanager
def _replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    attributes = vars(owner)
    before = {name: attributes[name]} if name in attributes else {}
    attributes[name] = value
    try:
        yield
    finally:
        del attributes[name]
        attributes.update(before)


def _skip(*_: Any, **__: Any) -> None:
    pass
