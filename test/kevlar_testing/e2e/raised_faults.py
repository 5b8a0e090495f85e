"""Exceptions that a test plants in any function of SGLang, and damage that they leave behind.

A fault strikes once the request with `NEW_TOKENS` new tokens has enough output, so all ranks arm it in the same step.
It does not strike in the intake, where an exception only rejects the message that has caused it.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS, OUT_OF_MEMORY

#: names the folder through which the test and the ranks talk
VARIABLE = "KEVLAR_TEST_RAISED_FAULTS"
NEW_TOKENS = 57
#: functions that every decode step calls, on all ranks
IN_RESULT = "SchedulerBatchResultProcessor.process_batch_result_decode"
IN_SAMPLER, IN_LOGITS, IN_LAYER = "Sampler.forward", "LogitsProcessor.forward", "LlamaMLP.forward"
IN_LORA = "LoRAManager.prepare_lora_batch"
#: An error with this text has the type of those of ``chaos exception``, which do not lead to safe mode.
INJECTED = "injected"
#: a prompt with more tokens fails in a process with the damage "worn"
WORN_PROMPT_TOKENS = 300
#: of the damages "slow storage" and "slow grammar"
DELAY_S = 10.0


class RaisedFaults:
    """The test's side."""

    def __init__(self, folder: Path, has_probation: bool = True) -> None:
        self._folder, self._count = folder, 0
        folder.mkdir()
        self.environment = {VARIABLE: str(folder), "KEVLAR_TEST_BROKEN": "with_raised_faults"}
        if not has_probation:
            (folder / "no probation").touch()

    def plant(self, *at: str, tokens: int = 20, error: str = "planted", damage: str = "", always: bool = False) -> None:
        """``at``: the end of a function's name, for all ranks or for each; "" spares a rank. ``damage``: see `harm`.
        ``always``: the fault strikes each time, and not only once.
        """
        self._count += 1
        fault = {"id": self._count, "at": at, "tokens": tokens, "error": error, "damage": damage, "always": always}
        (self._folder / "draft").write_text(json.dumps(fault))
        (self._folder / "draft").replace(self._folder / "fault")

    def clear(self) -> None:
        (self._folder / "fault").unlink()

    def has_struck(self, rank: int = 0) -> bool:
        return (self._folder / f"struck {self._count} {rank}").exists()

    def record_calls(self) -> None:
        self.plant("record", tokens=0)

    def called(self, rank: int) -> set[str]:
        """The functions of SGLang that a rank has called since `record_calls`."""
        return {*(self._folder / f"called {rank}").read_text().split()}

    @property
    def races(self) -> str:
        """What the simulated GPU had found when the marked request last ran."""
        return (self._folder / "races").read_text()

    @property
    def loads(self) -> int:
        """How often a rank has loaded a model."""
        return len((self._folder / "loads").read_text())

    @property
    def file_reads(self) -> int:
        """How often a rank has begun to read a checkpoint or an adapter, at a start or for an update."""
        return len((self._folder / "reads").read_text())

    def examine_resets(self) -> None:
        """From now on, each reset writes `findings`."""
        (self._folder / "findings").touch()

    @property
    def findings(self) -> list[list[str]]:
        """For each reset of each rank: the replaced parts that are still in use, and the streams that are new."""
        return [json.loads(line) for line in (self._folder / "findings").read_text().splitlines()]


