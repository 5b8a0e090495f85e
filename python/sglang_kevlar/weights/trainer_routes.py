"""Endpoints that trainers' own builds of SGLang have, and the released one lacks."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import TYPE_CHECKING

from fastapi import FastAPI
from pydantic import BaseModel
from sglang.srt.managers.io_struct import BeginWeightUpdateReqInput, EndWeightUpdateReqInput
from starlette.responses import JSONResponse, Response

from sglang_kevlar.upstream.adapter import http_api
from sglang_kevlar.weights.pulled import PullError, pull

if TYPE_CHECKING:
    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager


class PostProcess(BaseModel):
    restore_weights_before_load: bool = False
    post_process_quantization: bool = False


class Pull(BaseModel):
    source_dir: str
    local_checkpoint_dir: str
    target_version: int


def install(app: FastAPI, manager: KevlarTokenizerManager) -> None:
    base = Path(manager.server_args.model_path)

    async def post_process_weights(order: PostProcess) -> Response:
        """SGLang 0.5.23 does the same when an update begins, and when it ends."""
        done, said = True, "Success"
        if order.restore_weights_before_load:
            done, said = await manager.begin_weight_update(BeginWeightUpdateReqInput())
        if done and order.post_process_quantization:
            done, said = await manager.end_weight_update(EndWeightUpdateReqInput())
        return _answer(done, said)

    async def pull_weights(order: Pull) -> Response:
        loaded = manager.changes.weights
        source, local = Path(order.source_dir), Path(order.local_checkpoint_dir)
        in_use = [] if loaded is None else [loaded.model_path]
        try:
            await asyncio.to_thread(pull, source, local, base, order.target_version, in_use)
        except (PullError, OSError, LookupError, ValueError) as error:
            return _answer(False, f"pull_weights: {error}")
        return _answer(True, "Success")

    async def get_weight_version() -> Response:
        return JSONResponse({"weight_version": manager.config_value("weight_version")})

    app.add_api_route("/get_weight_version", get_weight_version, methods=["GET"])
    for endpoint in (post_process_weights, pull_weights):
        http_api.add_admin_route(app, f"/{endpoint.__name__}", endpoint, changes_weights=True, methods=["POST"])


def _answer(done: bool, said: str) -> Response:
    return JSONResponse({"success": done, "message": said}, 200 if done else 400)
