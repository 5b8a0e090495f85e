"""Keeps SGLang's checks of a request's length, and the limits that it publishes, in step with the worker groups.

SGLang takes its limits from the first group that is ready, and keeps them. See `core.context_limits` for ours.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from fastapi import FastAPI
from fastapi.encoders import jsonable_encoder
from fastapi.responses import Response

from sglang_kevlar.core.context_limits import ContextLimits
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.http_common import model_cards
from sglang_kevlar.server.endpoints import wrap_routes


class LengthChecks(RequestHooks):
    """A prompt has to fit the present limit. Its ``max_tokens`` is accepted as it was before any group shrank."""

    def __init__(self, manager: Any, limits: ContextLimits) -> None:
        self._manager, self._limits = manager, limits

    async def poll(self) -> None:
        manager, limits = self._manager, self._limits
        if limits.present != UNLIMITED:
            manager.max_req_input_len = limits.present.max_req_input_len
            is_known = limits.full != UNLIMITED
            manager.max_req_len = limits.full.max_req_len if is_known else manager.model_config.context_len


def patch_model_cards(app: FastAPI, limits: ContextLimits) -> None:
    wrap_routes(app, model_cards.ROUTES, lambda endpoint: _with_present_limit(endpoint, limits))


def _with_present_limit(endpoint: Any, limits: ContextLimits) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(endpoint)
    async def limited(**arguments: Any) -> Any:
        response = await endpoint(**arguments)
        if isinstance(response, Response):  # an error
            return response
        body = msgspec.json.encode(jsonable_encoder(response))
        return Response(model_cards.with_present_limit(body, limits), media_type="application/json")

    return limited