class _Rank:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._called: set[str] = set()
        self.damage = ""
        self._leaked: list[Any] = []
        self._has_served = False

    def arm(self, scheduler: Any) -> None:
        from sglang.srt.runtime_context import get_parallel

        reqs = (req for queue in scheduler.request_lists().values() for req in queue)
        outputs = [len(req.output_ids) for req in reqs if req.sampling_params.max_new_tokens == NEW_TOKENS]
        if outputs and scheduler.device == "cuda":
            self._note_races(scheduler)
        if not outputs or not (self._folder / "fault").exists():
            return
        fault, rank = json.loads((self._folder / "fault").read_text()), get_parallel().tp_rank
        struck = self._folder / f"struck {fault['id']} {rank}"
        # A rank that the fault has missed in one epoch is not hit in the next.
        epoch = str(scheduler._switches.epoch)
        epochs = {file.read_text() or epoch for file in self._folder.glob(f"struck {fault['id']} *")}
        is_spent = (struck.exists() or not epochs <= {epoch}) and not fault["always"]
        if max(outputs) < fault["tokens"] or is_spent:
            return
        if not fault["at"]:
            struck.write_text(epoch)
            self.harm(scheduler, fault["damage"])
            return
        at = fault["at"][rank % len(fault["at"])]

        def on_call(frame: FrameType, *_: Any) -> None:
            name = f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"
            if at == "record":
                self._record(name, frame, rank)
            elif at and name.endswith(at):
                struck.write_text(epoch)
                self.harm(scheduler, fault["damage"])
                raise _error(fault["error"])

        sys.settrace(on_call)

    def _note_races(self, scheduler: Any) -> None:
        """SGLang's own start is left out: it fills its buffers on a stream for which its first pass does not wait."""
        from kevlar_testing.gpu_simulated import simulated_gpu

        if not self._has_served:
            self._has_served = True
            scheduler.device_module.synchronize()
            simulated_gpu.forget_unordered()
        else:
            assert simulated_gpu.operations_checked()
            (self._folder / "races").write_text(simulated_gpu.unordered())

    def _record(self, name: str, frame: FrameType, rank: int) -> None:
        is_named_function = "<" not in name and not frame.f_code.co_flags & inspect.CO_GENERATOR
        if is_named_function and name.startswith("sglang.srt") and name not in self._called:
            self._called.add(name)
            with (self._folder / f"called {rank}").open("a") as file:
                print(name, file=file)

    def harm(self, scheduler: Any, damage: str) -> None:
        import torch

        self.damage = damage or self.damage
        if damage == "weights":
            weights = scheduler.tp_worker.model_runner.model.named_parameters()
            next(tensor for name, tensor in weights if "down_proj" in name).data.zero_()
        elif damage == "device memory":
            self._leaked.append(torch.empty(600 << 20, dtype=torch.uint8, device=scheduler.device))
        elif damage == "rounding":
            _round_differently(scheduler.tp_worker.model_runner.model)
        elif damage == "adapters":
            for buffers in scheduler.tp_worker.model_runner.lora_manager.memory_pool.B_buffer.values():
                for buffer in buffers:
                    buffer.data.zero_()
        elif damage == "tokens without logprobs":
            _shift_tokens_without_logprobs(scheduler.tp_worker.model_runner)
        elif damage == "busy device":
            scheduler.device_module.synchronize = lambda *_: time.sleep(3600)
        elif damage == "sticky error":
            scheduler.device_module.synchronize = _raise_illegal_access
        elif damage == "KV slots":
            allocator = scheduler.token_to_kv_pool_allocator
            scheduler.tree_cache.reset()
            allocator.alloc(allocator.available_size() - 100)
        elif damage == "slow storage":
            backend = scheduler.tree_cache.cache_controller.storage_backend.backend
            backend._get_page = _delayed_once(backend._get_page)
        elif damage == "slow grammar":
            backend = scheduler.grammar_manager.grammar_backend
            backend.dispatch_regex = _delayed_once(backend.dispatch_regex)
        elif damage == "rows":
            scheduler.get_num_allocatable_reqs = lambda *_, **__: 0 if self.damage == "rows" else 8


def _round_differently(model: Any) -> None:
    """As another kernel would: one of the last bits of a few weights changes."""
    import torch

    weight = model.model.norm.weight.data
    weight[::3] *= 1 + 2 * torch.finfo(weight.dtype).eps


