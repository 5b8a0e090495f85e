"""Tells a worker's response from that of a proxy in front of it: an ingress, a sidecar or a login page. No I/O.

Status and body decide, because a proxy may replace any header. Where they could be either's, a poll
decides (`WorkerChannel.check_sender`).
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from sglang_kevlar.router.workers.faults import QUEUE_MESSAGES
from sglang_kevlar.router.workers.http import ServerConnection, message_of, parsed

#: Every release and every server of SGLang has these routes.
_GENERATION_MARKS = {"/generate": b'"meta_info"', "/v1/completions": b'"choices"', "/v1/chat/completions": b'"choices"'}
#: The routes that run the model, and what each of their responses contains.
_MODEL_MARKS = {
    **_GENERATION_MARKS,
    **dict.fromkeys(("/encode", "/classify"), b'"meta_info"'),
    **dict.fromkeys(("/v1/embeddings", "/v1/classify", "/v1/messages", "/v1/score"), b'"usage"'),
    **dict.fromkeys(("/api/chat", "/api/generate"), b'"done"'),
    "/v1/responses": b'"output"',
    "/v1/rerank": b'"score"',
}
#: With the routes that a resume calls. It has other means if a proxy does not forward them.
_MARKS = {
    **_MODEL_MARKS,
    "/v1/tokenize": b'"tokens"',
    "/v1/detokenize": b'"text"',
    "/v1/messages/count_tokens": b'"input_tokens"',
    "/parse_function_call": b'"calls"',
    "/separate_reasoning": b'"text"',
    "/v1/models": b'"data"',
}


class Sender(Enum):
    WORKER = auto()
    PROXY = auto()
    #: the worker, unless a proxy answers a poll too
    UNCERTAIN = auto()


def sender_of(path: str, status: int, body: bytes) -> Sender:
    """Who has sent a whole response to a request for ``path``.

    `Sender.WORKER` also stands for the statuses that mean the same whoever sends them (`faults.of_status`).
    """
    if status == 200:
        return _of_success(path, body)
    if status == 404:
        return _of_not_found(path, body)
    if status == 503:
        return _of_unavailable(path, body)
    if 200 < status < 400:  # SGLang redirects a path with a trailing slash
        return Sender.PROXY if path in _MODEL_MARKS else Sender.UNCERTAIN
    return Sender.WORKER


def is_document(connection: ServerConnection) -> bool:
    """Whether a response is a page, a JSON value or a short text, which SGLang does not send in place of a stream."""
    headers = dict(connection.headers)
    content_type = headers.get(b"content-type", b"")
    is_short_text = content_type.startswith(b"text/plain") and b"content-length" in headers
    return is_short_text or content_type.startswith((b"text/html", b"application/json"))


def _of_success(path: str, body: bytes) -> Sender:
    if body[:64].lstrip().startswith(b"<"):
        return Sender.PROXY if path in _MODEL_MARKS else Sender.UNCERTAIN
    mark = _MARKS.get(path)
    # A later release may write its responses differently, so a missing mark proves nothing.
    return Sender.WORKER if mark is None or body.rfind(mark) >= 0 else Sender.UNCERTAIN


def _of_not_found(path: str, body: bytes) -> Sender:
    content = parsed(body)
    may_lack_route = not body or content == {"detail": "Not Found"}
    if may_lack_route:
        return Sender.PROXY if path in _GENERATION_MARKS else Sender.UNCERTAIN
    return Sender.PROXY if path in _MODEL_MARKS and not _has_error_format(content) else Sender.UNCERTAIN


def _of_unavailable(path: str, body: bytes) -> Sender:
    content = parsed(body)
    if not _has_error_format(content):
        return Sender.UNCERTAIN if path.startswith("/health") else Sender.PROXY  # SGLang's health check has no body
    return Sender.WORKER if message_of(content, 503).startswith(QUEUE_MESSAGES) else Sender.UNCERTAIN


def _has_error_format(content: Any) -> bool:
    """Whether one of SGLang's APIs writes its errors like that. Some gateways do too."""
    return isinstance(content, dict) and ("error" in content or "detail" in content or content.get("object") == "error")
