"""What a worker gets of a client's HTTP request, beside the tokens and sampling parameters."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

#: Headers that concern one connection only, or that an HTTP client writes itself.
OF_CONNECTION = frozenset(
    b"connection keep-alive proxy-connection transfer-encoding te trailer upgrade expect host content-length".split()
)
#: These describe the client's body, or the response that the client wants. The worker gets and sends other ones.
_OF_MESSAGE = (b"content-", b"accept", b"x-body-compressed", b"idempotency-key", b"last-event-id", b"x-kevlar-")


@dataclass(frozen=True, slots=True)
class ClientRequest:
    #: the request as SGLang's endpoint has parsed it; None if that is not known
    parsed: Any = None
    #: its id, if the client chose one
    rid: str | None = None
    headers: Iterable[tuple[bytes, bytes]] = ()

    def header_lines(self, has_own_key: bool) -> bytes:
        """The client's headers for a request to a worker. ``has_own_key``: the router sends a key of its own."""
        return b"".join(
            b"%b: %b\r\n" % (name, value)
            for name, value in self.headers
            if name not in OF_CONNECTION
            and not name.startswith(_OF_MESSAGE)
            and not (has_own_key and name == b"authorization")
        )
