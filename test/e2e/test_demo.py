"""The demo's real model, downloaded from the Hugging Face hub, completes a response although its group crashes."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.clients.kills import Watched
from kevlar_testing.conformance.client import EventReader
from kevlar_testing.e2e.server import Server
from sglang_kevlar import demo

pytestmark = pytest.mark.gate

QUESTION = {
    "model": "demo",
    "messages": [{"role": "user", "content": "What is the capital of France, and what is it known for?"}],
    "max_tokens": 32,
    "temperature": 0,
    "stream": True,
}


def ask(server: Server, kill: bool) -> str:
    text = ""
    with httpx.stream("POST", f"{server.url}/v1/chat/completions", json=QUESTION, timeout=120) as answer:
        for event in EventReader(answer):
            piece = event["choices"][0]["delta"].get("content") or ""
            if piece and kill:
                server.kill(server.serving_group())
                kill = False
            text += piece
    return text


def test_demo_model_responds_correctly_through_a_group_crash(tmp_path: Path) -> None:
    flag, folder, *flags = demo.flags()
    assert flag == "--model-path"
    with Server(Path(folder), tmp_path / "log", *flags) as server:
        baseline = ask(server, kill=False)
        assert "Paris" in baseline, baseline
        assert ask(server, kill=True) == baseline
        assert Watched.at(server.url).redirected() == 1
