"""Decides which external workers have the present files of a LoRA adapter.

SGLang stops listing an adapter that was evicted or unloaded. In both cases it loads the adapter again from its last
path when a request names it, so a worker that once had a name may answer with files that were replaced since. Our own
servers say which of the two has happened (`pod_protocol.adapter_report`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from typing import NamedTuple, TypeVar

from sglang_kevlar.pod_protocol.adapter_report import AdapterChange, AdapterReport, forget_old_unloads

#: So many of a worker's adapters are remembered although it no longer lists them.
MAX_UNLISTED_ADAPTERS = 10_000

#: the end of SGLang's errors, which lists all adapters of a worker
_LIST_OF_ADAPTERS = re.compile(r"\s*(?:All loaded adapters|Loaded adapters|LoRA registry is):.*", re.DOTALL)

WorkerT = TypeVar("WorkerT")


class AdapterState(Enum):
    LISTED = auto()
    #: it left the list while the worker was at its limit of adapters
    EVICTED = auto()
    UNLOADED = auto()
    #: the worker has refused a request for it, or is being given other files
    MISSING = auto()


class KnownAdapter(NamedTuple):
    state: AdapterState
    #: from which the worker has loaded it
    path: str = ""
    #: of the last `AdapterChange` of this name that the worker has applied; 0 if there is none
    version: int = 0
    #: of its files; empty unless the worker is one of our servers
    digest: str = ""

    @property
    def is_served(self) -> bool:
        return self.state in (AdapterState.LISTED, AdapterState.EVICTED)


class Absence(Enum):
    """Why no serving worker has an adapter."""

    #: Any worker gets the request, and may refuse it. It may have evicted the adapter before the router's start.
    UNKNOWN = auto()
    #: The request waits.
    AWAITED = auto()
    #: The request is refused.
    UNLOADED = auto()


def without_other_adapters(error: str) -> str:
    """SGLang's error for a client, who must not learn the names of other customers' adapters."""
    return _LIST_OF_ADAPTERS.sub("", error)


def follow_listing(
    known: Mapping[str, KnownAdapter], listed: Mapping[str, str], limit: int | None
) -> dict[str, KnownAdapter]:
    """An unmodified worker's adapters. ``listed``: their paths by name. ``limit``: how many it keeps at most."""
    now = {name: each for name, each in known.items() if name in listed or each.state is not AdapterState.MISSING}
    if len(now) > len(listed) + MAX_UNLISTED_ADAPTERS:
        now = {name: each for name, each in now.items() if name in listed}
    was_listed = {name for name, each in now.items() if each.state is AdapterState.LISTED}
    may_have_evicted = limit is not None and (len(listed) >= limit or len(was_listed | listed.keys()) > limit)
    for name in was_listed - listed.keys():
        now[name] = now[name]._replace(state=AdapterState.EVICTED if may_have_evicted else AdapterState.UNLOADED)
    for name, path in listed.items():
        now[name] = KnownAdapter(AdapterState.LISTED, path, now[name].version if name in now else 0)
    return now


def from_report(report: AdapterReport) -> dict[str, KnownAdapter]:
    """The adapters of one of our servers."""
    versions = {name: change.version for name, change in report.changes.items()}
    names = [*report.unloaded, *versions]
    known = {name: KnownAdapter(AdapterState.UNLOADED, version=versions.get(name, 0)) for name in names}
    for name, each in report.served.items():
        known[name] = KnownAdapter(AdapterState.LISTED, each.path, versions.get(name, 0), each.digest)
    return known


def holders_of(name: str, workers: Mapping[WorkerT, Mapping[str, KnownAdapter]], version: int = 0) -> set[WorkerT]:
    """Those of ``workers``, each with its adapters, that have the adapter in this ``version`` at least.

    A worker that has evicted it counts beside those that list the same path, or a busy adapter could never spread
    again.
    """
    known = {worker: adapters[name] for worker, adapters in workers.items() if name in adapters}
    known = {worker: each for worker, each in known.items() if each.is_served and each.version >= version}
    listed_paths = {each.path for each in known.values() if each.state is AdapterState.LISTED}
    return {worker for worker, each in known.items() if each.path in listed_paths or not listed_paths}


