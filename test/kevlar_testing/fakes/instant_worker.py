"""A mock worker with ``/generate`` alone, which sends a whole stream in one write and never repeats its output."""

from __future__ import annotations

import asyncio
import json
import random
import string
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web
from aiohttp.test_utils import RawTestServer


@dataclass
class InstantWorker:
    """Its tokens are ASCII codes."""

    key: str | None = None
    info: dict[str, Any] = field(default_factory=dict)
    #: a planted fault: a resume, whose prompt is token ids, gets the first response again
    starts_again: bool = False
    #: whether a resume waits until its connection is closed
    stalls: bool = False
    #: the path and body of each request
    requests: list[tuple[str, dict[str, Any]]] = field(default_factory=list)
    stalled: asyncio.Event = field(default_factory=asyncio.Event)
    disconnected: asyncio.Event = field(default_factory=asyncio.Event)
    _text: str = ""

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[str]:
        async with RawTestServer(self._handle) as server:
            yield f"http://127.0.0.1:{server.port}"

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        body = json.loads(await request.read() or b"{}")
        self.requests.append((request.path, body))
        if self.key and request.headers.get("Authorization") != f"Bearer {self.key}":
            return web.Response(status=401)
        match request.path:
            case "/server_info" | "/model_info":
                return web.json_response({"model_path": "m", "version": "1.0.1"} | self.info)
            case "/v1/tokenize":
                return web.json_response({"tokens": [*body["prompt"].encode()]})
            case "/v1/detokenize":
                return web.json_response({"text": _decode(body["tokens"])})
            case "/generate":
                return await self._generate(body)
        return web.Response(status=404)

    async def _generate(self, body: dict[str, Any]) -> web.Response:
        is_resume, count = "input_ids" in body, body["sampling_params"]["max_new_tokens"]
        if is_resume and self.stalls:
            self.stalled.set()
            try:
                await asyncio.Future()
            finally:
                self.disconnected.set()
        if not (is_resume and self.starts_again):
            chance = random.Random(f"{len(self.requests)} {body}")
            self._text = "".join(chance.choices(string.ascii_letters, k=count))
        stream = ""
        for end in range(1, count + 1):
            reason = {"type": "length", "length": count} if end == count else None
            meta = {"id": f"r{len(self.requests)}", "finish_reason": reason, "completion_tokens": end}
            meta["prompt_tokens"] = len(body["input_ids" if is_resume else "text"])
            event = {"text": self._text[:end], "output_ids": [*self._text[:end].encode()], "meta_info": meta}
            stream += f"data: {json.dumps(event, separators=(',', ':'))}\n\n"
        return web.Response(text=stream + "data: [DONE]\n\n", content_type="text/event-stream")


def _decode(tokens: list[Any]) -> Any:
    return [*map(_decode, tokens)] if tokens and isinstance(tokens[0], list) else bytes(tokens).decode()
