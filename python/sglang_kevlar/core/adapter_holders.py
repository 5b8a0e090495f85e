"""Decides which external workers have the present files of a LoRA adapter.

SGLang stops listing an adapter that was evicted or unloaded. In both cases it loads the adapter again from its last
path when a request names it, so a worker that once had a name may answer with files that were replaced since.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple, TypeVar

#: So many of a worker's adapters are remembered although it no longer lists them.
MAX_UNLISTED_ADAPTERS = 10_000

WorkerT = TypeVar("WorkerT")


class AdapterState(Enum):
    LISTED = auto()
    #: it left the list while the worker was at its limit of adapters
    EVICTED = auto()
    UNLOADED = auto()


class KnownAdapter(NamedTuple):
    state: AdapterState
    #: from which the worker has loaded it
    path: str


def follow_listing(known: dict[str, KnownAdapter], listed: Mapping[str, str], limit: int | None) -> None:
    """Update a worker's adapters. ``listed``: their paths by name. ``limit``: how many it keeps before it evicts."""
    if len(known) > len(listed) + MAX_UNLISTED_ADAPTERS:
        known.clear()
    is_full = limit is not None and len(listed) >= limit
    for name in known.keys() - listed.keys():
        if known[name].state is AdapterState.LISTED:
            known[name] = KnownAdapter(AdapterState.EVICTED if is_full else AdapterState.UNLOADED, known[name].path)
    known.update((name, KnownAdapter(AdapterState.LISTED, path)) for name, path in listed.items())


def holders_of(name: str, workers: Mapping[WorkerT, Mapping[str, KnownAdapter]]) -> set[WorkerT]:
    """Those of ``workers``, each with its adapters, that should get the requests for this adapter.

    A worker that has evicted it counts beside those that list the same path, or a busy adapter could never spread
    again. One that has unloaded it counts only if no other has it, and then does what SGLang does.
    """
    known = {worker: adapters[name] for worker, adapters in workers.items() if name in adapters}
    loaded = {worker: each.path for worker, each in known.items() if each.state is not AdapterState.UNLOADED}
    if listed_paths := {each.path for each in known.values() if each.state is AdapterState.LISTED}:
        return {worker for worker, path in loaded.items() if path in listed_paths}
    return set(loaded or known)
