"""The example request in the startup banner, which is logged when the server is ready."""

from __future__ import annotations

import json
import shlex
from types import SimpleNamespace

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.server.startup_banner import banner_text, local_url, log_startup_banner


def command_in(text: str) -> list[str]:
    return shlex.split(next(line for line in text.splitlines() if line.startswith("  curl ")))


def test_the_example_command_is_valid_shell() -> None:
    text = banner_text("http://127.0.0.1:1", "http://127.0.0.1:2/kevlar/", "/generate", {"text": "it's 你好"}, True)
    command = command_in(text)
    assert command[1] == "http://127.0.0.1:1/generate" and "Authorization: Bearer YOUR_API_KEY" in command
    assert json.loads(command[-1]) == {"text": "it's 你好"}
    assert text.endswith("http://127.0.0.1:2/kevlar/")


@pytest.mark.parametrize(
    ("host", "url"),
    [
        ("127.0.0.1", "http://127.0.0.1:5"),
        ("0.0.0.0", "http://127.0.0.1:5"),
        ("::", "http://[::1]:5"),
        ("fe80::1", "http://[fe80::1]:5"),
        ("gpu1", "http://gpu1:5"),
    ],
)
def test_the_url_is_usable_for_any_listen_address(host: str, url: str) -> None:
    assert local_url("http", host, 5) == url


@pytest.mark.parametrize(
    ("manager", "path"),
    [
        ({}, "/v1/chat/completions"),
        ({"tokenizer": SimpleNamespace(chat_template=None)}, "/v1/completions"),
        ({"tokenizer": None}, "/generate"),
        ({"is_generation": False}, "/v1/embeddings"),
    ],
)
def test_example_request_uses_a_route_that_the_model_supports(
    manager: dict, path: str, caplog: pytest.LogCaptureFixture
) -> None:
    usual = {"served_model_name": "m", "is_generation": True, "tokenizer": SimpleNamespace(chat_template="x")}
    server = SimpleNamespace(ssl_certfile="c", host="::", port=1, api_key=None)
    kevlar = KevlarArgs(admin_host="0.0.0.0", admin_port=2)
    with caplog.at_level("INFO"):
        log_startup_banner(
            server, kevlar, SimpleNamespace(**{**usual, **manager}), SimpleNamespace(chat_template_name=None)
        )
    assert command_in(caplog.text)[1] == f"https://[::1]:1{path}"
    assert "https://127.0.0.1:2/kevlar/" in caplog.text
