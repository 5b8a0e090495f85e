"""Who has sent a response. The bodies are those of SGLang's APIs and of common proxies."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.fleet import GIVEN_BACK
from sglang_kevlar.http_common.error_formats import Framing, error_body
from sglang_kevlar.router.workers.senders import Sender, sender_of

CHAT = "/v1/chat/completions"


@pytest.mark.parametrize(
    ("path", "status", "body", "sender"),
    [
        (CHAT, 200, b'{"choices":[{"message":{"content":"<html>"}}]}', Sender.WORKER),
        (CHAT, 200, b'data: {"choices":[]}\n\n', Sender.WORKER),
        ("/v1/loads", 200, b"{}", Sender.WORKER),
        (CHAT, 200, b"\n<!DOCTYPE html>", Sender.PROXY),
        (CHAT, 200, b'{"status":"ok"}', Sender.UNCERTAIN),
        ("/plugin/page", 200, b"<html>", Sender.UNCERTAIN),
        (CHAT, 302, b"", Sender.PROXY),
        (f"{CHAT}/", 307, b"", Sender.UNCERTAIN),
        (CHAT, 404, b"", Sender.PROXY),
        ("/v1/embeddings", 404, b"404 page not found", Sender.PROXY),
        ("/v1/embeddings", 404, b'{"error_msg":"404 Route Not Found"}', Sender.PROXY),
        ("/v1/messages", 404, b'{"detail":"Not Found"}', Sender.UNCERTAIN),
        ("/v1/responses", 404, b'{"error":{"message":"Response with id r not found."}}', Sender.UNCERTAIN),
        ("/v1/tokenize", 404, b"<html>", Sender.UNCERTAIN),
        (CHAT, 503, b"no healthy upstream", Sender.PROXY),
        (CHAT, 503, b'{"message":"failure to get a peer from the ring-balancer"}', Sender.PROXY),
        (CHAT, 503, b'{"object":"error","message":"The request queue is full."}', Sender.WORKER),
        ("/health_generate", 503, b"", Sender.UNCERTAIN),
        (CHAT, 413, b"<html>", Sender.WORKER),
    ],
)
def test_sender_of_a_response(path: str, status: int, body: bytes, sender: Sender) -> None:
    assert sender_of(path, status, body) is sender


@pytest.mark.parametrize("framing", Framing)
@pytest.mark.parametrize("failure", [GIVEN_BACK, Failure(404, "no such response", "invalid")], ids=["503", "404"])
def test_no_error_of_our_own_server_is_taken_for_a_proxys(framing: Framing, failure: Failure) -> None:
    assert sender_of(CHAT, failure.status, error_body(framing, failure)) is not Sender.PROXY
