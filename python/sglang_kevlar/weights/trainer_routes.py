"""POST /kevlar/weights, and the endpoints that trainers' forks of SGLang have and the official release lacks."""

from __future__ import annotations

import asyncio
import json
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel
from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    EndWeightUpdateReqInput,
    UpdateWeightFromDiskReqInput,
)
from starlette.responses import JSONResponse, Response

from sglang_kevlar.config.plan import WEIGHTS_GRACE_S
from sglang_kevlar.http_common.admin_routes import error_response, grace_of
from sglang_kevlar.upstream.adapter import http_api
from sglang_kevlar.weights.pulled import PullError, pull

if TYPE_CHECKING:
    from sglang_kevlar.weights.admin import WeightsAdmin


class PostProcess(BaseModel):
    restore_weights_before_load: bool = False
    post_process_quantization: bool = False


class Pull(BaseModel):
    source_dir: str
    local_checkpoint_dir: str
    target_version: int


def install(app: FastAPI, admin: WeightsAdmin, for_trainers: bool = True) -> None:
    """``for_trainers``: False in a router, where it is up to the workers to have the trainers' routes."""

    async def weights(request: Request) -> Response:
        try:
            update, grace = _weight_update(await request.body())
            await admin.roll_weights(update, grace)
        except HTTPException as error:
            return error_response(error)
        return JSONResponse({"action": "weights", "model_path": update.model_path}, HTTPStatus.ACCEPTED)

    http_api.add_admin_route(app, "/kevlar/weights", weights, changes_weights=True, methods=["POST"])
    if for_trainers:
        _install_for_trainers(app, admin)


def _weight_update(body: bytes) -> tuple[UpdateWeightFromDiskReqInput, float]:
    """Parse the body of POST /kevlar/weights. Raises HTTPException.

    Returns the update, and how many seconds running requests have to finish on the old weights.
    """
    try:
        fields = json.loads(body)
    except ValueError as error:
        raise HTTPException(400, f"the body is not JSON: {error}") from error
    if not isinstance(fields, dict):
        raise HTTPException(400, "the body must be a JSON object")
    grace = grace_of(fields, WEIGHTS_GRACE_S)
    known = ("model_path", "load_format", "weight_version")
    if unknown := sorted(fields.keys() - {*known, "grace"}):
        raise HTTPException(400, f"{unknown[0][:64]!r} is not known; there are {', '.join(known)} and grace")
    if not fields.get("model_path"):
        raise HTTPException(400, "model_path is missing: give the path of the new weights")
    fields = {name: fields[name] for name in known if name in fields}
    for name, value in fields.items():
        if not isinstance(value, str) and (value is not None or name == "model_path"):
            raise HTTPException(400, f"{name}: must be a string, got {str(value)[:64]!r}")
    return UpdateWeightFromDiskReqInput(**fields), grace


def _install_for_trainers(app: FastAPI, admin: WeightsAdmin) -> None:
    manager = admin.manager
    base = str(manager.server_args.model_path)

    async def post_process_weights(body: PostProcess) -> Response:
        """SGLang does the same when an update begins, and when it ends."""
        done, message = True, "Success"
        if body.restore_weights_before_load:
            done, message = await manager.begin_weight_update(BeginWeightUpdateReqInput())
        if done and body.post_process_quantization:
            done, message = await manager.end_weight_update(EndWeightUpdateReqInput())
        return _response(done, message)

    async def pull_weights(body: Pull) -> Response:
        loaded = admin.changes.weights
        source, local = Path(body.source_dir), Path(body.local_checkpoint_dir)
        in_use = [] if loaded is None else [loaded.model_path]
        try:
            await asyncio.to_thread(pull, source, local, Path(base), body.target_version, in_use)
        except (PullError, OSError, LookupError, ValueError) as error:
            return _response(False, f"pull_weights: {error}")
        return _response(True, "Success")

    async def get_weight_version() -> Response:
        return JSONResponse({"weight_version": manager.config_value("weight_version")})

    app.add_api_route("/get_weight_version", get_weight_version, methods=["GET"])
    for endpoint in (post_process_weights, pull_weights):
        http_api.add_admin_route(app, f"/{endpoint.__name__}", endpoint, changes_weights=True, methods=["POST"])


def _response(done: bool, message: str) -> Response:
    return JSONResponse({"success": done, "message": message}, 200 if done else 400)
