"""Reads the tables of the reference pages that list the public API."""

from __future__ import annotations

import re

from kevlar_testing.paths import REPOSITORY


def table(heading: str, page: str = "api.md") -> list[list[list[str]]]:
    """The code spans in each cell of each row of the section's table."""
    text = (REPOSITORY / "docs/reference" / page).read_text()
    section = text.split(f"\n## {heading}\n")[1].split("\n#")[0]
    rows = [line for line in section.splitlines() if line.startswith("|")][2:]
    assert rows, f"docs/reference/{page} has no table under {heading}"
    return [[re.findall(r"`([^`]+)`", cell) for cell in row.split("|")[1:-1]] for row in rows]


def first_column(heading: str, page: str = "api.md") -> list[str]:
    return [name for row in table(heading, page) for name in row[0]]
