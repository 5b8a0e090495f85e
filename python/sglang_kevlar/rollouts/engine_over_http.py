"""A server that a training framework uses as if it held SGLang's engine."""

from __future__ import annotations

import base64
import dataclasses
import io
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import httpx
import msgspec

from sglang_kevlar.client import AsyncResumingTransport


class _Repeating(AsyncResumingTransport):
    """Also sends control calls again when the frontend dies. None of those below does harm when it comes twice."""

    def applies_to(self, request: httpx.Request) -> bool:
        return True


def _route(name: str) -> Callable[..., Awaitable[Any]]:
    async def call(self: EngineOverHttp, request: Any = None, _: Any = None, **given: Any) -> Any:
        return await self.ask(name, given if request is None else msgspec.structs.asdict(request))

    return call


class EngineOverHttp:
    """Has methods of SGLang's `TokenizerManager`. Each asks the route of its name."""

    def __init__(self, url: str, on_answer: Callable[[dict[str, Any]], None]) -> None:
        # Who calls this bounds how many calls run at once. A limit here would hold up the one that pauses the others.
        connections = httpx.AsyncHTTPTransport(limits=httpx.Limits(max_connections=None))
        self._client = httpx.AsyncClient(base_url=url, timeout=None, transport=_Repeating(connections))
        self._on_answer = on_answer

    async def generate_request(self, request: Any, _: Any = None) -> AsyncIterator[dict[str, Any]]:
        """``request`` is a `GenerateReqInput` for one answer that does not stream."""
        given = {
            field.name: value
            for field in dataclasses.fields(request)
            if (value := getattr(request, field.name)) is not field.default
        }
        videos = given.get("video_data") or []
        if not all(isinstance(each, str) for each in (videos if isinstance(videos, list) else [videos])):
            raise ValueError("video_data: decoded frames cannot be sent to the server; give each video's path or URL")
        # Its id may be that of an earlier request, and SGLang ends what has the id of one that ended just before.
        given.pop("rid", None)
        answer = await self.ask("generate", given)
        self._on_answer(answer)
        yield answer

    pause_generation = _route("pause_generation")
    continue_generation = _route("continue_generation")
    release_memory_occupation = _route("release_memory_occupation")
    resume_memory_occupation = _route("resume_memory_occupation")
    update_weight_version = _route("update_weight_version")
    flush_cache = _route("flush_cache")
    start_profile = _route("start_profile")
    stop_profile = _route("stop_profile")

    async def ask(self, route: str, fields: dict[str, Any]) -> Any:
        body = json.dumps(fields, default=_plain)
        response = await self._client.post(f"/{route}", content=body, headers={"Content-Type": "application/json"})
        if response.is_error and route != "flush_cache":  # which SGLang's own does not raise either, while requests run
            raise RuntimeError(f"/{route}: {response.status_code}: {response.text}")
        return response.json() if route == "generate" else None


def _plain(value: Any) -> Any:
    """For JSON, from an image or an array."""
    if not hasattr(value, "save"):
        return value.tolist()
    file = io.BytesIO()
    value.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
