"""A script for `scripted_http`: ``/generate`` alone, with a whole stream in one write that never repeats itself."""

from __future__ import annotations

import asyncio
import json
import random
import string
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write, head, scripted_http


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
        async with scripted_http(self._handle) as server:
            yield server.url

    async def _handle(self, request: ReceivedRequest, write: Write) -> None:
        await write(await self._response(request))

    async def _response(self, request: ReceivedRequest) -> bytes:
        path, body = request.path.partition("?")[0], json.loads(request.body or b"{}")
        self.requests.append((path, body))
        if self.key and request.headers.get("authorization") != f"Bearer {self.key}":
            return head(0, status="401 Unauthorized")
        match path:
            case "/server_info" | "/model_info":
                return _json({"model_path": "m", "version": "1.0.1"} | self.info)
            case "/v1/tokenize":
                return _json({"tokens": [*body["prompt"].encode()]})
            case "/v1/detokenize":
                return _json({"text": _decode(body["tokens"])})
            case "/generate":
                return await self._generate(body)
        return head(0, status="404 Not Found")

    async def _generate(self, body: dict[str, Any]) -> bytes:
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
        return head(kind="text/event-stream") + f"{stream}data: [DONE]\n\n".encode()


def _json(content: Any) -> bytes:
    return head(len(body := json.dumps(content).encode())) + body


def _decode(tokens: list[Any]) -> Any:
    return [*map(_decode, tokens)] if tokens and isinstance(tokens[0], list) else bytes(tokens).decode()
