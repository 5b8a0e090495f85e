"""The table of results: a run replaces the columns of its systems, and keeps the others."""

from __future__ import annotations

import json
from pathlib import Path

import systems

from kevlar_testing.conformance import results_table
from kevlar_testing.conformance.verdict import Verdict

DOCUMENT = systems.ROOT / "docs/reference/conformance.md"


def test_the_published_table_is_unchanged_without_new_results(tmp_path: Path) -> None:
    text = results_table.render(systems.columns(tmp_path, DOCUMENT))
    assert f"{systems.BEGIN}\n{text}\n{systems.END}" in DOCUMENT.read_text()


def test_new_results_replace_only_the_column_of_their_system(tmp_path: Path) -> None:
    before = systems.columns(tmp_path, DOCUMENT)
    row = {"endpoint": "/new", "stream": True, "feature": "a|b", "verdict": Verdict.CUT, "detail": "why"}
    (tmp_path / "smg.json").write_text(json.dumps([row]))
    (tmp_path / "smg").mkdir()
    (tmp_path / "smg" / systems.SETUP).write_text("smg 2")
    after = results_table.parse(results_table.render(systems.columns(tmp_path, DOCUMENT)))
    new = results_table.Column("smg 2", {("/new", "stream", "a|b"): "cut"})
    assert after == before | {"smg": new}
