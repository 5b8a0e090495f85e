"""Unmodified clients get the responses of a failure-free run although their worker group crashes.

Each program runs once as a baseline, and again with a rank killed at a random moment.
docs/guides/clients.md lists them.

    ./scripts/test test/clients/test_clients.py -m "slow or not slow"
"""

from __future__ import annotations

import json
import shutil
import subprocess
import zlib
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.clients import anthropic_programs, language_programs, openai_programs, server_flags
from kevlar_testing.clients.kills import Watched, assert_same_output_after_kill
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate

SERVER_FLAGS = server_flags.SERVER_FLAGS


@pytest.fixture(scope="module")
def server(shared_server: Server) -> Server:
    return shared_server


@pytest.fixture(scope="module")
def watched(server: Server) -> Watched:
    return Watched.at(server.url)


def seed(name: str) -> int:
    return zlib.crc32(name.encode())


#: Programs that differ little from another program of the same client.
SLOW = {"completions", "tools", "json_schema", "responses", "choices"}


def names(programs: dict[str, Any], **marks: pytest.MarkDecorator) -> list[Any]:
    marks |= dict.fromkeys(SLOW, pytest.mark.slow)
    return [pytest.param(name, marks=marks.get(name, ())) for name in programs]


@pytest.mark.parametrize("name", names(openai_programs.PROGRAMS))
def test_openai_sdk_survives_a_kill(server: Server, watched: Watched, name: str) -> None:
    assert_same_output_after_kill(watched, lambda: openai_programs.PROGRAMS[name](server.url), seed(name))


@pytest.mark.parametrize("name", names(anthropic_programs.PROGRAMS))
def test_anthropic_sdk_survives_a_kill(server: Server, watched: Watched, name: str) -> None:
    assert_same_output_after_kill(watched, lambda: anthropic_programs.PROGRAMS[name](server.url), seed(name))


@pytest.mark.parametrize("name", names(language_programs.PROGRAMS, gen=pytest.mark.feature_kill("clients")))
def test_frontend_language_survives_a_kill(server: Server, watched: Watched, name: str) -> None:
    language_programs.sgl.set_default_backend(language_programs.sgl.RuntimeEndpoint(server.url))
    try:
        assert_same_output_after_kill(watched, language_programs.PROGRAMS[name], seed(name))
    finally:
        language_programs.sgl.set_default_backend(None)


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
@pytest.mark.parametrize("stream", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["stream", "whole"])
def test_curl_survives_a_kill(server: Server, watched: Watched, stream: bool) -> None:
    body = {"text": "def main():", "stream": stream}
    body["sampling_params"] = {"temperature": 0, "max_new_tokens": 300, "ignore_eos": True}

    def curl() -> Any:
        command = ["curl", "-sSN", "--http2", "--fail", "--max-time", "60", "-H", "Content-Type: application/json"]
        command += ["-d", json.dumps(body), server.url + "/generate"]
        said = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        if stream:
            *events, last = [line.removeprefix("data: ") for line in said.splitlines() if line]
            assert last == "[DONE]"
            counts = [len(json.loads(event)["output_ids"]) for event in events]
            assert counts == sorted(set(counts)) and counts[-1] == 300, events[-1][-600:]
            said = events[-1]
        answer = json.loads(said)
        return answer["text"], answer["output_ids"], answer["meta_info"]["finish_reason"]

    assert_same_output_after_kill(watched, curl, seed(f"curl {stream}"))


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("javac") is None, reason="no JDK is installed")
def test_java_client_with_default_settings_survives_a_kill(server: Server, watched: Watched) -> None:
    body = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "stream": True}
    body |= {"temperature": 0, "max_tokens": 300, "ignore_eos": True}
    program = Path(__file__).with_name("programs") / "StreamChat.java"

    def java() -> str:
        command = ["java", "-Dfile.encoding=UTF-8", program, f"{server.url}/v1/chat/completions", json.dumps(body)]
        *events, last = subprocess.run(command, capture_output=True, check=True, timeout=120).stdout.splitlines()
        assert last == b"[DONE]" and json.loads(events[-1])["choices"][0]["finish_reason"] == "length"
        return "".join(json.loads(event)["choices"][0]["delta"].get("content") or "" for event in events)

    assert_same_output_after_kill(watched, java, seed("java"))
