"""A pytest plugin that ends several runs with one closing line for all of them, as ``.ci/run`` needs."""

from __future__ import annotations

import json
import time
from collections import Counter
from pathlib import Path

import pytest

_OUTCOMES = ("failed", "passed", "skipped", "xfailed", "xpassed", "error")
_STARTED = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--totals", type=Path, metavar="FILE", help="add the outcomes to those of earlier runs in FILE")


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STARTED] = time.monotonic()


def pytest_unconfigure(config: pytest.Config) -> None:
    path: Path | None = config.option.totals
    if path is None or hasattr(config, "workerinput"):
        return
    reporter = config.pluginmanager.getplugin("terminalreporter")
    totals = Counter({outcome: len(reporter.stats.get(outcome, ())) for outcome in _OUTCOMES})
    totals["seconds"] = time.monotonic() - config.stash[_STARTED]
    earlier = path.read_text() if path.exists() else ""
    if earlier:
        totals.update(json.loads(earlier))
        counts = ", ".join(f"{totals[outcome]} {outcome}" for outcome in _OUTCOMES if totals[outcome])
        reporter.write_line("All runs together:")
        reporter.write_sep("=", f"{counts or 'no tests ran'} in {totals['seconds']:.2f}s")
    path.write_text(json.dumps(totals))
