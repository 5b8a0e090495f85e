"""Lists how each piece of SGLang's per-request state, each message type and each route is handled at a failover.

``adapter/state_1_0_2.txt`` lists them, and the tables of older releases add what only those have. They also say whether
a batch limit may split a prompt that uses a field, and what a restart does to the state that a route leaves in a rank.
Whatever is not listed fails closed: ``scripts/check_upstream.py`` names it, and a server never treats it as safe.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from typing import Any, NamedTuple

from sglang_kevlar.upstream.releases import base_of, table_text, tested_version

#: the kinds of names that a table lists, each with the ways in which its names can be handled
HANDLINGS = {
    "fields": ("carried", "internal", "not resumed"),
    "chunks": ("split", "whole"),
    "attributes": ("from the request", "restored", "rebuilt", "local", "not resumed"),
    "messages": ("request", "output", "control", "internal", "refused"),
    "routes": ("served", "replayed", "copied", "lost", "refused"),
}
#: the methods that give a new ``Req`` its attributes; releases before 1.0.2 have only the first
REQ_CONSTRUCTORS = ("__init__", "_init_generation")
_UNLISTED = "it is new in this SGLang release, and has not been checked to keep all worker groups consistent"
_SECTION = re.compile(
    r"^\[(?P<kind>\w+): (?P<handling>[\w ]+?)(?:: (?P<reason>[^]]*))?\]$(?P<names>[^[]*)", re.MULTILINE
)


class Listed(NamedTuple):
    handling: str
    #: why a message or route is refused
    reason: str | None


@cache
def table(supported: str) -> dict[str, dict[str, Listed]]:
    """For each kind of `HANDLINGS`, the names that one supported release may have."""
    base = base_of(supported)
    found = {kind: {} if base is None else dict(table(base)[kind]) for kind in HANDLINGS}
    for section in _SECTION.finditer(re.sub(r"^#.*\n", "", table_text("state", supported), flags=re.MULTILINE)):
        if section["handling"] not in HANDLINGS[section["kind"]]:
            raise ValueError(f"{section['kind']} cannot be {section['handling']!r}")
        found[section["kind"]] |= dict.fromkeys(
            section["names"].split(), Listed(section["handling"], section["reason"])
        )
    return found


def unlisted(kind: str, names: Iterable[str], supported: str | None = None) -> list[str]:
    """Return the ``names`` that the table of release ``supported`` lacks. None means the installed release."""
    return sorted(set(names) - table(supported or tested_version())[kind].keys())


def why_refused(kind: str, name: str) -> str | None:
    """Why a message type or admin route must not reach the worker groups; None if it may."""
    listed = table(tested_version())[kind].get(name)
    return _UNLISTED if listed is None else listed.reason


def unlisted_fields_in_use(request: Any) -> list[str]:
    """The unlisted fields of a tokenized request and its sampling parameters that do not have their default value."""
    return [
        name
        for record in (request, request.sampling_params)
        for name, default in _unlisted_defaults(record.__class__)
        if getattr(record, name) != default
    ]


def chunk_dependent_fields(request: Any) -> list[str]:
    """The fields in use of a tokenized request whose results are not known to be the same in any chunks."""
    defaults = _defaults_of_whole(request.__class__)
    in_use = [name for name, default in defaults if getattr(request, name) not in (None, default)]
    return sorted({*in_use, *unlisted_fields_in_use(request)})


@cache
def _unlisted_defaults(kind: type) -> list[tuple[str, Any]]:
    return [(name, default) for name, default in _defaults(kind) if unlisted("fields", [name])]


@cache
def _defaults_of_whole(kind: type) -> list[tuple[str, Any]]:
    safe = {name for name, listed in table(tested_version())["chunks"].items() if listed.handling == "split"}
    return [(name, default) for name, default in _defaults(kind) if name not in safe]


def _defaults(kind: type) -> list[tuple[str, Any]]:
    import msgspec

    if not issubclass(kind, msgspec.Struct):
        return []
    return [
        (field.name, field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory())
        for field in msgspec.structs.fields(kind)
    ]


@cache
def unlisted_attributes() -> list[str]:
    """The attributes that the installed SGLang sets on each request, and that were not checked for a resume."""
    from sglang.srt.managers.schedule_batch import Req

    from sglang_kevlar.upstream.contract import assigned_attributes

    methods = [getattr(Req, name) for name in REQ_CONSTRUCTORS if hasattr(Req, name)]
    return unlisted("attributes", {name for method in methods for name in assigned_attributes(method.__code__)})
