"""A pytest plugin that records how long each test file takes, and splits a run into shards of equal duration.

Each run writes ``build/test-durations.json``. Shards are made from ``test/durations.json``, a copy of that file from a
whole run. An outdated copy only makes the shards uneven: each test file is in exactly one shard.
"""

from __future__ import annotations

import argparse
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

WRITTEN = "build/test-durations.json"
COMMITTED = "test/durations.json"
#: assumed for a file without a recorded duration
DEFAULT_S = 1.0
_OTHER_SHARDS = pytest.StashKey[set[Path]]()


def split(files: Iterable[str], durations: Mapping[str, float], count: int) -> list[list[str]]:
    """Give each file, the longest first, to the shard that has the least work so far."""
    shards: list[list[str]] = [[] for _ in range(count)]
    totals = [0.0] * count
    for seconds, file in sorted(((durations.get(file, DEFAULT_S), file) for file in files), reverse=True):
        least = totals.index(min(totals))
        shards[least].append(file)
        totals[least] += seconds
    return shards


def _shard(text: str) -> tuple[int, int]:
    if not (match := re.fullmatch(r"(\d+)/(\d+)", text)) or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected I/N with I from 1 to N, such as 2/4, and not '{text}'")
    return int(match[1]), int(match[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shard", type=_shard, metavar="I/N", help=f"run the I-th of N shards, split by {COMMITTED}")


def pytest_configure(config: pytest.Config) -> None:
    root = config.rootpath
    config.stash[_OTHER_SHARDS] = set()
    if config.option.shard is not None:
        number, count = config.option.shard
        files = {str(path.relative_to(root)) for path in root.glob("test/**/test_*.py")}
        ours = split(files, json.loads((root / COMMITTED).read_text()), count)[number - 1]
        config.stash[_OTHER_SHARDS] = {root / file for file in files - set(ours)}
    if not hasattr(config, "workerinput"):  # the controller of pytest-xdist sees every report
        config.pluginmanager.register(_Recorder(root / WRITTEN))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return collection_path in config.stash[_OTHER_SHARDS] or None


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_sessionfinish(self) -> None:
        if self._seconds:
            self._path.parent.mkdir(exist_ok=True)
            rounded = {file: round(seconds, 1) for file, seconds in sorted(self._seconds.items())}
            self._path.write_text(json.dumps(rounded, indent=1) + "\n")
