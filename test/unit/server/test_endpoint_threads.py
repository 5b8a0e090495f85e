"""SGLang's endpoints with long requests: the responses are the same, but are prepared in a thread."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.upstream_app import REGULAR_END, StubManager, serving
from sglang_kevlar.server import schema_cache, tokenizer_threads
from sglang_kevlar.streams.resumable.registry import ResumableStreams

LONG = "some words " * 1000
MESSAGES = [{"role": "user", "content": LONG}]
ASKED = {
    "/tokenize": {"model": "m", "prompt": LONG},
    "/v1/tokenize": {"model": "m", "prompt": [LONG, "short"], "add_special_tokens": False},
    "/detokenize": {"model": "m", "tokens": [300] * 5000},
    "/v1/messages/count_tokens": {"model": "m", "messages": MESSAGES},
}
GENERATED = {
    "/v1/chat/completions": {"model": "m", "messages": MESSAGES},
    "/v1/messages": {"model": "m", "messages": MESSAGES, "max_tokens": 9},
    "/v1/responses": {"model": "m", "input": LONG},
    "/api/chat": {"model": "m", "messages": MESSAGES},
}


class Manager(StubManager):
    """A stub with a real tokenizer, which records the threads that use the tokenizer and the submitted prompts."""

    tokenizer = tokenizer_threads.ThreadLocalTokenizer()

    def __init__(self, tokenizer: Any) -> None:
        super().__init__()
        self.tokenizer = tokenizer
        self.model_config.context_len = self.context_len = self.max_req_input_len = 1 << 20
        self.allow_auto_truncate = False
        self.processor = self.async_dynamic_batch_tokenizer = None
        self.threads: set[threading.Thread] = set()
        self.prompts: list[Any] = []
        for name in ("encode", "decode", "apply_chat_template"):
            self._note(tokenizer, name)

    def _note(self, tokenizer: Any, name: str) -> None:
        function = getattr(type(tokenizer), name)

        def noted(*args: Any, **kwargs: Any) -> Any:
            self.threads.add(threading.current_thread())
            return function(self.tokenizer, *args, **kwargs)

        setattr(tokenizer, name, noted)

    async def generate_request(self, obj: Any, request: Any = None) -> Any:
        self.prompts.append(obj.text or obj.input_ids)
        async for output in super().generate_request(obj, request):
            yield output


@pytest.fixture(scope="module")
def served(models: Path) -> Iterator[tuple[Any, Manager]]:
    from sglang.srt.entrypoints.openai.serving_tokenize import OpenAIServingDetokenize, OpenAIServingTokenize
    from transformers import AutoTokenizer

    from sglang_kevlar.server import endpoint_threads

    endpoint_threads.install()
    schema_cache.install()
    manager = Manager(AutoTokenizer.from_pretrained(models / "llama-f32"))
    with serving(manager, ResumableStreams(60, 1 << 20)) as app:
        app.state.openai_serving_tokenize = OpenAIServingTokenize(manager, None)
        app.state.openai_serving_detokenize = OpenAIServingDetokenize(manager)
        # SGLang reads this attribute before the tokenizer's template.
        app.state.openai_serving_chat.template_manager.python_chat_template = None
        yield app, manager


def post(served: tuple[Any, Manager], path: str, body: Any, *, threads: bool) -> httpx.Response:
    from sglang_kevlar.server.long_prompts import LongPrompts

    app, manager = served
    manager.threads.clear()
    manager.prompts.clear()
    # Without LongPrompts, SGLang's endpoints behave as upstream's do.
    manager.long_prompts = LongPrompts(manager) if threads else SimpleNamespace()

    async def request() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://x") as client:
            return await client.post(path, json=body)

    return run_with_io(request())


@pytest.mark.parametrize("path", ASKED)
def test_long_tokenize_requests_run_in_a_thread(served: Any, path: str) -> None:
    manager = served[1]
    upstreams = post(served, path, ASKED[path], threads=False)
    assert manager.threads == {threading.main_thread()}
    ours = post(served, path, ASKED[path], threads=True)
    assert manager.threads
    assert threading.main_thread() not in manager.threads
    assert (ours.status_code, ours.json()) == (200, upstreams.json())


@pytest.mark.parametrize("path", GENERATED)
@pytest.mark.parametrize("stream", [False, True])
def test_long_conversations_are_rendered_in_a_thread(served: Any, path: str, stream: bool) -> None:
    manager = served[1]
    upstreams = post(served, path, {**GENERATED[path], "stream": stream}, threads=False)
    expected = list(manager.prompts)
    ours = post(served, path, {**GENERATED[path], "stream": stream}, threads=True)
    assert manager.threads
    assert threading.main_thread() not in manager.threads
    assert manager.prompts == expected
    assert ours.status_code == upstreams.status_code == 200
    if stream:
        ends = [end for prefix, end in REGULAR_END.items() if path.startswith(prefix)] or ["[DONE]"]
        assert ends[0] in ours.text


def test_later_turns_of_a_request_are_converted_anew() -> None:
    """A chat with web search makes another request for each turn."""
    from sglang_kevlar.server.endpoint_threads import _converted

    converted: list[list[str]] = []
    serving = SimpleNamespace(_validate_request=lambda _: None)
    serving._convert_to_internal_request = lambda request, _: converted.append(request) or len(converted)
    first, second = ["question"], ["question", "search results"]
    cached = tokenizer_threads.finished(_converted, serving, first, None)
    assert [cached._convert_to_internal_request(each, None) for each in (first, second)] == [1, 2]
    assert converted == [first, second]


def test_a_conversation_that_does_not_fit_gets_sglangs_error_message(served: Any) -> None:
    manager = served[1]
    manager.model_config.context_len = manager.max_req_input_len = 1000
    try:
        response = post(served, "/v1/chat/completions", GENERATED["/v1/chat/completions"], threads=True)
    finally:
        manager.model_config.context_len = manager.max_req_input_len = 1 << 20
    assert response.status_code == 400
    assert re.search(r"\(\d{4} tokens\) (is longer than|exceeds) the .* length \(1000 ", response.text)
    assert not manager.prompts


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages"])
def test_an_invalid_long_request_gets_sglangs_error(served: Any, path: str) -> None:
    for wrong in (
        {"messages": [{"role": "user", "content": LONG}], "tool_choice": "required", "tools": []},
        {"messages": [{"role": "user", "content": LONG}], "max_tokens": -1},
    ):
        body = {"model": "m", "max_tokens": 5, **wrong}
        upstreams, ours = (post(served, path, body, threads=threads) for threads in (False, True))
        texts = [re.sub(r'"(created|id)":[^,]*', "", response.text) for response in (ours, upstreams)]
        assert (ours.status_code, texts[0]) == (upstreams.status_code, texts[1])


@pytest.mark.parametrize("path", [*ASKED, *GENERATED])
def test_text_beyond_the_threads_capacity_is_refused(served: Any, path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokenizer_threads, "MAX_PENDING_CHARS", 1)
    run = tokenizer_threads.TokenizerThreads.run

    async def full(threads: Any, *args: Any, **options: Any) -> Any:
        threads._characters = 1
        return await run(threads, *args, **options)

    monkeypatch.setattr(tokenizer_threads.TokenizerThreads, "run", full)
    response = post(served, path, {**ASKED, **GENERATED}[path], threads=True)
    assert response.status_code == 503
    assert "busy with long texts" in response.text
    # The code that renders for this endpoint does not know the HTTP request.
    assert "retry-after" in response.headers or path == "/v1/responses"


def tools(number: int, name: str = "") -> list[dict[str, Any]]:
    schemas = ({"type": "object", "properties": {f"{name}{i}": {"type": "string"}}} for i in range(number))
    return [{"type": "function", "function": {"name": f"f{i}", "parameters": each}} for i, each in enumerate(schemas)]


def test_schemas_of_tools_are_checked_once_and_in_a_thread(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[threading.Thread] = []
    check = schema_cache.Draft202012Validator.check_schema

    def noted(schema: Any) -> None:
        checked.append(threading.current_thread())
        check(schema)

    monkeypatch.setattr(schema_cache, "Draft202012Validator", SimpleNamespace(check_schema=noted))
    body = {"model": "m", "messages": [{"role": "user", "content": "a"}], "tools": tools(3, "mine")}
    for _ in range(2):
        assert post(served, "/v1/chat/completions", body, threads=True).status_code == 200
        assert len(checked) == 3 and threading.main_thread() not in checked


def test_invalid_tool_schema_is_refused_each_time(served: Any) -> None:
    wrong = [*tools(30), {"type": "function", "function": {"name": "g", "parameters": {"type": "nothing"}}}]
    for _ in range(2):
        body = {"model": "m", "messages": [{"role": "user", "content": "a"}], "tools": wrong}
        response = post(served, "/v1/chat/completions", body, threads=True)
        assert response.status_code == 400 and "Tool 30 function has invalid 'parameters' schema" in response.text


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/completions", {"prompt": ["a"] * 200}),
        ("/v1/completions", {"prompt": ["a", "b"], "n": 100}),
    ],
)
def test_a_response_with_many_choices_is_built_in_a_thread(served: Any, path: str, body: Any, fails: bool) -> None:
    app, manager = served
    built: list[threading.Thread] = []

    async def outputs(obj: Any, outcome: Any) -> Any:
        if fails:
            raise ValueError("no room for so many")
        answers = [manager._output(number % 4, {"type": "stop", "matched": None}) for number in range(200)]
        yield answers

    def note(serving: Any, name: str) -> None:
        build = getattr(type(serving), name)
        setattr(
            serving,
            name,
            lambda *args, **more: (built.append(threading.current_thread()), build(serving, *args, **more))[1],
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(manager, "outputs", outputs)
        for endpoint, name in (
            (app.state.openai_serving_completion, "_build_completion_response"),
            (app.state.openai_serving_chat, "_build_chat_response"),
        ):
            note(endpoint, name)
        upstreams = post(served, path, {"model": "m", **body}, threads=False)
        assert fails or built == [threading.main_thread()], upstreams.text
        built.clear()
        ours = post(served, path, {"model": "m", **body}, threads=True)
        assert fails or (len(built) == 1 and built != [threading.main_thread()])
        for endpoint in (app.state.openai_serving_completion, app.state.openai_serving_chat):
            for name in ("_build_completion_response", "_build_chat_response"):
                vars(endpoint).pop(name, None)
    texts = [re.sub(r'"(created|id)":[^,]*', "", response.text) for response in (ours, upstreams)]
    assert texts[0] == texts[1] and ours.status_code == upstreams.status_code == (400 if fails else 200)
    assert fails or len(ours.json()["choices"]) == 200