def _shift_tokens_without_logprobs(runner: Any) -> None:
    """Stands for a broken graph that only batches without logprobs use."""
    sample = runner.sample

    def sample_wrongly(logits: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if not batch.return_logprob:
            logits.next_token_logits = logits.next_token_logits.roll(1, dims=-1)
        return sample(logits, batch, *args, **kwargs)

    runner.sample = sample_wrongly


def _streams_of(scheduler: Any) -> dict[str, Any]:
    streams = {name: getattr(scheduler, name) for name in ("forward_stream", "schedule_stream", "copy_stream")}
    return streams | {"fwd_prepare_d2h_stream": scheduler.future_map.fwd_prepare_d2h_stream}


def _count_calls(owner: type, name: str, file: Path) -> None:
    function = getattr(owner, name)

    def counted(*args: Any, **kwargs: Any) -> Any:
        with file.open("a") as calls:
            calls.write(".")
        return function(*args, **kwargs)

    setattr(owner, name, counted)


def _examine_resets(findings: Path) -> None:
    from kevlar_testing.e2e.stale_parts import parts_of, stale_parts
    from sglang_kevlar.worker.scheduler import KevlarScheduler

    construct = KevlarScheduler.construct_again

    def construct_and_examine(scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        if not findings.exists():
            return construct(scheduler, *args, **kwargs)
        parts, streams = parts_of(scheduler), _streams_of(scheduler)
        construct(scheduler, *args, **kwargs)
        del scheduler._report_ready  # the rank sets it next
        new_streams = [name for name, stream in _streams_of(scheduler).items() if stream is not streams[name]]
        with findings.open("a") as file:
            print(json.dumps([*stale_parts(scheduler, parts), *new_streams]), file=file)
        return scheduler

    KevlarScheduler.construct_again = construct_and_examine


def _delayed_once(function: Callable[..., Any]) -> Callable[..., Any]:
    delays = [DELAY_S]

    def delayed(*args: Any, **kwargs: Any) -> Any:
        time.sleep(delays.pop() if delays else 0)
        return function(*args, **kwargs)

    return delayed


def _error(text: str) -> Exception:
    import torch

    from sglang_kevlar.core.causes import InjectedError

    if text == INJECTED:
        return InjectedError(text)
    return torch.OutOfMemoryError(text) if text == OUT_OF_MEMORY else RuntimeError(text)


def _raise_illegal_access(*_: Any) -> None:
    raise RuntimeError(ILLEGAL_ACCESS)


def install() -> None:
    from sglang.srt.lora.lora_manager import LoRAManager
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.model_executor.model_runner import ModelRunner
    from sglang.srt.model_loader.loader import DefaultModelLoader

    from sglang_kevlar.core import recovery
    from sglang_kevlar.worker.messages import CANARY_RID_PREFIX
    from sglang_kevlar.worker.scheduler import KevlarScheduler

    folder = Path(os.environ[VARIABLE])
    if (folder / "no probation").exists():
        recovery.PROBATION_S = 0.0
    rank = _Rank(folder)
    _count_calls(ModelRunner, "load_model", folder / "loads")
    _count_calls(DefaultModelLoader, "_get_weights_iterator", folder / "reads")
    _count_calls(LoRAManager, "load_lora_weights", folder / "reads")
    _examine_resets(folder / "findings")
    ingest, run_batch = KevlarScheduler.ingest_requests, Scheduler.run_batch
    examine, flush = KevlarScheduler._examine, Scheduler.flush_cache

    def ingest_and_arm(scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        sys.settrace(None)
        received = ingest(scheduler, *args, **kwargs)
        rank.arm(scheduler)
        return received

    def run_unless_worn(scheduler: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        if rank.damage == "worn" and any(len(req.origin_input_ids) > WORN_PROMPT_TOKENS for req in batch.reqs):
            raise _error(OUT_OF_MEMORY)
        if rank.damage == "slow canary" and all(req.rid.startswith(CANARY_RID_PREFIX) for req in batch.reqs):
            time.sleep(0.5)
        return run_batch(scheduler, batch, *args, **kwargs)

    def disarm_and_examine(scheduler: Any, *args: Any) -> Any:
        sys.settrace(None)
        crash = examine(scheduler, *args)
        if rank.damage == "busy device after the search":
            rank.harm(scheduler, "busy device")
        return crash

    def flush_and_heal(scheduler: Any, empty_cache: bool = True, *, pp_all_idle: bool = False) -> Any:
        rank.damage = "" if rank.damage == "rows" else rank.damage  # as a flush frees leaked rows
        return flush(scheduler, empty_cache, pp_all_idle=pp_all_idle)

    KevlarScheduler.ingest_requests, KevlarScheduler._examine = ingest_and_arm, disarm_and_examine
    Scheduler.run_batch, Scheduler.flush_cache = run_unless_worn, flush_and_heal
