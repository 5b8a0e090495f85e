"""The `ServerPlugin` of resumable streams: requests with an ``Idempotency-Key``, which outlive their connection."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from fastapi import FastAPI
from starlette.middleware import Middleware
from starlette.routing import BaseRoute

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.failover import MakeHooks
from sglang_kevlar.server.plugin import ServerPlugin
from sglang_kevlar.streams.resumable import endpoints
from sglang_kevlar.streams.resumable.hooks import ResumableStreamHooks
from sglang_kevlar.streams.resumable.middleware import ResumableStreamMiddleware
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.run import Run

_RELEASED = Failure(
    503,
    "this server is shutting down, and a peer resumes the response: ask again with the same Idempotency-Key",
    "shutdown",
    1,
)


class ResumableStreamsPlugin(ServerPlugin):
    def __init__(self, runs: ResumableStreams) -> None:
        self._runs = runs
        #: runs that other frontends resume after this one has shut down
        self._released: list[Run] = []

    def request_hooks(self) -> Sequence[MakeHooks]:
        return [ResumableStreamHooks]

    def response_middleware(self, routes: Sequence[BaseRoute]) -> Sequence[Middleware]:
        return [Middleware(ResumableStreamMiddleware, runs=self._runs, routes=routes)]

    def add_routes(self, app: FastAPI) -> None:
        endpoints.install(app, self._runs)

    def status(self) -> dict[str, Any]:
        return {"kept": self._runs.status()}

    def begin_drain(self) -> None:
        self._runs.drain()

    def count_draining(self) -> int:
        return self._runs.draining_count

    def release_requests(self) -> Sequence[str]:
        runs = self._runs.migratable_runs
        for run in runs:
            run.leave()
        self._released += runs
        return [run.generation_rid for run in runs]

    def on_stopped(self) -> None:
        """The peers know by now that this frontend is leaving, so a client that retries there finds its request."""
        for run in self._released:
            run.takeover_failure = _RELEASED
            run.wake()
