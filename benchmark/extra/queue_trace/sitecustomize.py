"""Lets each scheduler, ours or SGLang's, write down what it runs and could start, for `kv_limit.py`.

Python imports this file at startup, because the benchmark puts its folder on PYTHONPATH.
"""

from __future__ import annotations

import functools
import importlib.machinery
import json
import os
import sys
import time
from typing import Any

#: A prompt begins with the number of its shared prefix, and has its own number at this position.
NAME_AT = int(os.environ["KEVLAR_TRACE_NAME_AT"])
IDLE_INTERVAL_S = 0.1
_written_at = 0.0


@functools.cache
def _file(pid: int) -> int:
    return os.open(f"{os.environ['KEVLAR_TRACE_DIR']}/{pid}.trace", os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)


def _new_token_ratio(scheduler: Any) -> float:
    """Not through our adapter, because this also runs in unmodified SGLang servers."""
    if hasattr(scheduler, "new_token_ratio_tracker"):  # SGLang 1.0.1
        return scheduler.new_token_ratio_tracker.current
    return scheduler.decode_token_estimator.new_token_ratio


def _write(scheduler: Any, batch: Any) -> None:
    global _written_at
    if batch is None and time.monotonic() - _written_at < IDLE_INTERVAL_S:
        return
    _written_at = time.monotonic()
    running = {req for req in (*scheduler.running_batch.reqs, *(batch.reqs if batch else ())) if not req.finished()}
    used_tokens, _ = scheduler.pool_stats_observer.get_pool_stats().get_kv_token_stats()
    left_tokens = sum(req.sampling_params.max_new_tokens - len(req.output_ids) for req in running)
    state = {
        "at": _written_at,
        "running": [list(req.origin_input_ids[NAME_AT : NAME_AT + 2]) for req in running],
        "prefixes": [req.origin_input_ids[0] for req in running],
        "queued": len(scheduler.waiting_queue),
        "is_closed": scheduler.running_batch.batch_is_full,
        "free": scheduler.max_total_num_tokens - used_tokens - left_tokens * _new_token_ratio(scheduler),
    }
    os.write(_file(os.getpid()), json.dumps(state).encode() + b"\n")


def _trace(scheduler_class: Any) -> None:
    run_batch, on_idle = scheduler_class.run_batch, scheduler_class.on_idle

    @functools.wraps(run_batch)
    def traced_run_batch(self: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        _write(self, batch)
        return run_batch(self, batch, *args, **kwargs)

    @functools.wraps(on_idle)
    def traced_on_idle(self: Any) -> None:
        _write(self, None)
        on_idle(self)

    scheduler_class.run_batch, scheduler_class.on_idle = traced_run_batch, traced_on_idle


class _AfterImport:
    """An import hook, since most processes never import the scheduler."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        if name != "sglang.srt.managers.scheduler":
            return None
        sys.meta_path.remove(self)
        spec = next(found for finder in sys.meta_path if (found := finder.find_spec(name, path, target)))
        execute = spec.loader.exec_module

        def exec_module(module: Any) -> None:
            execute(module)
            _trace(module.Scheduler)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, _AfterImport())
