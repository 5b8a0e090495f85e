"""How routers and servers keep one set of LoRA adapters, without a database.

A router gives each load or unload a version, and sends it to all servers. A server keeps the last change of each name,
and reports it to every router. The higher version wins, so a router learns the set from any server that has it, and
sends a server the changes that it lacks.

A server that has missed a change may still get requests from another router, until that reads the others. So no router
places a request by a report older than `MAX_REPORT_AGE_S`, and a call that some server has missed lasts that long.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

#: GET returns an `AdapterReport`. With ``?known=REVISION`` it returns 304 if that is still the revision.
REPORT_PATH = "/kevlar/adapters"
#: POST takes a list of `AdapterChange`, and returns a `ChangeResult` for each. It needs an admin.
CHANGES_PATH = "/kevlar/adapters/changes"
#: So many unloads are remembered, the newest ones.
MAX_UNLOADS = 10_000
#: Two intervals of a router's polls, so that a request rarely waits for a report.
MAX_REPORT_AGE_S = 2.0

AdapterName = Annotated[str, Meta(min_length=1, max_length=1024)]
AdapterPath = Annotated[str, Meta(max_length=4096)]


class AdapterChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """A load or an unload for the whole fleet."""

    name: AdapterName
    #: about the time of the call in microseconds, and above every earlier version of the name
    version: Annotated[int, Meta(gt=0, lt=1 << 62)]
    #: empty for an unload
    path: AdapterPath = ""
    pinned: bool = False
    #: of the files that the first server has loaded, which no other may differ from; empty if it is unknown
    digest: str = ""


class ChangeResult(msgspec.Struct, frozen=True):
    #: the change with its digest, or a later one of the name; None if the server has not applied it
    applied: AdapterChange | None = None
    error: str = ""


class ServedAdapter(msgspec.Struct, frozen=True, omit_defaults=True):
    path: str
    pinned: bool = False
    #: empty if it is unknown
    digest: str = ""


class AdapterReport(msgspec.Struct):
    """Routers and servers are upgraded separately, so a new field needs a default."""

    #: differs between any two states of any servers
    revision: str
    #: the server's --served-model-name
    model: str = ""
    #: what the server can serve, whoever has loaded it, and also if SGLang has evicted it
    served: dict[str, ServedAdapter] = {}
    #: the names that a direct call has unloaded, the oldest first
    unloaded: list[str] = []
    #: by name, the last change that the server has applied
    changes: dict[str, AdapterChange] = {}


def forget_old_unloads(changes: dict[str, AdapterChange]) -> None:
    if len(changes) <= MAX_UNLOADS:
        return
    unloads = sorted((change.version, name) for name, change in changes.items() if not change.path)
    for _, name in unloads[:-MAX_UNLOADS]:
        del changes[name]
