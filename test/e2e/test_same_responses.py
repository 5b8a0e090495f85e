"""A server gives the responses that an unmodified SGLang server gives."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.ports import free_port
from kevlar_testing.release_lines import needs_1_0_2

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_1_0_2("it uses request fields of that release")]

#: JSON has several ways to write some of these characters
TEXT = 'a "b" \\ / %s\t\x7f\u2028 é 你好 call 12-34-56 now'
SPELLED = {"regex": re.escape(TEXT), "temperature": 0}


@pytest.fixture(scope="module")
def servers(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Server, SglangWorker]]:
    logs = tmp_path_factory.mktemp("same")
    stock = SglangWorker(models / "llama-f32", free_port(), logs / "stock")
    try:
        with Server(models / "llama-f32", logs / "ours", "--journal-interval", "1") as ours:
            stock.wait_ready()
            yield ours, stock
    finally:
        stock.stop()


def both(servers: tuple[Server, SglangWorker], path: str, body: dict[str, Any]) -> list[httpx.Response]:
    return [httpx.post(server.url + path, json=body, timeout=120).raise_for_status() for server in servers]


@pytest.mark.parametrize("no_stop_trim", [False, True])
@pytest.mark.parametrize("stop", [{"stop_regex": r"\d\d-\d\d-\d"}, {"stop": "34-5"}], ids=["regex", "string"])
def test_response_is_cut_at_the_same_place(servers: Any, stop: dict[str, str], no_stop_trim: bool) -> None:
    body = {"text": "Say: ", "sampling_params": {**SPELLED, **stop, "no_stop_trim": no_stop_trim}}
    ours, stock = (response.json() for response in both(servers, "/generate", body))
    assert stock["meta_info"]["finish_reason"]["matched"] in stop.values()
    assert ours["text"] == stock["text"]
    assert ours["meta_info"]["finish_reason"] == stock["meta_info"]["finish_reason"]
    assert ours["meta_info"].keys() == stock["meta_info"].keys()


@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions"])
def test_stream_has_the_same_bytes(servers: Any, path: str) -> None:
    prompt = {"messages": [{"role": "user", "content": "Say"}]} if "chat" in path else {"prompt": "Say: "}
    body = {"model": "m", "rid": "r", "stream": True, "max_tokens": 99, **prompt, **SPELLED}
    ours, stock = (_frames_and_text(response.content) for response in both(servers, path, body))
    assert ours == stock


def _frames_and_text(stream: bytes) -> tuple[set[bytes], bytes]:
    """The events without their text, and all text as it was encoded. A busy server joins tokens into one event."""
    text = re.compile(rb'"(?:text|content)":"((?:[^"\\]|\\.)*)"')
    frames = re.sub(rb'"created":\d+', b"", text.sub(b"", stream))
    return set(frames.split(b"\n\n")), b"".join(text.findall(stream))


def test_sampling_logprobs_are_the_same(servers: Any) -> None:
    body = native("", stream=False, return_sampling_logprobs=True).body
    ours, stock = (response.json()["meta_info"] for response in both(servers, "/generate", body))
    assert ours["output_token_sampling_logprobs"] == pytest.approx(stock["output_token_sampling_logprobs"], abs=1e-4)
    assert len(ours["output_token_sampling_logprobs"]) == ours["completion_tokens"]


def test_stop_regex_ends_a_resumed_response_at_the_same_place(servers: Any) -> None:
    text = "one two three four five six seven eight nine ten " * 6
    sampling = {"regex": text + "12-34-56 now", "stop_regex": r"\d\d-\d\d-\d", "max_new_tokens": 999}
    cases = [native("", stream, "Say: ", sampling={**sampling, "ignore_eos": False}) for stream in (True, False)]
    streamed, whole = through_a_kill(servers[0], cases)
    assert whole.texts == [text]
    assert streamed.texts[0].startswith(text)
