"""Which hosts the metrics name. Nothing here does I/O or reads a clock.

Failures are counted by host, and not joined to it by group: a router forgets a lost pod's group, maybe before the next
scrape, and gives its id to a pod on another node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple

#: A host's series stay this long after its last group has gone, so that Prometheus sees its last failure.
SHOWN_AFTER_LEAVING_S = 900.0
#: Further hosts get an empty name, because prometheus_client's multiprocess mode never frees a series.
MAX_HOSTS = 4096


class HostLabels(NamedTuple):
    host: str
    #: Only one server counts a local replica's failure, but every frontend and router that uses a remote one does.
    replica: Literal["local", "remote"]


class KnownHosts:
    def __init__(self) -> None:
        self.of_group: dict[int, HostLabels] = {}
        #: the hosts that have a group, or recently had one
        self.shown: set[str] = set()
        #: when each host last had a group (monotonic time)
        self._seen_at: dict[str, float] = {}

    def update(self, groups: Iterable[Mapping[str, Any]], now: float) -> None:
        """``groups``: as in the status."""
        self.of_group = {}
        for group in groups:
            host = group["host"] or ""
            if host not in self._seen_at and len(self._seen_at) >= MAX_HOSTS:
                host = ""
            self._seen_at[host] = now
            self.of_group[group["id"]] = HostLabels(host, "local" if group["link"] == "local" else "remote")
        self.shown = {host for host, seen_at in self._seen_at.items() if now - seen_at <= SHOWN_AFTER_LEAVING_S}
