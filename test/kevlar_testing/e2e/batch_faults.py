"""Faults that depend on the batch, restarts that last until the test lets them end, and a count of prefilled tokens.

They are planted around SGLang's own `run_batch` and `load_model`, so an unmodified SGLang server gets them too.
"""

from __future__ import annotations

import json
import os
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

#: names the folder through which the test and the ranks talk
VARIABLE = "KEVLAR_TEST_BATCH_FAULTS"
OUT_OF_MEMORY = "CUDA out of memory. Tried to allocate 2.00 GiB."
ILLEGAL_ACCESS = "CUDA error: an illegal memory access was encountered"
#: in place of an error: the pass never ends
HANG = "hang"
#: in place of an error: an exception that leaves the rank usable, so that a bisection can reproduce it
RAISE = "raise"


class BatchFaults:
    """The test's side."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        #: While this file exists, no rank loads its weights.
        self.hold_file = folder / "hold"
        (folder / "crashes").mkdir(parents=True)
        (folder / "prefills").touch()
        self.plant()
        self.environment = {VARIABLE: str(folder), "KEVLAR_TEST_BROKEN": "with_batch_faults"}

    def plant(self, error: str = "", decode_s: float = 0.0, **most: int) -> None:
        """``most``: the ``prefill_tokens``, ``requests`` or ``context`` above which a batch fails. ``decode_s``: how
        much longer each decode step takes."""
        (self._folder / "draft").write_text(json.dumps({"error": error, "decode_s": decode_s, "most": most}))
        (self._folder / "draft").replace(self._folder / "fault")

    def crash_next_pass(self, pid: int) -> None:
        """That rank raises `ILLEGAL_ACCESS` in its next forward pass, whatever the batch is."""
        (self._folder / f"crash {pid}").touch()

    def raise_strays(self, count: int) -> None:
        """A lone rank raises a `KeyError` after each of its next decode steps for a long stream, once in an epoch."""
        for number in range(count):
            (self._folder / f"stray {number}").touch()

    @property
    def crashes(self) -> int:
        """How many ranks the faults have hit."""
        return len(os.listdir(self._folder / "crashes"))

    def prefilled(self) -> Counter[int]:
        """The tokens that the schedulers have prefilled so far, by the length of the request's prompt.

        A request that resumes from its token ids keeps that length, and SGLang's ids differ between attempts.
        """
        counts: Counter[int] = Counter()
        for line in (self._folder / "prefills").read_text().splitlines():
            prompt_tokens, tokens = map(int, line.split())
            counts[prompt_tokens] += tokens
        return counts

    def hold_restarts(self) -> None:
        self.hold_file.touch()

    def finish_restarts(self) -> None:
        """The ranks that wait now load their weights. Later ones wait again, if `hold_restarts` was called."""
        for waiting in self._folder.glob("waits *"):
            waiting.unlink()

    @property
    def restarts_waiting(self) -> int:
        return len([*self._folder.glob("waits *")])

    @contextmanager
    def slow_restarts(self) -> Iterator[None]:
        self.hold_restarts()
        try:
            yield
        finally:
            self.hold_file.unlink()
            self.finish_restarts()


def install() -> None:
    import torch
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.model_executor.model_runner import ModelRunner

    folder = Path(os.environ[VARIABLE])
    run_batch, load_model = Scheduler.run_batch, ModelRunner.load_model
    process_result = Scheduler.process_batch_result
    has_lost_context = False

    def run_or_fail(scheduler: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_lost_context
        fault = json.loads((folder / "fault").read_text())
        sizes = {
            "prefill_tokens": batch.extend_num_tokens if batch.forward_mode.is_extend() else 0,
            "requests": len(batch.reqs) if batch.forward_mode.is_decode() else 0,
            "context": max(len(req.origin_input_ids) + len(req.output_ids) for req in batch.reqs),
        }
        is_doomed = has_lost_context or (folder / f"crash {os.getpid()}").exists()
        if is_doomed or any(sizes[name] > most for name, most in fault["most"].items()):
            (folder / "crashes" / str(os.getpid())).touch()
            if fault["error"] == HANG:
                time.sleep(10**6)
            if fault["error"] == OUT_OF_MEMORY:
                raise torch.OutOfMemoryError(OUT_OF_MEMORY)
            if fault["error"] == RAISE:
                raise RuntimeError("a fault that was put in on purpose")
            has_lost_context = True  # as with CUDA, every later pass fails too
            raise RuntimeError(ILLEGAL_ACCESS)
        if batch.forward_mode.is_extend():
            rows = zip(batch.reqs, batch.extend_lens, strict=True)
            with (folder / "prefills").open("a") as prefills:
                prefills.write("".join(f"{len(req.origin_input_ids)} {tokens}\n" for req, tokens in rows))
        else:
            time.sleep(fault["decode_s"])
        return run_batch(scheduler, batch, *args, **kwargs)

    def process_and_maybe_raise(scheduler: Any, batch: Any, *args: Any, **kwargs: Any) -> None:
        has_long_stream = any(req.sampling_params.max_new_tokens >= 1000 for req in batch.reqs)
        process_result(scheduler, batch, *args, **kwargs)
        is_bisecting = getattr(scheduler, "trial", None) is not None
        if has_long_stream and batch.forward_mode.is_decode() and not is_bisecting:
            for stray in folder.glob("stray *"):
                stray.unlink()
                raise KeyError("stray")

    def load_when_allowed(runner: Any, *args: Any, **kwargs: Any) -> Any:
        waiting = folder / f"waits {os.getpid()}"
        if (folder / "hold").exists():
            waiting.touch()
        while waiting.exists() and (folder / "hold").exists():
            time.sleep(0.01)
        return load_model(runner, *args, **kwargs)

    Scheduler.run_batch, ModelRunner.load_model = run_or_fail, load_when_allowed
    Scheduler.process_batch_result = process_and_maybe_raise
