"""Makes the mode of each request visible: in a response header, a metric and the status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Literal

from sglang_kevlar.observability.metrics import NoFailover, NoMetrics, RelayReason

Mode = Literal["token", "relay"]

#: the `Mode`
MODE_HEADER = b"x-kevlar-mode"
#: the `RelayReason`
REASON_HEADER = b"x-kevlar-relay-reason"
#: marks a response that a crash of its worker can cut off, with the `NoFailover`
UNPROTECTED_HEADER = b"x-kevlar-unprotected"


class ModeReport:
    def __init__(self, metrics: NoMetrics, coverage: Callable[[], object] = lambda: None) -> None:
        """``coverage``: returns what relay mode resumes on each API, for the status."""
        self._coverage = coverage
        self._metrics = metrics
        #: responses so far, by mode
        self.requests: Counter[str] = Counter(token=0, relay=0)
        #: responses so far that had no failover
        self.unprotected = 0

    def parsed(self) -> list[tuple[bytes, bytes]]:
        """Count a response in token mode. Returns its headers."""
        self.requests["token"] += 1
        self._metrics.router_request(None)
        return [(MODE_HEADER, b"token")]

    def relayed(self, reason: RelayReason, unprotected: NoFailover | None) -> list[tuple[bytes, bytes]]:
        """Count a response in relay mode. Returns its headers."""
        self.requests["relay"] += 1
        self._metrics.router_request(reason)
        headers = [(MODE_HEADER, b"relay"), (REASON_HEADER, reason.encode())]
        if unprotected is not None:
            self.unprotected += 1
            self._metrics.unprotected(unprotected)
            headers.append((UNPROTECTED_HEADER, unprotected.encode()))
        return headers

    def status(self, default: Mode, because: Mapping[str, str], other_release: str = "") -> dict[str, Any]:
        """A router's part of /kevlar/status.

        ``default``: the mode of most requests. ``because``: why request types are relayed. ``other_release``: how the
        workers' release differs from the router's. ``unprotected`` had these two first, and repeats them.
        """
        reasons = {"because": because, **({"other_release": other_release} if other_release else {})}
        return {
            "mode": {"default": default, "requests": dict(self.requests), **reasons},
            "relay_resume": self._coverage(),
            "unprotected": {"requests": self.unprotected, **reasons},
        }
