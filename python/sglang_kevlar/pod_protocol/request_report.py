"""What our router and a server with siblings tell each other about one request.

The router gives each attempt a secret, and says whether the request may have taken down another server. The server
says in its `SiblingReport` what it knows against the request, and whether the router should leave it there. Any client
can read that report, so it names an attempt by a digest, with which no client can speak for another's request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

#: The attempt's secret, and after it `_SUSPECT` if that applies. The router forwards no client's header of this name.
ATTEMPT_HEADER = b"x-kevlar-attempt"
_SUSPECT = b"suspect"


class RouterAttempt(NamedTuple):
    secret: bytes
    #: whether another server has failed under the request, for no known cause
    is_suspect: bool = False

    @classmethod
    def of(cls, headers: Iterable[tuple[bytes, bytes]]) -> RouterAttempt | None:
        """None if the request is not from our router, or is from one that reads no `RequestReport`."""
        words = next((value.split() for name, value in headers if name == ATTEMPT_HEADER), None)
        return cls(words[0], _SUSPECT in words[1:]) if words else None

    @property
    def header_line(self) -> bytes:
        value = b"%b %b" % (self.secret, _SUSPECT) if self.is_suspect else self.secret
        return b"%b: %b\r\n" % (ATTEMPT_HEADER, value)

    @property
    def name(self) -> str:
        """Its key in `SiblingReport.requests`."""
        return hashlib.blake2b(self.secret, digest_size=8).hexdigest()


class RequestReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """Routers and servers are upgraded separately, so a new field needs a default."""

    #: whether this server's replica or a lender has failed or stalled under the request, for no known cause
    is_suspect: bool = False
    #: Whether it may have taken down two servers. It then waits for its trial here, and no third one may get it.
    is_quarantined: bool = False
    #: While a lender has it, and has not stalled: how many tokens it has generated on this server and its lenders.
    lent_tokens: int | None = None
