"""An HTTP client with the interface of SGLang's in-process engine, for RL training frameworks."""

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
from sglang_kevlar.runtime import launch_secret


class _RetryAllTransport(AsyncResumingTransport):
    """Also retries control calls when the frontend crashes. All the calls below are idempotent."""

    def applies_to(self, request: httpx.Request) -> bool:
        return True


def _route(name: str) -> Callable[..., Awaitable[Any]]:
    async def call(self: EngineOverHttp, request: Any = None, _: Any = None, **arguments: Any) -> Any:
        return await self.ask(name, arguments if request is None else msgspec.structs.asdict(request))

    return call


class EngineOverHttp:
    """Implements part of SGLang's `TokenizerManager`; each method calls the route of the same name.

    Args:
        url: The base URL of a server that listens already.
        on_answer: Called with each generation response, before the caller gets it.
    """

    def __init__(self, url: str, on_answer: Callable[[dict[str, Any]], None]) -> None:
        # The caller bounds concurrency. A connection limit here could block the call that pauses the other calls.
        connections = httpx.AsyncHTTPTransport(limits=httpx.Limits(max_connections=None))
        self._client = httpx.AsyncClient(
            base_url=url,
            headers=launch_secret.headers_for(url),
            timeout=None,
            transport=_RetryAllTransport(connections),  # with a transport, httpx uses no proxy
        )
        self._on_answer = on_answer

    async def generate_request(self, request: Any, _: Any = None) -> AsyncIterator[dict[str, Any]]:
        """``request`` is a `GenerateReqInput` for a single, non-streaming response."""
        arguments = {
            field.name: value
            for field in dataclasses.fields(request)
            if (value := getattr(request, field.name)) is not field.default
        }
        videos = arguments.get("video_data") or []
        if not all(isinstance(video, str) for video in (videos if isinstance(videos, list) else [videos])):
            raise ValueError("video_data: decoded frames cannot be sent to the server; give each video's path or URL")
        # The caller may reuse an id, and SGLang aborts a request whose id belongs to one that has just finished.
        arguments.pop("rid", None)
        output = await self.ask("generate", arguments)
        self._on_answer(output)
        yield output

    pause_generation = _route("pause_generation")
    continue_generation = _route("continue_generation")
    release_memory_occupation = _route("release_memory_occupation")
    resume_memory_occupation = _route("resume_memory_occupation")
    update_weight_version = _route("update_weight_version")
    flush_cache = _route("flush_cache")
    start_profile = _route("start_profile")
    stop_profile = _route("stop_profile")

    async def ask(self, route: str, fields: dict[str, Any]) -> Any:
        body = json.dumps(fields, default=_to_json)
        response = await self._client.post(f"/{route}", content=body, headers={"Content-Type": "application/json"})
        if response.is_error and route != "flush_cache":  # SGLang's flush does not raise either while requests run
            raise RuntimeError(f"/{route}: {response.status_code}: {response.text}")
        return response.json() if route == "generate" else None


def _to_json(value: Any) -> Any:
    """Convert an image or an array for JSON."""
    if not hasattr(value, "save"):
        return value.tolist()
    file = io.BytesIO()
    value.save(file, "PNG")
    return f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"
