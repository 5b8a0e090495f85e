"""The documentation builds as a site with search, and a broken link fails the build."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

ROOT = Path(__file__).resolve().parents[2]


def build(root: Path, site: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(site)]
    return subprocess.run(command, cwd=root, capture_output=True, text=True)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    result = build(ROOT, folder)
    assert result.returncode == 0, result.stderr
    return folder


def test_the_site_builds_and_its_search_covers_pages_outside_docs(site: Path) -> None:
    indexed = {entry["location"] for entry in json.loads((site / "search/search_index.json").read_text())["docs"]}
    assert {"guides/router/", "source/python/sglang_kevlar/"} <= indexed
    assert "services" in (site / "source/docker/compose.yaml/index.html").read_text()


@pytest.mark.parametrize(
    ("link", "builds"),
    [("../NOTES.md#notes", True), ("../NOTES.md#missing", False), ("../missing.yaml", False), ("missing.md", False)],
)
def test_only_a_broken_link_fails_the_build(tmp_path: Path, link: str, builds: bool) -> None:
    for folder in ("docs", "tools"):
        (tmp_path / folder).mkdir()
    shutil.copy(ROOT / "tools/docs_site.py", tmp_path / "tools")
    (tmp_path / "mkdocs.yml").write_text((ROOT / "mkdocs.yml").read_text().partition("\nnav:")[0])
    (tmp_path / "NOTES.md").write_text("# Notes\n")
    (tmp_path / "docs/README.md").write_text(f"[link]({link})\n")
    result = build(tmp_path, tmp_path / "site")
    assert (result.returncode == 0) == builds, result.stderr
