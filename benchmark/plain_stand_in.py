#!/usr/bin/env python3
"""Stands for a plain SGLang server that computes nothing: each request gets a token at a steady pace.

    python benchmark/plain_stand_in.py PORT MODEL

It answers ``/generate`` and ``/v1/chat/completions`` as SGLang 0.5.23 does with ``--incremental-streaming-output``, in
the same form and with the same pieces, and so cheaply that a router in front of it has the processor for itself.
``STAND_IN_PACE`` is the time between two tokens in seconds.
"""

from __future__ import annotations

import asyncio
import os
import sys
from typing import Any

import msgspec
import uvloop

#: The default is no multiple of the kernel's tick, by which it counts CPU time.
PACE = float(os.environ.get("STAND_IN_PACE", "0.0503"))
HEAD = b"HTTP/1.1 200 OK\r\ncontent-type: %b\r\n%b\r\n\r\n"
EVENTS, JSON = b"text/event-stream; charset=utf-8", b"application/json"
END = b"e\r\ndata: [DONE]\n\n\r\n0\r\n\r\n"
#: the token with this number and those behind it are whole words in the models of `tools/tiny_models/make_models.py`
FIRST_WORD = 1000

running: set[Connection] = set()


def text_of(position: int) -> str:
    return f" w{position}"


class Connection(asyncio.Protocol):
    def __init__(self, model: str) -> None:
        about = {"model_path": model, "tokenizer_path": model, "served_model_name": "model", "version": "0.5.23"}
        about |= {"incremental_streaming_output": True, "max_total_num_tokens": 1 << 24, "max_req_input_len": 1 << 20}
        self._about = {**about, "status": "ready", "is_embedding": False, "is_generation": True, "dp_size": 1}
        self._came = b""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def connection_lost(self, _: Exception | None) -> None:
        running.discard(self)

    def data_received(self, data: bytes) -> None:
        self._came += data
        head, found, body = self._came.partition(b"\r\n\r\n")
        lines = dict(line.lower().split(b": ", 1) for line in head.split(b"\r\n")[1:] if b": " in line)
        if not found or len(body) < int(lines.get(b"content-length", 0)):
            return
        self._came = b""
        path = head.split(b" ", 2)[1]
        if path in (b"/generate", b"/v1/chat/completions"):
            self._begin(path != b"/generate", msgspec.json.decode(body))
            return
        answer: Any = self._about
        if path == b"/v1/models":
            answer = {"object": "list", "data": [{"id": "model", "object": "model", "owned_by": "sglang"}]}
        made = msgspec.json.encode(answer)
        self._transport.write(HEAD % (JSON, b"content-length: %d" % len(made)) + made)

    def _begin(self, chat: bool, asked: dict[str, Any]) -> None:
        wanted = asked.get("max_completion_tokens") or asked["max_tokens"] if chat else asked["sampling_params"]
        self._wanted = wanted if chat else wanted["max_new_tokens"]
        self._chat, self._rid, self._count = chat, asked.get("rid") or os.urandom(16).hex(), 0
        self._prompt = len(asked.get("input_ids") or "1234")
        self._transport.write(HEAD % (EVENTS, b"transfer-encoding: chunked"))
        running.add(self)

    def step(self) -> None:
        """Send the next token."""
        text, self._count = text_of(self._count), self._count + 1
        ends = self._count == self._wanted
        if self._chat:
            if self._count == 1:
                self._send(self._chunk({"role": "assistant", "content": ""}))
            self._send(self._chunk({"content": text}))
            if ends:
                self._send(self._chunk({}, "length"))
        else:
            reason = {"type": "length", "length": self._wanted} if ends else None
            meta = {"id": self._rid, "finish_reason": reason, "prompt_tokens": self._prompt}
            meta |= {"weight_version": "default", "num_retractions": 0, "reasoning_tokens": 0}
            meta |= {"completion_tokens": self._count, "cached_tokens": 0}
            token = FIRST_WORD + self._count % 1000
            self._send({"text": text, "output_ids": [token], "meta_info": {**meta, "dp_rank": None}})
        if ends:
            self._transport.write(END)
            running.discard(self)

    def _chunk(self, delta: dict[str, str], reason: str | None = None) -> dict[str, Any]:
        choice = {"index": 0, "delta": {"reasoning_content": None, **delta}, "logprobs": None, "finish_reason": reason}
        whole = {"id": self._rid, "object": "chat.completion.chunk", "created": 1798000000, "model": "model"}
        return {**whole, "choices": [{**choice, "matched_stop": None}]}

    def _send(self, event: dict[str, Any]) -> None:
        made = msgspec.json.encode(event)
        self._transport.write(b"%x\r\ndata: %b\n\n\r\n" % (len(made) + 8, made))


async def main(port: int, model: str) -> None:
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: Connection(model), "127.0.0.1", port, backlog=2048)
    due = loop.time()
    while True:
        due += PACE
        await asyncio.sleep(max(0, due - loop.time()))
        for connection in list(running):
            connection.step()


if __name__ == "__main__":
    uvloop.run(main(int(sys.argv[1]), sys.argv[2]))
