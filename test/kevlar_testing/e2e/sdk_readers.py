"""Reads a recorded stream with the stream helpers of OpenAI's and Anthropic's SDKs."""

from __future__ import annotations

from typing import Any

import anthropic
import httpx
import httpx2
import openai

_CHAT: Any = [{"role": "user", "content": "Hi"}]


def read_with_sdk(path: str, stream: bytes) -> Any:
    """The final object that the SDK's stream helper builds from the events."""
    sdk = anthropic if path == "/v1/messages" else openai
    http = httpx if issubclass(sdk.DefaultHttpxClient, httpx.Client) else httpx2
    response = http.Response(200, content=stream, headers={"Content-Type": "text/event-stream"})
    options = {"api_key": "none", "http_client": http.Client(transport=http.MockTransport(lambda _: response))}
    if path == "/v1/messages":
        with anthropic.Anthropic(**options).messages.stream(model="model", messages=_CHAT, max_tokens=1) as events:
            return events.get_final_message()
    if path == "/v1/chat/completions":
        with openai.OpenAI(**options).chat.completions.stream(model="model", messages=_CHAT) as events:
            return events.get_final_completion()
    with openai.OpenAI(**options).responses.stream(model="model", input=_CHAT) as events:
        return list(events)[-1].response
