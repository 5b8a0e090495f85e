"""``/workers``: adds and removes external workers while the router runs, with sglang-router's API."""

from __future__ import annotations

import json
import uuid
from collections import Counter
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from sglang_kevlar.config.address_flags import usable_key, worker_url
from sglang_kevlar.http_common.admin_routes import AddAdminRoute
from sglang_kevlar.router.workers.table import ExternalWorker, TooManyWorkersError, WorkerAddress

if TYPE_CHECKING:
    from sglang_kevlar.router.workers.discovery.registry import WorkerRegistry

PATH = "/workers"
#: The accepted values of ``worker_type``. The value is only validated: each worker reports its own type.
_WORKER_TYPES = ("regular", "prefill", "decode")


class _RefusedError(Exception):
    def __init__(self, status: HTTPStatus, code: str, message: str) -> None:
        super().__init__(message)
        self.status, self.code = status, code

    def response(self) -> JSONResponse:
        return JSONResponse({"error": str(self), "code": self.code}, self.status)


def install(app: FastAPI, registry: WorkerRegistry, add_admin_route: AddAdminRoute) -> None:
    """Add the routes. They are admin routes, because a caller can register a worker that gets all clients' requests."""

    async def workers(request: Request) -> JSONResponse:
        try:
            if request.method == "POST":
                address = _parse_address(request, await request.body())
                registry.register(address)
                return _accepted(address.url, "addition")
            if "worker_id" not in request.path_params:
                return JSONResponse(_listed([_describe(registry, each) for each in registry.active_workers()]))
            found = _find(registry, request.path_params["worker_id"])
            if request.method == "GET":
                return JSONResponse(_describe(registry, found))
            registry.leave(found)
            return _accepted(found.url, "removal")
        except _RefusedError as refused:
            return refused.response()
        except TooManyWorkersError as error:
            return _RefusedError(HTTPStatus.CONFLICT, "TOO_MANY", str(error)).response()

    for path, methods in ((PATH, ["GET", "POST"]), (f"{PATH}/{{worker_id}}", ["GET", "DELETE"])):
        add_admin_route(app, path, workers, methods=methods, include_in_schema=False)


def id_of(url: str) -> str:
    """A worker's id, which is the same on every router and across restarts."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, url))


def _describe(registry: WorkerRegistry, server: ExternalWorker) -> dict[str, Any]:
    lifecycle = server.lifecycle
    return {
        "id": id_of(server.url),
        "url": server.url,
        "model_id": registry.model,
        "priority": 50,  # sglang-router's default, as is the cost
        "cost": 1.0,
        "worker_type": server.worker_type or "regular",
        "is_healthy": lifecycle.is_ready and server.shown != "draining",
        "load": registry.load(server),
        "connection_mode": "HTTP",
        "disable_health_check": False,
    }


def _listed(workers: list[dict[str, Any]]) -> dict[str, Any]:
    counts = Counter(worker["worker_type"] for worker in workers)
    stats = {f"{kind}_count": counts[kind] for kind in _WORKER_TYPES}
    return {"workers": workers, "total": len(workers), "stats": stats}


def _find(registry: WorkerRegistry, worker_id: str) -> ExternalWorker:
    try:
        wanted = str(uuid.UUID(worker_id))
    except ValueError:
        raise _RefusedError(HTTPStatus.BAD_REQUEST, "BAD_REQUEST", f"{worker_id[:64]!r} is not a worker id") from None
    found = next((each for each in registry.active_workers() if id_of(each.url) == wanted), None)
    if found is None:
        raise _RefusedError(HTTPStatus.NOT_FOUND, "WORKER_NOT_FOUND", f"there is no worker {wanted}")
    return found


def _parse_address(request: Request, body: bytes) -> WorkerAddress:
    bad = HTTPStatus.BAD_REQUEST
    if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
        raise _RefusedError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "BAD_REQUEST", "Content-Type must be application/json")
    try:
        fields = json.loads(body)
    except ValueError as error:
        raise _RefusedError(bad, "BAD_REQUEST", f"the body is not JSON: {error}") from None
    if not isinstance(fields, dict) or not isinstance(fields.get("url"), str):
        raise _RefusedError(HTTPStatus.UNPROCESSABLE_ENTITY, "BAD_REQUEST", "url is missing: http://HOST:PORT")
    kind, key = fields.get("worker_type") or "regular", fields.get("api_key") or None
    if kind not in _WORKER_TYPES:
        known = ", ".join(_WORKER_TYPES)
        raise _RefusedError(bad, "BAD_REQUEST", f"worker_type {str(kind)[:64]!r}: must be one of {known}")
    if key is not None and not isinstance(key, str):
        raise _RefusedError(bad, "BAD_REQUEST", "api_key: must be a string")
    if problem := usable_key(key):
        raise _RefusedError(bad, "BAD_REQUEST", f"api_key: {problem}")
    try:
        return WorkerAddress(worker_url(fields["url"]), key)
    except ValueError as error:
        raise _RefusedError(bad, "BAD_REQUEST", f"url: {error}") from None


def _accepted(url: str, what: str) -> JSONResponse:
    body = {"status": "accepted", "worker_id": id_of(url)}
    headers = {}
    if what == "addition":
        headers["location"] = body["location"] = f"{PATH}/{id_of(url)}"
        body["url"] = url
    return JSONResponse({**body, "message": f"Worker {what} has begun"}, HTTPStatus.ACCEPTED, headers)
