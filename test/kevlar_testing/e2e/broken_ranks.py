"""Fault injection for ranks.

`warm` calls the function that KEVLAR_TEST_BROKEN names in the launcher, from which all ranks are forked.
"""

from __future__ import annotations

import itertools
import math
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
import torch

from kevlar_testing import limited_hosts, native_hangs, stand_ins, warm
from kevlar_testing.e2e import (
    batch_faults,
    daemon_on_cpu,
    garbage,
    hybrid_drafts,
    imposed_limits,
    ordered_faults,
    planted_faults,
    planted_hangs,
    planted_models,
    raised_faults,
    route_lists,
    step_calls,
)
from sglang_cpu import pacing
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core import prefill_time
from sglang_kevlar.kv.replication import (
    checkpoints,
    lookup,
    payoff,
    promoter,
    promotion_queue,
    rank,
    sender,
    speed_check,
    store_client,
)
from sglang_kevlar.kv.replication.description import Description, Slots
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.worker.scheduler import KevlarScheduler


def killed_by_token_777() -> None:
    """Each batch with a prompt that begins with this token kills its scheduler, as a fault in a kernel would."""
    run_batch = KevlarScheduler.run_batch

    def run_or_die(scheduler: KevlarScheduler, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if any(req.origin_input_ids[0] == 777 for req in batch.reqs):
            os.kill(os.getpid(), signal.SIGSEGV)
        return run_batch(scheduler, batch, *args, **kwargs)

    KevlarScheduler.run_batch = run_or_die  # type: ignore[method-assign]


def raises_for_token_778() -> None:
    """A prompt that begins with this token triggers an unknown bug: computing its sixth token fails, or its
    embedding."""
    run_batch = KevlarScheduler.run_batch

    def run_or_raise(scheduler: KevlarScheduler, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if any(
            req.origin_input_ids[0] == 778 and len(req.output_ids) >= 5 * scheduler.is_generation for req in batch.reqs
        ):
            raise RuntimeError("a fault that was put in on purpose")
        return run_batch(scheduler, batch, *args, **kwargs)

    KevlarScheduler.run_batch = run_or_raise  # type: ignore[method-assign]


def decode_step_fails_for_token_779() -> None:
    """A prompt that begins with this token breaks each decode step, as a kernel bug at some length would.

    KEVLAR_TEST_POISON says how, and from which output length on.
    """
    run_batch, (how, length) = KevlarScheduler.run_batch, os.environ["KEVLAR_TEST_POISON"].split()

    def run_or_fail(scheduler: KevlarScheduler, batch: Any, *args: Any, **kwargs: Any) -> Any:
        is_bad = any(req.origin_input_ids[0] == 779 and len(req.output_ids) >= int(length) for req in batch.reqs)
        if is_bad and batch.forward_mode.is_decode():
            if how == "aborts":
                os.abort()
            if how == "raises":
                raise RuntimeError("a fault that was put in on purpose")
            time.sleep({"hangs": 1e6, "is-expensive": 0.25}[how])
        return run_batch(scheduler, batch, *args, **kwargs)

    KevlarScheduler.run_batch = run_or_fail  # type: ignore[method-assign]


def blank_shadow() -> None:
    """Every block of KV is blanked before it is sent, and before its checksum."""
    pack = sender.pack

    def blank(rows: Sequence[np.ndarray], block_tokens: int, out: np.ndarray) -> None:
        pack(rows, block_tokens, out)
        out[:] = 0

    sender.pack = blank  # type: ignore[attr-defined]


def late_sender() -> None:
    """While the file KEVLAR_TEST_PLANTED exists, each parcel of KV leaves two seconds late."""
    pack = sender.pack

    def pack_late(*args: Any) -> None:
        time.sleep(2 * os.path.exists(os.environ["KEVLAR_TEST_PLANTED"]))
        pack(*args)

    sender.pack = pack_late  # type: ignore[attr-defined]


def start_needs_shared_memory() -> None:
    """Each rank takes 31 MiB of /dev/shm for its life, as NCCL does. It waits while KEVLAR_TEST_PLANTED exists."""
    from sglang.srt.model_executor.model_runner import ModelRunner

    load_model = ModelRunner.load_model

    def allocate_and_load(runner: Any, *args: Any, **kwargs: Any) -> Any:
        while os.path.exists(os.environ["KEVLAR_TEST_PLANTED"]):
            time.sleep(0.05)
        try:
            os.posix_fallocate(os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR), 0, 31 << 20)
        except OSError:
            raise RuntimeError("NCCL error: unhandled system error (run with NCCL_DEBUG=INFO for details)") from None
        return load_model(runner, *args, **kwargs)

    ModelRunner.load_model = allocate_and_load


def second_rank_fails_to_start() -> None:
    """The exception has no message, and SGLang is too slow to log it before the supervisor kills the rank."""
    from sglang.srt.managers import scheduler as upstream
    from sglang.srt.runtime_context import get_parallel

    def assert_first_rank(_: KevlarScheduler) -> None:
        if get_parallel().tp_rank:
            upstream.logger.error = lambda *_: time.sleep(60)
            raise AssertionError
        time.sleep(60)

    KevlarScheduler._init_failover = assert_first_rank  # type: ignore[method-assign]


def failing_starts() -> None:
    """While the file KEVLAR_TEST_START_ERROR exists, loading the model raises its text, or waits if it has none."""
    from sglang.srt.model_executor.model_runner import ModelRunner

    def load_or_fail(runner: Any, *args: Any, **options: Any) -> Any:
        with suppress(FileNotFoundError):
            while not (error := Path(os.environ["KEVLAR_TEST_START_ERROR"]).read_text()):
                time.sleep(0.01)
            raise RuntimeError(error)
        return load_model(runner, *args, **options)

    load_model = ModelRunner.load_model
    ModelRunner.load_model = load_or_fail


def poisoned_draft_kv() -> None:
    """Once the file KEVLAR_TEST_POISON exists, each promotion writes NaN, infinity or garbage as draft KV."""
    init, write = PoolRows.__init__, PoolRows.write
    poisons = itertools.cycle([math.nan, math.inf, 1e4])

    def remember_drafts(rows: Any, description: Any, *args: Any) -> None:
        init(rows, description, *args)
        rows.drafts = [buffer for part in description.parts if part.is_draft for buffer in part.buffers]

    def write_poison(rows: Any, slots: torch.Tensor, *args: Any) -> None:
        write(rows, slots, *args)
        if os.path.exists(os.environ["KEVLAR_TEST_POISON"]):
            poison = next(poisons)
            for buffer in rows.drafts:
                buffer[slots] = poison * torch.randn_like(buffer[slots])

    PoolRows.__init__, PoolRows.write = remember_drafts, write_poison  # type: ignore[method-assign]


def context_sensitive_dummy_weights() -> None:
    """Not broken: ``--load-format dummy`` gives weights with which responses depend on the whole context."""
    from sglang.srt.model_loader import loader

    from kevlar_testing.e2e import random_weights

    loader.initialize_dummy_weights = random_weights.fill


def knows_no_qwen_tools() -> None:
    """Simulate an SGLang version that has no tool call parser for Qwen models."""
    from sglang.srt.function_call.function_call_parser import FunctionCallParser

    for name in ("qwen", "qwen25"):
        FunctionCallParser.ToolCallParserEnum.pop(name, None)


def on_simulated_gpu() -> None:
    """All processes of the server use the simulated GPU.

    While the file KEVLAR_TEST_FULL_GPU exists, a warm standby finds hardly any free memory. Other ranks are not
    affected, so a test can create the file before the server starts: the first standby starts as soon as its group is
    ready, which is before the server's status says so.
    """
    from kevlar_testing.gpu_simulated import simulated_sglang
    from sglang_kevlar.runtime.bootstrap import Incarnation
    from sglang_kevlar.weights.rank import persistent_gpu

    simulated_sglang.prepare()
    measured, full = torch.cuda.mem_get_info, os.environ["KEVLAR_TEST_FULL_GPU"]

    def memory(device: Any = None) -> tuple[int, int]:
        free, total = measured(device)
        return 1 << 20 if os.path.exists(full) else free, total

    begin_ahead = Incarnation.begin_ahead

    def begin_standby(incarnation: Incarnation) -> None:
        torch.cuda.mem_get_info = memory
        begin_ahead(incarnation)

    Incarnation.begin_ahead = begin_standby  # type: ignore[method-assign]
    persistent_gpu._MIN_LARGE_BYTES = 1 << 14  # the model is tiny


def with_planted_faults() -> None:
    planted_faults.install()


def with_native_hangs() -> None:
    native_hangs.install()


def with_planted_hangs() -> None:
    planted_hangs.install()


def with_raised_faults() -> None:
    raised_faults.install()


def with_raised_faults_on_simulated_gpu() -> None:
    on_simulated_gpu()
    raised_faults.install()


def recording_step_calls() -> None:
    """Not broken."""
    step_calls.install()


def listing_routes() -> None:
    """Not broken."""
    route_lists.install()


def reporting_garbage() -> None:
    """Not broken: see `garbage`. A fork forgets its signal handlers, so each frontend installs its own."""
    forget_signals = warm._forget_signals
    warm._forget_signals = lambda: (forget_signals(), garbage.install())


def with_planted_models() -> None:
    planted_models.install()


def with_planted_models_on_simulated_gpu() -> None:
    on_simulated_gpu()
    planted_models.install()


def with_planted_faults_on_simulated_gpu() -> None:
    on_simulated_gpu()
    small_promotion_rounds()
    planted_faults.install()


def emulated_fp8() -> None:
    """Not broken: linear layers round weights and inputs to block FP8, and each decode step rounds differently.

    A prefill repeats itself, so a control that only prefills finds no difference at all.
    """

    def rounded(values: torch.Tensor) -> torch.Tensor:
        blocks = values.float().unflatten(-1, (-1, 64))
        scale = blocks.abs().amax(-1, keepdim=True).clamp_min(1e-10) / 448
        return ((blocks / scale).to(torch.float8_e4m3fn).float() * scale).flatten(-2)

    _quantize_linear_layers(rounded, prefill_noise=0.0, decode_noise=1e-6)


def emulated_fp4_with_planted_faults() -> None:
    """As `emulated_fp8`, with the values and blocks of NVFP4. Every pass rounds differently, by half a step of bf16."""
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])

    def rounded(values: torch.Tensor) -> torch.Tensor:
        blocks = values.float().unflatten(-1, (-1, 16))
        scale = blocks.abs().amax(-1, keepdim=True).clamp_min(1e-10) / 6
        nearest = levels[torch.bucketize(blocks.abs() / scale, (levels[1:] + levels[:-1]) / 2)]
        return (nearest * blocks.sign() * scale).flatten(-2)

    _quantize_linear_layers(rounded, prefill_noise=2**-9, decode_noise=2**-9)
    planted_faults.install()


