"""Queries and renders the support table (`config.support_table`).

Every flag of a supported SGLang version is refused by name, supported with a remark, or passed through. ``python -m
sglang_kevlar.support_matrix --markdown`` prints the tables in docs/reference/flags.md, and ``--update FILE``
writes them into a document.
"""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from sglang_kevlar.config.support_table import (
    APPROXIMATE,
    DROPPED,
    ERROR,
    EXACT,
    KINDS,
    RECOMPUTED,
    REFUSED,
    REFUSED_ENVIRONMENT,
    SERVED,
    Kind,
    RefusedFlag,
    Served,
)
from sglang_kevlar.upstream.releases import SUPPORTED, base_of, table_text, tested_version

#: Options that are not spelled like their field.
_OPTIONS = {"ep_join_mode": "--elastic-ep-join-mode", "ep_join_rank_offset": "--elastic-ep-join-rank-offset"}
_OFF = ("", "0", "false", "no", "off")


@cache
def fields_of(version: str) -> frozenset[str]:
    """Names of all ServerArgs fields of an SGLang version. Some versions are stored as a diff against another."""
    lines = table_text("flags", version).splitlines()
    names = [line for line in lines if line and not line.startswith("#")]
    if (base := base_of(version)) is None:
        return frozenset(names)
    added, removed = ({name[1:] for name in names if name[0] == sign} for sign in "+-")
    return (fields_of(base) - removed) | added


def known_fields() -> frozenset[str]:
    """Names of the fields of the installed version."""
    return fields_of(tested_version())


#: Field values that make a multi-node group look like a single-node group to `refusals`.
OF_NODES: dict[str, Any] = {"nnodes": 1, "node_rank": 0, "dist_init_addr": None}


def option(field: str) -> str:
    """The command-line option of a ServerArgs field."""
    return _OPTIONS.get(field, "--" + field.replace("_", "-"))


def unknown(fields: Iterable[str]) -> list[str]:
    """The ``fields`` that the installed version's list lacks, which indicates an untested SGLang version."""
    known = known_fields()
    return [name for name in fields if name not in known]


def refusals(
    value_of: Callable[[str], Any], environment: Mapping[str, str], known: Collection[str] | None = None
) -> list[str]:
    """A message for each unsupported flag or environment variable that is set.

    ``value_of`` returns the value of a field. ``known``: the fields of the SGLang version, by default the installed
    one.
    """
    found = []
    known = known_fields() if known is None else known
    for row in REFUSED:
        if row.field not in known:
            continue
        value = value_of(row.field)
        if row.applies(value):
            shown = option(row.field) if value is True else f"{option(row.field)} {value}"
            found.append(f"{shown}: {row.reason}")
    for name, reason in REFUSED_ENVIRONMENT.items():
        if environment.get(name, "").lower() not in _OFF:
            found.append(f"{name} in the environment: {reason}")
    return found


def in_use(
    given: Callable[[str], Any],
    decided: Callable[[str], Any],
    default: Callable[[str], Any],
    known: Collection[str] | None = None,
) -> list[Served]:
    """The rows of `SERVED` that apply to a launch.

    ``given``, ``decided`` and ``default`` return a field's value as the operator set it, as SGLang resolved it, and by
    default. ``known``: as for `refusals`.
    """
    known = known_fields() if known is None else known

    def applies(row: Served) -> bool:
        if row.applies is not None:
            return row.applies(decided(row.field))
        return bool(given(row.field) != default(row.field))

    return [row for row in SERVED if row.field in known and applies(row)]


def help_text() -> str:
    """The section of `--help-all` on how requests recover from a failover."""
    lines = [
        "Requests after a failover",
        "  In-flight requests are continued exactly: in float32, the client gets the same response as without the "
        "failure. With a flag that the startup log calls untested, that is expected but not known. These SGLang flags "
        "are exceptions:",
        f"  {RECOMPUTED}, with {_uses([row for row in SERVED if row.recovery_mode == RECOMPUTED])}",
        f"  {APPROXIMATE}, with {_uses([row for row in SERVED if row.recovery_mode == APPROXIMATE])}",
        f"  {ERROR}, if a request uses {_uses([row for row in SERVED if row.recovery_mode == ERROR])}",
        f"  refused at startup: {_uses(REFUSED)}",
    ]
    return (
        "\n".join(textwrap.fill(line, 100, subsequent_indent="    ", break_on_hyphens=False) for line in lines) + "\n"
    )


