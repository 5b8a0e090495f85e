"""What is forwarded to a worker from a client's HTTP request, besides the tokens and sampling parameters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

#: Hop-by-hop headers, and headers that an HTTP client writes itself.
HOP_BY_HOP_HEADERS = frozenset(
    b"connection keep-alive proxy-connection proxy-authorization transfer-encoding te trailer upgrade expect host "
    b"content-length".split()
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


def end_to_end(headers: Sequence[tuple[bytes, bytes]]) -> Sequence[tuple[bytes, bytes]]:
    """``headers`` without those that ``Connection`` names, which apply to one hop (RFC 9110, section 7.6.1)."""
    named = {word.strip() for name, value in headers if name == b"connection" for word in value.lower().split(b",")}
    return [header for header in headers if header[0] not in named] if named else headers


@dataclass(frozen=True, slots=True)
class ClientRequest:
    #: The request as SGLang's endpoint parsed it; None if unknown.
    parsed: Any = None
    #: The request id, if the client chose one.
    rid: str | None = None
    headers: Sequence[tuple[bytes, bytes]] = ()
    path: str = ""

    def header_lines(self, has_own_key: bool) -> bytes:
        """The client's headers for a request to a worker. ``has_own_key``: the router sends a key of its own."""
        return b"".join(
            b"%b: %b\r\n" % (name, value)
            for name, value in end_to_end(self.headers)
            if name not in HOP_BY_HOP_HEADERS
            and not name.startswith(_NOT_FORWARDED_PREFIXES)
            and not (has_own_key and name == b"authorization")
        )