def _quantize_linear_layers(
    rounded: Callable[[torch.Tensor], torch.Tensor], prefill_noise: float, decode_noise: float
) -> None:
    """The noise is relative to each output, and the same in every run."""
    from sglang.srt.layers.linear import LinearBase
    from sglang.srt.model_executor.model_runner import ModelRunner

    def linear(layer: Any, inputs: torch.Tensor, bias: None = None) -> torch.Tensor:
        nonlocal is_in_effect
        is_in_effect, outputs = True, rounded(inputs) @ layer.rounded_weight.T
        if noise:
            outputs *= 1 + noise * torch.randn(outputs.shape, generator=generator)
        return outputs.to(inputs.dtype)

    def forward_quantized(runner: Any, batch: Any, *args: Any, **options: Any) -> Any:
        nonlocal noise
        for layer in runner.model.modules() if noise is None else ():
            if isinstance(layer, LinearBase):
                layer.rounded_weight, layer.quant_method.apply = rounded(layer.weight), linear
                layer.sglang_cpu_whole = False  # or the CPU's fast path would skip `quant_method`
        noise = decode_noise if batch.forward_mode.is_decode() else prefill_noise
        result = forward(runner, batch, *args, **options)
        assert is_in_effect, "no layer has used the emulated quantization"
        return result

    forward, noise, is_in_effect, generator = ModelRunner.forward, None, False, torch.Generator().manual_seed(0)
    ModelRunner.forward = forward_quantized


