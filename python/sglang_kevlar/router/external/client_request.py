"""What is forwarded to a worker from a client's HTTP request, besides the tokens and sampling parameters."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

#: Hop-by-hop headers, and headers that an HTTP client writes itself.
HOP_BY_HOP_HEADERS = frozenset(
    b"connection keep-alive proxy-connection transfer-encoding te trailer upgrade expect host content-length".split()
)
#: These describe the client's body or the response that the client wants. The worker's request and response differ.
_NOT_FORWARDED_PREFIXES = (
    b"content-",
    b"accept",
    b"x-body-compressed",
    b"idempotency-key",
    b"last-event-id",
    b"x-kevlar-",
)


@dataclass(frozen=True, slots=True)
class ClientRequest:
    #: The request as SGLang's endpoint parsed it; None if unknown.
    parsed: Any = None
    #: The request id, if the client chose one.
    rid: str | None = None
    headers: Iterable[tuple[bytes, bytes]] = ()

    def header_lines(self, has_own_key: bool) -> bytes:
        """The client's headers for a request to a worker. ``has_own_key``: the router sends a key of its own."""
        return b"".join(
            b"%b: %b\r\n" % (name, value)
            for name, value in self.headers
            if name not in HOP_BY_HOP_HEADERS
            and not name.startswith(_NOT_FORWARDED_PREFIXES)
            and not (has_own_key and name == b"authorization")
        )
