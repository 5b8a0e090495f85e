"""SGLang's routes that load, unload and list LoRA adapters, for the whole fleet."""

from __future__ import annotations

import time
from http import HTTPStatus
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from starlette.responses import JSONResponse

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.pod_protocol.adapter_report import AdapterName
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.workers.fleet_adapters import AdapterSync


class _Load(msgspec.Struct):
    lora_name: AdapterName
    lora_path: Annotated[str, Meta(min_length=1, max_length=4096)]
    pinned: bool = False


class _Unload(msgspec.Struct):
    lora_name: AdapterName


async def change(adapters: AdapterSync, request: HttpRequest, is_load: bool) -> JSONResponse:
    """The response has SGLang's fields, and each worker's result. Raises RefusedError."""
    if request.method != b"POST":
        raise RefusedError(HTTPStatus.METHOD_NOT_ALLOWED, f"{request.path} takes POST")
    try:
        call: _Load | _Unload = msgspec.json.decode(request.body, type=_Load if is_load else _Unload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise RefusedError(HTTPStatus.BAD_REQUEST, f"{request.path}: {error}") from None
    if isinstance(call, _Load):
        result = await adapters.load(call.lora_name, call.lora_path, call.pinned)
    else:
        result = await adapters.unload(call.lora_name)
    content: dict[str, Any] = {
        "success": result.status is HTTPStatus.OK,
        "error_message": result.error_message,
        "workers": msgspec.to_builtins(result.workers),
    }
    return JSONResponse(content, result.status)


def with_fleet_adapters(body: bytes, adapters: AdapterSync) -> bytes:
    """``body``: one worker's response to ``/v1/models``. It keeps the adapters that no poll has shown yet."""
    served = {name: path for name in adapters.holders_by_name() if (path := adapters.served_path(name)) is not None}

    def may_be_served(name: str) -> bool:
        return name in served or adapters.is_unknown(name)

    try:
        response = msgspec.json.decode(body)
        cards = response["data"]
        kept = [card for card in cards if not card.get("parent") or may_be_served(card["id"])]
        missing = sorted(served.keys() - {card["id"] for card in cards})
        if len(kept) == len(cards) and not missing:
            return body
        response["data"] = kept + [_card(name, served[name], cards[0]["id"]) for name in missing]
    except (ValueError, LookupError, AttributeError, TypeError):  # an external worker may send anything
        return body
    return msgspec.json.encode(response)


def card_of(name: str, adapters: AdapterSync, base_model: str) -> JSONResponse | None:
    """The response to ``/v1/models/NAME``; None unless the fleet serves an adapter of this name."""
    path = adapters.served_path(name)
    return None if path is None else JSONResponse(_card(name, path, base_model))


def _card(name: str, path: str, base_model: str) -> dict[str, Any]:
    fixed = {"object": "model", "created": int(time.time()), "owned_by": "sglang", "max_model_len": None}
    return {"id": name, "root": path, "parent": base_model, **fixed}