def late_start_reports() -> None:
    """The direct report of a request's start reaches the frontend only after the request's first tokens."""
    report_started, process = KevlarScheduler._report_started, KevlarScheduler.process_batch_result
    held: dict[str, tuple[Callable[[], None], int]] = {}

    def report_late(self: KevlarScheduler, batch: Any) -> None:
        sender = self.ipc_channels.send_to_tokenizer
        send = sender.send_output

        def hold(report: Any, req: Any) -> None:
            held[req.rid] = partial(send, report, req), len(req.output_ids) + 20

        with patch.object(sender, "send_output", hold):
            report_started(self, batch)

    def process_and_send(self: KevlarScheduler, batch: Any, result: Any) -> None:
        process(self, batch, result)
        for req in batch.reqs:
            if req.rid in held and (req.finished() or len(req.output_ids) >= held[req.rid][1]):
                held.pop(req.rid)[0]()

    KevlarScheduler._report_started, KevlarScheduler.process_batch_result = report_late, process_and_send


def small_promotion_rounds() -> None:
    """Not broken: a context of a tiny model takes several rounds of several pieces, as one of a real model does."""
    promotion_queue.INLINE_BYTES, promotion_queue.ROUND_BYTES, promoter.WRITE_BYTES = 0, 48 << 10, 16 << 10
    payoff.SAMPLE_LIFETIME_S = 0  # such rounds may be slower than a prefill


