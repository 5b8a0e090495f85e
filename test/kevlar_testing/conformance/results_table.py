"""Writes the results of several systems as Markdown, and reads them back, so that a run can replace a single column."""

from __future__ import annotations

import collections
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from run import rows, table

from kevlar_testing.conformance.verdict import Verdict

#: the endpoint, "stream" or "whole", and the feature
Key = tuple[str, ...]

_KEY_HEAD = ["endpoint", "response", "request types"]
_SETUP_HEAD = ["system", "machine and versions"]
#: Separates the request types that share a row, because every system gives them the same verdict.
_SEPARATOR = "; "
_NOT_RUN = "-"


@dataclass
class Column:
    """The results of one system."""

    #: the machine and the versions
    setup: str
    verdicts: dict[Key, str]

    @classmethod
    def of(cls, setup: str, results: Sequence[dict[str, Any]]) -> Self:
        """``results``: as `run.py --json` writes them."""
        return cls(setup, {tuple(row[:3]): row[3] for row in rows(list(results))})


def render(columns: Mapping[str, Column]) -> str:
    counts = [collections.Counter(column.verdicts.values()) for column in columns.values()]
    totals = [[v, *(str(count[v]) for count in counts)] for v in Verdict if any(count[v] for count in counts)]
    parts = [
        table(_SETUP_HEAD, [[name, column.setup] for name, column in columns.items()]),
        table(["verdict", *columns], totals),
        table([*_KEY_HEAD, *columns], _verdict_rows(columns)),
    ]
    return "\n\n".join(parts)


def _verdict_rows(columns: Mapping[str, Column]) -> list[list[str]]:
    alike = collections.defaultdict(list)
    for key in dict.fromkeys(key for column in columns.values() for key in column.verdicts):
        endpoint, response, feature = key
        assert _SEPARATOR not in feature, feature
        verdicts = tuple(column.verdicts.get(key, _NOT_RUN) for column in columns.values())
        alike[endpoint, response, verdicts].append(feature)
    return [
        [endpoint, response, _SEPARATOR.join(features), *verdicts]
        for (endpoint, response, verdicts), features in alike.items()
    ]


def parse(text: str) -> dict[str, Column]:
    """The inverse of `render`."""
    setups, _, requests = text.strip().split("\n\n")
    columns = {name: Column(setup, {}) for name, setup in _cells(setups)}
    for endpoint, response, features, *verdicts in _cells(requests):
        for column, verdict in zip(columns.values(), verdicts, strict=True):
            if verdict != _NOT_RUN:
                column.verdicts |= {(endpoint, response, feature): verdict for feature in features.split(_SEPARATOR)}
    return columns


def _cells(markdown: str) -> list[list[str]]:
    """The rows of a table below its header."""
    lines = markdown.splitlines()[2:]
    return [[cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
