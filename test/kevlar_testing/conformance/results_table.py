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

_KEY_HEAD = ["endpoint", "response", "request type"]
_SETUP_HEAD = ["system", "machine and versions"]
_EXAMPLES = ", one example of each verdict:"
_NOT_RUN = "-"


@dataclass
class Column:
    """The results of one system."""

    #: the machine and the versions
    setup: str
    verdicts: dict[Key, str]
    #: a Markdown list with the details of one request for each verdict; may be empty
    examples: str

    @classmethod
    def of(cls, setup: str, results: Sequence[dict[str, Any]]) -> Self:
        """``results``: as `run.py --json` writes them."""
        first = {row["verdict"]: row for row in reversed(results) if row["detail"]}
        examples = (
            f"* {verdict}, {row['endpoint']}, {row['feature']}: `{row['detail'][:240]}`"
            for verdict, row in first.items()
        )
        return cls(setup, {tuple(row[:3]): row[3] for row in rows(list(results))}, "\n".join(examples))


def render(columns: Mapping[str, Column]) -> str:
    counts = [collections.Counter(column.verdicts.values()) for column in columns.values()]
    totals = [[v, *(str(count[v]) for count in counts)] for v in Verdict if any(count[v] for count in counts)]
    keys = dict.fromkeys(key for column in columns.values() for key in column.verdicts)
    verdicts = [[*key, *(column.verdicts.get(key, _NOT_RUN) for column in columns.values())] for key in keys]
    parts = [
        table(_SETUP_HEAD, [[name, column.setup] for name, column in columns.items()]),
        table(["verdict", *columns], totals),
        table([*_KEY_HEAD, *columns], verdicts),
    ]
    for name, column in columns.items():
        parts += [name + _EXAMPLES, column.examples] if column.examples else []
    return "\n\n".join(parts)


def parse(text: str) -> dict[str, Column]:
    """The inverse of `render`."""
    setups, _, verdicts, *lists = text.strip().split("\n\n")
    examples = dict(zip(lists[::2], lists[1::2], strict=True))
    columns = {name: Column(setup, {}, examples.get(name + _EXAMPLES, "")) for name, setup in _cells(setups)}
    for row in _cells(verdicts):
        for column, verdict in zip(columns.values(), row[len(_KEY_HEAD) :], strict=True):
            if verdict != _NOT_RUN:
                column.verdicts[tuple(row[: len(_KEY_HEAD)])] = verdict
    return columns


def _cells(markdown: str) -> list[list[str]]:
    """The rows of a table below its header."""
    lines = markdown.splitlines()[2:]
    return [[cell.strip().replace("\\|", "|") for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