def large_checkpoints() -> None:
    """Not broken: a tiny model's checkpoint has several segments, and exceeds the staging memory and a round."""
    small_promotion_rounds()
    checkpoints.SEGMENT_BYTES, promotion_queue.ROUND_BYTES = 4 << 10, 16 << 10
    start = sender.ShadowSender.start

    def start_small(self: sender.ShadowSender) -> None:
        self.staged_bytes, self.min_free_blocks = 2 * self._layout.block_bytes, 1
        start(self)

    sender.ShadowSender.start = start_small  # type: ignore[method-assign]


def with_memory_saver_and_small_staging() -> None:
    """Not broken: a stand-in for torch_memory_saver, and staging memory for two blocks during the self-check.

    A copy of a released pool crashes, and so does a larger copy.
    """
    from sglang.srt.utils import torch_memory_saver_adapter as saver

    released: set[str] = set()
    saver.import_error = None
    saver.torch_memory_saver = SimpleNamespace(configure_subprocess=nullcontext)
    saver._memory_saver = SimpleNamespace(
        region=lambda **_: nullcontext(),
        disable=nullcontext,
        pause=lambda tag: released.add(tag),
        resume=lambda tag: released.remove(tag),
        enabled=True,
    )
    in_order, read, replicating = PoolRows._in_forward_order, PoolRows.read, rank.RankShadow.replicating_to_itself

    def in_order_if_mapped(self: PoolRows, slots: torch.Tensor) -> Any:
        assert "kv_cache" not in released
        return in_order(self, slots)

    def read_few(self: PoolRows, slots: torch.Tensor) -> Any:
        assert self.description.parts[0].slots is not Slots.FULL or len(slots) <= 2 * 16
        return read(self, slots)

    @contextmanager
    def replicating_in_small_copies(self: rank.RankShadow, content: str) -> Iterator[Any]:
        small = patch.object(self._sender, "staged_bytes", 2 * self._layout.block_bytes)
        with small, patch.object(PoolRows, "read", read_few), replicating(self, content) as exporter:
            yield exporter

    PoolRows._in_forward_order = in_order_if_mapped  # type: ignore[method-assign]
    rank.RankShadow.replicating_to_itself = replicating_in_small_copies  # type: ignore[method-assign]


def blank_checkpoints() -> None:
    """Every state and window is sent as zeros."""
    read = checkpoints._SegmentBlocks.read
    checkpoints._SegmentBlocks.read = lambda *args: [*map(np.zeros_like, read(*args))]  # type: ignore[method-assign]


