"""The feature table of ``test/README.md``."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Feature:
    #: the argument of the marker ``feature_kill``
    name: str
    #: the packages of ``sglang_kevlar`` that implement the feature
    packages: frozenset[str]
    #: the test files with real kills, relative to the repository
    files: frozenset[str]


def read_features(root: Path) -> list[Feature]:
    section = (root / "test/README.md").read_text().partition("\n## Real kills\n")[2].partition("\n## ")[0]
    rows = [line.strip("|").split("|") for line in section.splitlines() if line.startswith("|")]
    return [
        Feature(
            name.strip(" `"),
            frozenset(_code_spans(packages)),
            frozenset(f"test/{file}" if "/" in file else f"test/e2e/{file}" for file in _code_spans(files)),
        )
        for name, _, packages, files in rows[2:]
    ]


def _code_spans(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)