def _uses(rows: Sequence[RefusedFlag | Served]) -> str:
    """The rows' flags and values, omitting flags that the installed version lacks."""
    known = known_fields()
    return ", ".join(use(option(row.field), row).replace("`", "") for row in rows if row.field in known)


def use(name: str, row: RefusedFlag | Served) -> str:
    return name if row.when in ("", "set") else f"{name} {row.when}"


def markdown() -> str:
    """The tables of SGLang's flags, as docs/reference/flags.md shows them."""
    refused = [(_option_with_versions(row.field), row.when, _sentence(row.reason)) for row in REFUSED]
    refused += [(f"`{name}` (environment)", "set", _sentence(why)) for name, why in REFUSED_ENVIRONMENT.items()]
    served: list[tuple[str, Kind | Served]] = [(kind.name, kind) for kind in KINDS]
    served += [(use(_option_with_versions(row.field), row), row) for row in sorted(SERVED, key=lambda row: row.field)]
    rows = [(name, *_recovery_and_test(row), row.remark) for name, row in served]
    dropped = [(f"`{option(flag.field)}`", _sentence(flag.reason)) for flag in DROPPED]
    listed = {row.field for row in REFUSED} | {row.field for row in SERVED}
    others = ", ".join(f"{len(fields_of(version) - listed)} in SGLang {version}" for version in SUPPORTED)
    return (
        _table(("Refused", "When", "Why"), refused)
        + _table(("Supported", "Requests after a failover", "Tested by", "Remark"), rows)
        + _table(("Accepted and ignored", "Why"), dropped)
        + f"All other flags ({others}) work as in SGLang. With them, requests are expected to be {EXACT}.\n"
    )


def _recovery_and_test(row: Kind | Served) -> tuple[str, str]:
    return (row.recovery_mode, f"`{row.ran}`") if row.ran else (f"expected: {row.recovery_mode}", "untested")


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Rows that differ only in their first cell become one."""
    names: dict[tuple[str, ...], list[str]] = {}
    for name, *rest in rows:
        names.setdefault(tuple(rest), []).append(name)
    merged = [("; ".join(alike), *rest) for rest, alike in names.items()]
    lines = (" | ".join(cell.replace("|", r"\|") for cell in row) for row in (header, ["---"] * len(header), *merged))
    return "".join(f"| {line} |\n" for line in lines) + "\n"


def _option_with_versions(field: str) -> str:
    """The option, followed by the SGLang versions that have it unless all do."""
    versions = [version for version in SUPPORTED if field in fields_of(version)]
    return f"`{option(field)}`" + ("" if len(versions) == len(SUPPORTED) else f" ({', '.join(versions)})")


def _sentence(text: str) -> str:
    return text[0].upper() + text[1:] + "."


#: ``--update`` replaces the text between these two lines.
BEGIN, END = "<!-- generated: flags -->", "<!-- end of generated -->"


def in_document(text: str) -> str:
    """``text`` with the current tables between ``BEGIN`` and ``END``."""
    before, _, rest = text.partition(BEGIN)
    _, end, after = rest.partition(END)
    if not end:
        raise SystemExit(f"the document has no lines {BEGIN} and {END}; add them where the tables belong")
    return f"{before}{BEGIN}\n{markdown()}{END}{after}"


def main(argv: Sequence[str]) -> int:
    match list(argv):
        case ["--markdown"]:
            print(markdown(), end="")
        case ["--update", document]:
            path = Path(document)
            path.write_text(in_document(path.read_text(encoding="utf-8")), encoding="utf-8")
        case _:
            raise SystemExit("usage: python -m sglang_kevlar.support_matrix --markdown | --update FILE")
    return 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
