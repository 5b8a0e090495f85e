"""A client's HTTP request as a worker gets it, and the headers that the client gets back."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from starlette.types import Scope

from sglang_kevlar.pod_protocol.carried_record import RECORD_HEADER, RESUME_HEADER
from sglang_kevlar.pod_protocol.request_report import ATTEMPT_HEADER
from sglang_kevlar.router.workers.client_request import HOP_BY_HOP_HEADERS, end_to_end

Headers = Sequence[tuple[bytes, bytes]]

#: A carried record is between the router and its workers. A client can neither ask for one nor supply one.
_RECORD_HEADERS = frozenset([RECORD_HEADER, RESUME_HEADER])
#: Hop-by-hop headers, and those that the router's HTTP server writes itself, as for CORS (--cors-allowed-origins).
_OWN_HEADERS = _RECORD_HEADERS | frozenset(
    b"connection keep-alive transfer-encoding trailer date server access-control-allow-origin "
    b"access-control-allow-credentials access-control-expose-headers proxy-authenticate proxy-connection "
    b"upgrade".split()
)
#: A client has no say in what is held against its request. The events of a compressed stream could not be recorded.
_NOT_FORWARDED = HOP_BY_HOP_HEADERS | _RECORD_HEADERS | {ATTEMPT_HEADER, b"accept-encoding"}
#: the strings that a worker's pydantic models read as false
_FALSE_STRINGS = ("false", "f", "no", "n", "off", "0")


@dataclass(slots=True)
class HttpRequest:
    method: bytes
    #: the decoded path, without --fastapi-root-path
    path: str
    #: path and query as the client sent them, because a decoded path could name another route
    target: bytes
    headers: Headers
    body: bytes
    #: ``body``, parsed; empty unless it is a JSON object
    fields: dict[str, Any]

    @classmethod
    def of(cls, scope: Scope, body: bytes, fields: Any = None) -> HttpRequest:
        root = scope.get("root_path", "")
        target = scope["raw_path"]
        if root and target.startswith(f"{root}/".encode()):
            target = target[len(root.encode()) :]
        if not target.startswith(b"/"):  # a proxy in front of the worker could take the rest for a host
            target = b"/" + target
        if query := scope.get("query_string"):
            target += b"?" + query
        path, fields = scope["path"].removeprefix(root), fields if isinstance(fields, dict) else {}
        return cls(scope["method"].encode(), path, target, scope["headers"], body, fields)

    @property
    def is_streamed(self) -> bool:
        """Whether the request asks for a stream. Ollama's routes stream by default."""
        stream = self.fields.get("stream", self.path in ("/api/chat", "/api/generate"))
        return stream.lower() not in _FALSE_STRINGS if isinstance(stream, str) else bool(stream)

    def header_lines(self, has_own_key: bool) -> bytes:
        """The headers for a worker. ``has_own_key``: the router sends a key of its own."""
        return b"".join(
            b"%b: %b\r\n" % (name, value)
            for name, value in end_to_end(self.headers)
            if name not in _NOT_FORWARDED and not (has_own_key and name == b"authorization")
        )


def response_headers(of_worker: Headers, worker_url: str) -> Iterable[tuple[bytes, bytes]]:
    """The headers of a worker's response that the client gets. Redirects to that worker point to the router."""
    for name, value in end_to_end(of_worker):
        if name == b"location":
            value = _without_worker(value.decode("latin-1"), worker_url).encode("latin-1")
        if name not in _OWN_HEADERS and (name, value) != (b"vary", b"Origin"):
            yield name, value


def _without_worker(location: str, worker_url: str) -> str:
    worker, target = urlsplit(worker_url), urlsplit(location)
    if target.netloc != worker.netloc:
        return location
    path = "/" + target.path.removeprefix(worker.path).lstrip("/")
    return urlunsplit(("", "", path, target.query, target.fragment))
