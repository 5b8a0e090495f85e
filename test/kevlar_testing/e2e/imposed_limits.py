"""A batch limit that the test chooses instead of the frontend, and a record of the batches that ran under it."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

from kevlar_testing.waiting import eventually
from sglang_kevlar.core.batch_sizes import BatchSize

T = TypeVar("T")
#: names the folder through which the test and the rank talk
VARIABLE = "KEVLAR_TEST_IMPOSED_LIMITS"
_TIMEOUT_S = 300.0


class ImposedLimits:
    """The test's side, for a server with one rank."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir()
        self.environment = {VARIABLE: str(folder), "KEVLAR_TEST_BROKEN": "with_imposed_limits"}

    def run(self, calls: Sequence[Callable[[], T]], architecture: str = "", **limit: int) -> list[T]:
        """Each call sends one request. They queue in this order, and none runs until all wait.

        ``architecture``: the name by which the scheduler knows its model meanwhile.
        """
        (self._folder / "batches").write_text("")
        _write(self._folder / "waiting", 0)
        order = {"limit": limit, "architecture": architecture}
        _write(self._folder / "order", order | {"holds": True})
        with ThreadPoolExecutor(len(calls)) as pool:
            running = []
            for call in calls:
                running.append(pool.submit(call))
                eventually(lambda: running[-1].done() or self._waiting() == len(running), _TIMEOUT_S)
            _write(self._folder / "order", order | {"holds": False})
            return [each.result() for each in running]

    @property
    def prefills(self) -> list[list[int]]:
        """Of the last `run`: for each prefill batch, the tokens of each request."""
        return [batch["tokens"] for batch in self._batches() if batch["tokens"]]

    @property
    def running_at_prefills(self) -> list[int]:
        """Of the last `run`: for each prefill batch, how many other requests were running."""
        return [batch["running"] for batch in self._batches() if batch["tokens"]]

    @property
    def largest_decode_step(self) -> int:
        return max(batch["requests"] for batch in self._batches() if not batch["tokens"])

    def _waiting(self) -> int:
        return int((self._folder / "waiting").read_text())

    def _batches(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self._folder / "batches").read_text().splitlines()]


def _write(file: Path, content: object) -> None:
    draft = file.with_suffix(f".{os.getpid()}")
    draft.write_text(json.dumps(content))
    draft.replace(file)


def install() -> None:
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.upstream.adapter import scheduler_api

    folder = Path(os.environ[VARIABLE])
    get_new_batch_prefill, run_batch = Scheduler._get_new_batch_prefill_raw, Scheduler.run_batch
    get_next_batch_to_run = Scheduler.get_next_batch_to_run
    order: dict[str, Any] = {}
    architectures: list[str] = []

    def follow_order(scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        if (folder / "order").exists():
            order.update(json.loads((folder / "order").read_text()))
            scheduler.batch_limit = BatchSize(**order["limit"]) or None
            config = scheduler.model_config.hf_config
            architectures[:] = architectures or config.architectures
            config.architectures = [order["architecture"]] if order["architecture"] else [*architectures]
        return get_next_batch_to_run(scheduler, *args, **kwargs)

    def hold_or_prefill(scheduler: Any, *args: Any, **kwargs: Any) -> Any:
        if not order.get("holds"):
            return get_new_batch_prefill(scheduler, *args, **kwargs)
        waiting = list(scheduler.waiting_queue)
        _write(folder / "waiting", len(waiting))
        scheduler_api.set_queue(scheduler.waiting_queue, [])
        try:
            return get_new_batch_prefill(scheduler, *args, **kwargs)
        finally:
            scheduler_api.set_queue(scheduler.waiting_queue, waiting)

    def record_and_run(scheduler: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        tokens = list(batch.extend_lens) if batch.forward_mode.is_extend() else []
        running = sum(not req.finished() for req in scheduler.running_batch.reqs)
        with (folder / "batches").open("a") as file:
            print(json.dumps({"tokens": tokens, "requests": len(batch.reqs), "running": running}), file=file)
        return run_batch(scheduler, batch, *args, **kwargs)

    Scheduler.get_next_batch_to_run = follow_order
    Scheduler._get_new_batch_prefill_raw = hold_or_prefill
    Scheduler.run_batch = record_and_run
