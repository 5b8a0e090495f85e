"""Unmodified SGLang servers behind routers, and a kill of one server in the middle of chosen streams."""

from __future__ import annotations

import contextlib
import copy
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, Self

import httpx

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.conformance.features import Feature
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from kevlar_testing.processes import command_line
from kevlar_testing.waiting import eventually

PARSERS = ("--reasoning-parser", "qwen3", "--tool-call-parser", "qwen")
#: A client waits this long for its next event.
TIMEOUT_S = 120.0
#: The events of a stopped worker have arrived when none has come for this long.
QUIET_S = 0.2


class Hit(NamedTuple):
    #: what the client had when the worker was killed
    at_kill: Answer
    final: Answer

    @property
    def was_mid_stream(self) -> bool:
        return bool(self.at_kill.events) and not any(choice.finish for choice in self.at_kill.choices)


class WorkerPool:
    """A context manager. Each of its routers has all its workers, whose indexes are the router's group ids."""

    def __init__(self, model: Path, logs: Path, *flags: str, count: int = 2, **options: Any) -> None:
        """``flags`` and ``options``: see `SglangWorker`."""
        self._logs = logs
        self.workers = [SglangWorker(model, free_port(), logs / f"worker{i}", *flags, **options) for i in range(count)]
        self._routers: list[Server] = []
        #: by router and worker: the epoch in which the worker was last killed
        self._killed: dict[tuple[Server, int], int] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self.workers:
            worker.stop()

    @contextlib.contextmanager
    def router(self, *flags: str, cold: bool = False) -> Iterator[Server]:
        self.restart()
        log = self._logs / f"router{time.monotonic_ns()}"
        with Server(None, log, *flags, behind=[worker.url for worker in self.workers], cold=cold) as router:
            self._routers.append(router)
            try:
                yield router
            finally:
                self._routers.remove(router)

    def restart(self) -> None:
        """Start the workers that have exited, without waiting for them."""
        for worker in self.workers:
            if not worker.is_alive():
                worker.start()

    def wait_ready(self, *indexes: int) -> None:
        """Wait until these workers, or all, serve in every router."""
        self.restart()
        for router in self._routers:
            for index in indexes or range(len(self.workers)):
                killed = self._killed.get((router, index))
                router.wait(lambda status: _serves(status["groups"][index], killed), f"worker {index}")  # noqa: B023

    def kill(self, index: int, only_scheduler: bool = False) -> None:
        """SIGKILL a worker. Returns when it has exited; without its scheduler, SGLang does that by itself."""
        worker = self.workers[index]
        self._killed |= {(router, index): router.group(index)["epoch"] for router in self._routers}
        if only_scheduler:
            children = worker.process.children(recursive=True)
            (scheduler,) = (child for child in children if "sglang::scheduler" in command_line(child.pid))
            scheduler.kill()
            worker.kill(signal.SIGCONT)
        else:
            worker.kill()
        eventually(lambda: not worker.is_alive(), TIMEOUT_S)

    @contextlib.contextmanager
    def streams(
        self, index: int, requests: Sequence[tuple[Server, Feature]], is_due: Callable[[Sequence[Answer]], bool]
    ) -> Iterator[list[Hit]]:
        """Start streams on one worker, and stop that worker (SIGSTOP) when they are due or one of them has ended.

        So the body of the ``with`` finds the streams in the state that ``at_kill`` records. Afterwards the responses
        are complete.
        """
        answers = [Answer() for _ in requests]
        with ThreadPoolExecutor(len(requests)) as threads:
            try:
                self._set_others(index, "drain")
                asked = [
                    threads.submit(ask, router.url, feature.endpoint, feature.body, TIMEOUT_S, into=answer)
                    for (router, feature), answer in zip(requests, answers, strict=True)
                ]
                while not (is_due(answers) or any(answer.ended for answer in answers)):
                    time.sleep(0.002)
                self.workers[index].kill(signal.SIGSTOP)
                self._set_others(index, "undrain")
                yield [Hit(*pair) for pair in zip(_when_quiet(answers), answers, strict=True)]
            finally:
                self.workers[index].kill(signal.SIGCONT)
            for future in asked:
                future.result()

    def _set_others(self, index: int, action: str) -> None:
        for router in self._routers:
            for other in {*range(len(self.workers))} - {index}:
                httpx.post(f"{router.url}/kevlar/groups/{other}/{action}", timeout=TIMEOUT_S).raise_for_status()


def _serves(group: dict[str, Any], killed_epoch: int | None) -> bool:
    return group["state"] == "ready" and group["epoch"] != killed_epoch


def _when_quiet(answers: Sequence[Answer]) -> list[Answer]:
    """Copies of the responses, once they have stopped growing."""
    seen = None
    while seen != (seen := [answer.events for answer in answers]):
        time.sleep(QUIET_S)
    return copy.deepcopy(list(answers))


def redirected(router: Server, group: int = 0, epoch: int = 1) -> int:
    """How many requests the router has migrated because it lost this epoch of a worker."""
    failovers = router.status()["failovers"]
    return sum(one["redirected"] for one in failovers if (one["group"], one["epoch"]) == (group, epoch))
