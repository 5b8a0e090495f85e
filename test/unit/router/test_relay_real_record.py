"""The router and a pod's real frontend agree on the record. The pod's worker group and its crashes are simulated."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from kevlar_testing.fakes.relay_world import UNPROTECTED, CrashError, respond_with, router, worker
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write
from kevlar_testing.fakes.scripted_pod import ScriptedPod, scripted_pod
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD, RECORD_HEADER, VERSION

pytestmark = [pytest.mark.gate, pytest.mark.io]

TOKENS = 40
CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": TOKENS}
REQUESTS: dict[str, dict[str, Any]] = {
    "/generate": {"text": "hi", "sampling_params": {"max_new_tokens": TOKENS}},
    "/v1/completions": {"model": "m", "prompt": "hi", "max_tokens": TOKENS},
    "/v1/chat/completions": CHAT | {"presence_penalty": 1},
    "/v1/messages": CHAT,
    "/v1/responses": {"model": "m", "input": "hi", "max_output_tokens": TOKENS},
    "/api/generate": {"model": "m", "prompt": "hi", "options": {"num_predict": TOKENS}},
}


@pytest.fixture(scope="module")
def pod(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedPod]:
    with scripted_pod(models / "llama-f32", tmp_path_factory.mktemp("run")) as running:
        yield running


def in_front_of(pod: ScriptedPod, last_words: list[bytes]):
    """A worker's script that passes a stream through, and crashes after the next of ``last_words``."""

    async def respond(asked: ReceivedRequest, write: Write) -> None:
        if RECORD_HEADER.decode() not in asked.headers:  # so that only a record can resume a stream
            return await respond_with(400)(asked, write)
        last_word = last_words.pop(0) if last_words else None
        headers = "".join(f"{name}: {value}\r\n" for name, value in (asked.headers | {"connection": "close"}).items())
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(pod.url).port)
        try:
            writer.write(f"POST {asked.path} HTTP/1.1\r\n{headers}\r\n".encode() + asked.body)
            passed = b""
            while data := await reader.read(64 if last_word else 1 << 16):
                await write(data)
                passed += data
                if last_word and last_word in passed:
                    await reader.read()  # the one pod would refuse a record whose stream it still runs
                    await asyncio.sleep(0.02)
                    raise CrashError
        finally:
            writer.close()

    return respond


@pytest.mark.parametrize("path", REQUESTS)
async def test_a_stream_that_is_cut_twice_has_each_token_once(pod: ScriptedPod, path: str) -> None:
    script, info = in_front_of(pod, [b" w10", b" w25"]), {OFFER_FIELD: VERSION, "incremental_streaming_output": False}
    async with (
        worker(script, **info) as a,
        worker(script, **info) as b,
        worker(script, **info) as c,
        router(a, b, c) as ours,
    ):
        response = await ours.ask_by_socket(path, REQUESTS[path] | {"stream": True})
        failovers = (await ours.ask("/kevlar/status", method="GET")).json()["failovers"]
    assert [each["redirected"] for each in failovers] == [1, 1]
    assert not re.search(r"(?m)^k:|approximate|error\": ?\{", response.text) and UNPROTECTED not in response.headers
    if path == "/generate":  # each event repeats the earlier ones
        words = re.findall(r" w(\d+)", response.text.split("\n\n")[-3])
    else:  # the Responses API repeats the text at its end, and Ollama's omits the last step
        words = re.findall(r" w(\d+)", response.text.partition("output_text.done")[0])
    assert [*map(int, words)] == [*range(len(words))] and len(words) > 25
    assert len(words) == TOKENS or path == "/api/generate"
