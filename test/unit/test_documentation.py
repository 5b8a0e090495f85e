"""The project's pages have working links and tables, and what users read is in the terms of LLM serving."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from sglang_kevlar.chaos.scenario import shipped

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("docs", "benchmark", "docker", "python", "scripts", "test", "tools")
PAGES = [*ROOT.glob("*.md"), *(page for folder in FOLDERS for page in sorted((ROOT / folder).rglob("*.md")))]
#: Phrases that a reader who runs LLM servers would not search for -> the term to use.
PRIVATE_PHRASES = {
    r"(stands?|stood|standing) still": "stall",
    r"(go|goes|going|gone|went) on": "resume, continue",
    r"made ahead": "warm standby",
    r"plain (SGLang )?servers?": "external worker, unmodified SGLang server",
    r"kept requests?": "resumable stream",
    r"comput(e|es|ed|ing) (\w+ ){0,3}again": "recompute",
    r"sets? (\w+ ){0,2}aside": "retract; circuit breaker",
}
READ_BY_USERS = [
    *PAGES,
    *sorted((ROOT / "python/sglang_kevlar/observability/dashboard").glob("*.[hj]*")),
    *sorted((ROOT / "docker/monitoring").iterdir()),
]


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_and_anchors_resolve(page: Path) -> None:
    for path, anchor in re.findall(r"\]\(([^)#\s]*)(?:#([^)\s]*))?\)", page.read_text()):
        if path.startswith(("http:", "https:")):
            continue
        target = page.parent / path if path else page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_tables_have_no_gaps(page: Path) -> None:
    """Table rows after an empty line are rendered as text."""
    rows_alone = re.findall(r"^\|.*\n\n+(\|.*)\n(?!\| ?-)", page.read_text(), flags=re.MULTILINE)
    assert not rows_alone


def private_phrases(text: str) -> list[str]:
    prose = " ".join(text.split())
    return [
        f"{found[0]!r}: write {term}"
        for phrase, term in PRIVATE_PHRASES.items()
        for found in re.finditer(rf"\b{phrase}\b", prose, flags=re.IGNORECASE)
    ]


@pytest.mark.parametrize("file", READ_BY_USERS, ids=lambda file: str(file.relative_to(ROOT)))
def test_no_private_phrase_is_used(file: Path) -> None:
    text = file.read_text()
    if file.suffix == ".md":
        text = re.sub(r"(?<!`)`[^`\n]+`(?!`)", "CODE", text)  # A code span quotes a flag, a field or a field's value.
    assert not private_phrases(text)


# Our part of `--help-all` is in the flag reference, which is among the pages.
@pytest.mark.parametrize(
    "command", ["help", "serve", "router", "worker-group", "ctl", "chaos", "verify", "install-engine"]
)
def test_no_private_phrase_is_in_the_help(command: str) -> None:
    text = subprocess.check_output([sys.executable, "-m", "sglang_kevlar", command, "--help"], text=True)
    assert "usage:" in text and not private_phrases(text)


def test_readmes_failover_command_ships() -> None:
    text = (ROOT / "README.md").read_text()
    assert re.findall(r"^sglang-kevlar chaos (\S+)$", text, flags=re.MULTILINE)[0] in shipped()


def test_private_phrases_are_found_across_lines_but_not_in_field_names() -> None:
    assert private_phrases("Streams stood\nstill.") == ["'stood still': write stall"]
    assert not private_phrases("`standstills` and `kept` undergo one change")
