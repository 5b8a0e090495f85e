"""Reads the marks of responses on every API of a real server, with the official clients where there are some."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import anthropic
import httpx
import openai

from kevlar_testing.e2e.server import Server
from kevlar_testing.waiting import eventually

TOKENS = 12
MESSAGES: Any = [{"role": "user", "content": "Hello"}]


def check_each_api_has_the_mark(server: Server, kind: str) -> None:
    """The server marks all responses now."""
    found = {name: kind in marks for name, marks in (*_of_sdks(server.url), *_of_plain_http(server.url))}
    assert found == dict.fromkeys(found, True)


def marks_of_a_background_response(server: Server) -> dict[str, str]:
    with openai.OpenAI(base_url=f"{server.url}/v1", api_key="none", max_retries=0) as client:
        model = client.models.list().data[0].id
        created = client.responses.create(model=model, input="Hello", max_output_tokens=TOKENS, background=True)
        eventually(lambda: client.responses.retrieve(created.id).status not in ("queued", "in_progress"), 120)
        return getattr(client.responses.retrieve(created.id), "kevlar", {})


def _of_sdks(url: str) -> Iterator[tuple[str, dict[str, Any]]]:
    with (
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as of_openai,
        anthropic.Anthropic(base_url=url, api_key="none", max_retries=0) as of_anthropic,
    ):
        model = of_openai.models.list().data[0].id
        calls: dict[str, Any] = {
            "chat": (of_openai.chat.completions.create, {"messages": MESSAGES, "max_tokens": TOKENS}),
            "completions": (of_openai.completions.create, {"prompt": "Hello", "max_tokens": TOKENS}),
            "responses": (of_openai.responses.create, {"input": "Hello", "max_output_tokens": TOKENS}),
            "messages": (of_anthropic.messages.create, {"messages": MESSAGES, "max_tokens": TOKENS}),
        }
        for name, (create, fields) in calls.items():
            yield name, getattr(create(model=model, **fields), "kevlar", {})
            events = create(model=model, stream=True, **fields)
            *_, marks = {}, *(event.kevlar for event in events if hasattr(event, "kevlar"))
            yield f"{name}, streamed", marks
        with of_openai.chat.completions.stream(model=model, **calls["chat"][1]) as events:
            message = events.until_done().current_completion_snapshot.choices[0].message
            yield "chat, by the helper", getattr(message, "kevlar", {})
        with of_openai.responses.stream(model=model, **calls["responses"][1]) as events:
            yield "responses, by the helper", getattr(list(events)[-1].response, "kevlar", {})
        with of_anthropic.messages.stream(model=model, **calls["messages"][1]) as events:
            yield "messages, by the helper", getattr(events.get_final_message(), "kevlar", {})


def _of_plain_http(url: str) -> Iterator[tuple[str, dict[str, Any]]]:
    model = httpx.get(f"{url}/v1/models", timeout=120).json()["data"][0]["id"]
    options = {"model": model, "options": {"num_predict": TOKENS}}
    bodies = {
        "/generate": {"text": "Hello", "sampling_params": {"max_new_tokens": TOKENS}},
        "/api/generate": options | {"prompt": "Hello"},
        "/api/chat": options | {"messages": MESSAGES},
    }
    for path, body in bodies.items():
        for stream in (False, True):
            response = httpx.post(url + path, json=body | {"stream": stream}, timeout=120)
            *_, line = (line for line in response.text.splitlines() if line.endswith("}"))
            last = json.loads(line.removeprefix("data: "))
            yield f"{path}, stream={stream}", last.get("meta_info", last).get("kevlar", {})
    score = {"model": model, "query": "Hello", "items": ["a", "b"], "label_token_ids": [1, 2]}
    yield "/v1/score", httpx.post(f"{url}/v1/score", json=score, timeout=120).json().get("kevlar", {})
