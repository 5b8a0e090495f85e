"""What our router and a server with siblings tell each other about one request.

The router gives each attempt a secret, and says whether the request may have taken down another server. The server
says in its `SiblingReport` what it knows against the request, and whether the router should leave it there. Any client
can read that report, so it names an attempt by a digest, with which no client can speak for another's request.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote, unquote

import msgspec

from sglang_kevlar.pod_protocol.fault_report import FaultReport

#: The attempt's secret, and after it those of the words below that apply. The router forwards no client's header of
#: this name.
ATTEMPT_HEADER = b"x-kevlar-attempt"
_SUSPECT = b"suspect"
_ADAPTER = b"adapter="


class RouterAttempt(NamedTuple):
    secret: bytes
    #: whether another server has failed under the request, for no known cause
    is_suspect: bool = False
    #: The files that the router expects for the request's LoRA adapter; empty if any will do. It may not know yet that
    #: they were replaced, and a response must not continue with others.
    adapter_digest: str = ""

    @classmethod
    def of(cls, headers: Iterable[tuple[bytes, bytes]]) -> RouterAttempt | None:
        """None if the request is not from our router, or is from one that reads no `RequestReport`."""
        words = next((value.split() for name, value in headers if name == ATTEMPT_HEADER), None)
        if not words:
            return None
        digest = next((word.removeprefix(_ADAPTER) for word in words[1:] if word.startswith(_ADAPTER)), b"")
        return cls(words[0], _SUSPECT in words[1:], unquote(digest))

    @property
    def header_line(self) -> bytes:
        words = [self.secret]
        if self.is_suspect:
            words.append(_SUSPECT)
        if self.adapter_digest:
            words.append(_ADAPTER + quote(self.adapter_digest).encode())
        return b"%b: %b\r\n" % (ATTEMPT_HEADER, b" ".join(words))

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


class FrontendRequests(NamedTuple):
    """One frontend's part of the `SiblingReport`."""

    reports: dict[str, RequestReport]
    offered: list[str]
    faults: tuple[FaultReport, ...] = ()
    longest_pause_s: float | None = None
