"""Records which of our functions a scheduler calls from one decode step to the next, in ``KEVLAR_TEST_PLANTED``."""

from __future__ import annotations

import json
import math
import os
import sys
from pathlib import Path
from types import FrameType
from typing import Any

from sglang_kevlar.worker.scheduler import KevlarScheduler


def install() -> None:
    run_batch, calls = KevlarScheduler.run_batch, []

    def record(frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and (module := frame.f_globals.get("__name__", "")).startswith("sglang_kevlar."):
            calls.append(f"{module.removeprefix('sglang_kevlar.')}:{frame.f_code.co_qualname}")

    def run_and_record(scheduler: KevlarScheduler, batch: Any, *args: Any, **options: Any) -> Any:
        if calls and batch.forward_mode.is_decode():
            with Path(os.environ["KEVLAR_TEST_PLANTED"], f"{len(batch.reqs)}.steps").open("a") as file:
                print(json.dumps(calls), file=file)
        calls.clear()
        if scheduler._queue_reporter is not None:
            scheduler._queue_reporter.due_at = math.inf  # on a slow machine, a report would be due in every step
        sys.setprofile(record if batch.forward_mode.is_decode() else None)
        return run_batch(scheduler, batch, *args, **options)

    KevlarScheduler.run_batch = run_and_record  # type: ignore[method-assign]
