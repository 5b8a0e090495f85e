"""Runs the audits of a frontend in the background, and serves /kevlar/audit. Nothing here imports SGLang."""

from __future__ import annotations

import asyncio
from typing import Protocol

from fastapi import FastAPI, HTTPException
from fastapi.responses import JSONResponse, Response

from sglang_kevlar.http_common.admin_routes import AddAdminRoute, error_response
from sglang_kevlar.integrity.report import IntegrityReport, Json
from sglang_kevlar.observability.metrics import NoMetrics

PATH = "/kevlar/audit"
_OFF = "audits are off: worker groups need --audit-share above 0, and external workers need --audit-workers"


class Audits(Protocol):
    """`auditor.Auditor` for worker groups, or `comparison.WorkerComparison` for external workers."""

    async def run(self) -> None: ...

    async def audit_now(self) -> list[Json]: ...


class IntegrityService:
    def __init__(self, metrics: NoMetrics) -> None:
        self.report = IntegrityReport(metrics)
        #: complete before `start`
        self.audits: list[Audits] = []
        #: why there are no audits, if there are none
        self.why_off = _OFF
        self._tasks: list[asyncio.Task[None]] = []
        self._on_demand: asyncio.Future[list[list[Json]]] | None = None

    def start(self) -> None:
        self._tasks = [asyncio.create_task(audits.run()) for audits in self.audits]

    async def close(self) -> None:
        for task in (*self._tasks, self._on_demand):
            if task is not None:
                task.cancel()

    def status(self) -> Json:
        """This feature's field of /kevlar/status."""
        return {"integrity": self.report.status() if self.audits else None}

    def add_routes(self, app: FastAPI, add_admin_route: AddAdminRoute) -> None:
        async def audit() -> Response:
            if not self.audits:
                return error_response(HTTPException(409, self.why_off))
            # Concurrent calls share one round, so that they cannot queue up work for the groups.
            if self._on_demand is None or self._on_demand.done():
                self._on_demand = asyncio.gather(*(audits.audit_now() for audits in self.audits))
            return JSONResponse({"audits": [row for rows in await asyncio.shield(self._on_demand) for row in rows]})

        async def audit_findings() -> Response:
            return JSONResponse({"findings": [each.json() | {"rids": [*each.rids]} for each in self.report.findings]})

        add_admin_route(app, PATH, audit, methods=["POST"])
        add_admin_route(app, PATH, audit_findings, methods=["GET"])
