"""Keeps SGLang's checks of a request's length, and the limits that it publishes, in step with the worker groups.

SGLang takes its limits from the first group that is ready, and keeps them. See `core.context_limits` for ours.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any

from fastapi import FastAPI

from sglang_kevlar.core.context_limits import ContextLimits
from sglang_kevlar.core.group_limits import UNLIMITED
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.server.endpoints import remove_routes

#: SGLang's routes that report ``max_model_len``: path -> name of the endpoint function
_MODEL_ROUTES = {"/v1/models": "available_models", "/v1/models/{model:path}": "retrieve_model"}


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
    """SGLang reports the model's context length, whatever the size of the KV pool."""
    for path, name in _MODEL_ROUTES.items():
        (route,) = (route for route in app.routes if getattr(route, "path", "") == path)
        remove_routes(app, {path: name})
        app.add_api_route(path, _with_present_limit(route.endpoint, limits), response_class=route.response_class)  # type: ignore[attr-defined]


def _with_present_limit(endpoint: Any, limits: ContextLimits) -> Callable[..., Awaitable[Any]]:
    @functools.wraps(endpoint)
    async def limited(**arguments: Any) -> Any:
        response = await endpoint(**arguments)
        for card in getattr(response, "data", [response]):
            if getattr(card, "max_model_len", None):
                card.max_model_len = limits.max_model_len(card.max_model_len)
        return response

    return limited