class _Awaited(NamedTuple):
    version: int
    #: monotonic time
    until: float


class FleetAdapters:
    """What a router knows of adapters beyond each worker's own. Its cost for one name does not grow with the others."""

    def __init__(self) -> None:
        #: by name, the last load or unload for the whole fleet
        self.changes: dict[str, AdapterChange] = {}
        #: grows whenever `changes` gains something
        self.revision = 0
        #: the adapters that a worker had until it was lost or restarted
        self._awaited: dict[str, _Awaited] = {}

    def version_of(self, name: str) -> int:
        change = self.changes.get(name)
        return 0 if change is None else change.version

    def wants(self, name: str) -> bool:
        """Whether every worker should have the adapter."""
        return name in self.changes and bool(self.changes[name].path)

    def adopt(self, changes: Iterable[AdapterChange]) -> None:
        for change in changes:
            if change.version > self.version_of(change.name):
                self.changes[change.name] = change
                self.revision += 1
        forget_old_unloads(self.changes)

    def lacked_by(self, known: Mapping[str, KnownAdapter]) -> list[AdapterChange]:
        """The changes that a worker with these adapters has not applied."""
        return [each for name, each in self.changes.items() if name not in known or known[name].version < each.version]

    def yield_to(self, known: Mapping[str, KnownAdapter]) -> None:
        """Forget the changes that somebody else has overridden on an unmodified worker, such as another router.

        No version says which is newer, and a catch-up must not bring back what the other has unloaded.
        """
        for name, change in list(self.changes.items()):
            each = known.get(name)
            if each is None or each.version != change.version:
                continue
            if change.path != (each.path if each.is_served else ""):
                del self.changes[name]

    def await_adapters(self, lost: Mapping[str, KnownAdapter], now: float, timeout_s: float) -> None:
        """Let requests wait for the adapters that a worker has lost, unless they were unloaded meanwhile."""
        self._awaited = {name: each for name, each in self._awaited.items() if each.until > now}
        for name, each in lost.items():
            if each.is_served and each.version >= self.version_of(name):
                self._awaited[name] = _Awaited(each.version, now + timeout_s)

    def limit_wait(self, names: Iterable[str], until: float) -> None:
        for name in self._awaited.keys() & names:
            awaited = self._awaited[name]
            self._awaited[name] = awaited._replace(until=min(until, awaited.until))

    def holders(self, name: str, workers: Mapping[WorkerT, Mapping[str, KnownAdapter]]) -> set[WorkerT]:
        """Those of ``workers`` that may get the adapter's requests. The fleet's files go before a direct call's."""
        change = self.changes.get(name)
        if change is None:
            return holders_of(name, workers)
        holders = holders_of(name, workers, change.version)
        if not change.digest:
            return holders
        return {worker for worker in holders if workers[worker][name].digest in ("", change.digest)} or holders

    def absence(self, name: str, workers: Iterable[Mapping[str, KnownAdapter]], now: float) -> Absence:
        """``workers``: the adapters of all that are connected, also of drained ones."""
        version = self.version_of(name)
        current = [known[name] for known in workers if name in known and known[name].version >= version]
        awaited = self._awaited.get(name)
        may_return = awaited is not None and awaited.version >= version and now < awaited.until
        if may_return or any(each.is_served for each in current):
            return Absence.AWAITED
        if any(each.state is AdapterState.UNLOADED for each in current):
            return Absence.UNLOADED
        if name not in self.changes:
            return Absence.UNKNOWN
        return Absence.AWAITED if self.wants(name) else Absence.UNLOADED