def shared_rows() -> None:
    """Not broken for a model whose KV heads are all equal: its rows are shared, as those of MLA are."""
    describe = rank.describe

    def describe_as_shared(scheduler: Any) -> Description:
        found = describe(scheduler)
        return replace(found, parts=[replace(part, is_shared=part.slots is Slots.FULL) for part in found.parts])

    rank.describe = describe_as_shared


def with_hybrid_drafts() -> None:
    """Not broken: see `hybrid_drafts`."""
    from sglang.srt.model_executor.model_runner import ModelRunner

    def forward_with_kernels(*args: Any, **options: Any) -> Any:
        hybrid_drafts.install()
        return forward(*args, **options)

    forward, ModelRunner.forward = ModelRunner.forward, forward_with_kernels


def with_stand_ins() -> None:
    """Not broken until the test orders a fault: see `recommended_kills`."""
    stand_ins.install(os.environ["KEVLAR_TEST_STAND_INS"].split())
    ordered_faults.install()


def with_imposed_limits() -> None:
    """Not broken: see `imposed_limits`."""
    if names := os.environ.get("KEVLAR_TEST_STAND_INS"):
        stand_ins.install(names.split())
    imposed_limits.install()


def paced_copies() -> None:
    """Not broken: KV is copied as if it were the paced model's.

    KEVLAR_TEST_COPIES has the bytes per second of the copy to the device, the tiny model's bytes per token, and for how
    many tokens of the paced model one token stands.
    """
    bytes_per_s, token_bytes, scale = map(float, os.environ["KEVLAR_TEST_COPIES"].split())
    pace, write = pacing.Pace.parse(os.environ[pacing.VARIABLE]), PoolRows.write

    def write_slowly(rows: PoolRows, slots: torch.Tensor, *args: Any) -> None:
        time.sleep(pace.slowdown * len(slots) * pace.kv_bytes_per_token / bytes_per_s)
        write(rows, slots, *args)

    PoolRows.write, speed_check.is_worth_timing = write_slowly, lambda *_: True
    sizes = [(promotion_queue, "INLINE_BYTES"), (promotion_queue, "ROUND_BYTES"), (promoter, "WRITE_BYTES")]
    for module, name in (*sizes, (sender, "WINDOW_BYTES"), (sender, "MAX_STAGED_BYTES"), (lookup, "AHEAD_BYTES")):
        setattr(module, name, int(getattr(module, name) * token_bytes / pace.kv_bytes_per_token))
    for module, name in (
        (prefill_time, "DEFAULT_PARITY_TOKENS"),
        (prefill_time, "LONG_CONTEXT_TOKENS"),
        (prefill_time, "MIN_PREFILL_TOKENS"),
        (speed_check, "TIMED_TOKENS"),
    ):
        setattr(module, name, int(getattr(module, name) / scale))


def no_memory_for_copies() -> None:
    """Every copy out of the KV pool runs out of memory."""

    def read(*arguments: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    PoolRows._read = read  # type: ignore[method-assign, assignment]


with_batch_faults = batch_faults.install
with_weight_daemons = daemon_on_cpu.install
conda_in_gvisor = limited_hosts.conda_in_gvisor
no_memfds = limited_hosts.no_memfds


def unreachable_stores() -> None:
    """A sandbox refuses a call that a rank needs to attach to its store."""

    def attach(*arguments: object) -> None:
        raise PermissionError("refused by a sandbox")

    store_client.StoreClient._attach = attach
    store_client.START_TIMEOUT_S = 1.0


def weights_without_files() -> None:
    """As with a model in an object store, no rank finds the files of its weights."""
    WeightFiles.find = lambda self: []


def uncopyable_weights() -> None:
    """As with some quantizations, no replica can give its weights to a peer."""
    from sglang_kevlar.weights.rank import transfer

    def refuse(self: object) -> None:
        raise transfer.NotCopyableError("these weights cannot be copied")

    transfer.RankWeights._memory = refuse
