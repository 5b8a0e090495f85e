"""A pytest plugin that selects tests by tier, by the packages that a change touches, and by shard."""

from __future__ import annotations

import argparse
import dataclasses
import json
import re
import subprocess
from pathlib import Path

import pytest

from kevlar_testing.tiers import changes, durations
from kevlar_testing.tiers.markers import TIERS, TieredTest, may_have_default_tests

#: the tests of all tiers, if this run has collected them all
ALL_TESTS = pytest.StashKey[list[TieredTest]]()
_CHANGED_PATHS = pytest.StashKey[set[str]]()


def _shard(text: str) -> tuple[int, int]:
    if not (match := re.fullmatch(r"(\d+)/(\d+)", text)) or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"expected I/N with I from 1 to N, such as 2/4, and not '{text}'")
    return int(match[1]), int(match[2])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", action="append", choices=TIERS, help="run only this tier; may be repeated")
    parser.addoption(
        "--changed",
        nargs="?",
        const="",
        metavar="BASE",
        help="add to --tier the gate's tests of the packages that differ from BASE (default: the upstream branch)",
    )
    parser.addoption("--shard", type=_shard, metavar="I/N", help="run the I-th of N shards of equal duration")
    parser.addoption("--list-tiers", type=Path, metavar="FILE", help="write the tier of each test to FILE, as JSON")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.changed is not None:
        try:
            config.stash[_CHANGED_PATHS] = changes.changed_paths(config.rootpath, config.option.changed)
        except subprocess.CalledProcessError as error:
            raise pytest.UsageError(f"--changed cannot find the change: {error.stderr.strip()}") from error


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The default tier does not import the files of later tiers. None leaves the decision to pytest."""
    if config.option.tier != ["default"] or _CHANGED_PATHS in config.stash or not collection_path.match("test_*.py"):
        return None
    return None if may_have_default_tests(collection_path.read_text()) else True


# Before -k and --resume deselect tests, so that neither moves a file to another shard.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    tests = [TieredTest.of(item) for item in items]
    if config.option.tier == ["gate"] and config.args_source is pytest.Config.ArgsSource.TESTPATHS:
        config.stash[ALL_TESTS] = tests
    if config.option.list_tiers:
        config.option.list_tiers.write_text(json.dumps([dataclasses.astuple(test) for test in tests]))
    selected = {test.node_id for test in _in_shard(config, _in_tiers(config, tests))}
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid not in selected])
    items[:] = [item for item in items if item.nodeid in selected]
    if config.option.tier == ["default"]:
        _move_kills_to_both_ends(items)


def _move_kills_to_both_ends(items: list[pytest.Item]) -> None:
    """The two workers start at the ends (`two_ends`). If they meet among short tests, they finish together."""
    files = dict.fromkeys(item.path for item in items if item.get_closest_marker("feature_kill"))
    ends = {file: -1 if number < len(files) / 3 else 1 for number, file in enumerate(files)}
    items.sort(key=lambda item: ends.get(item.path, 0))


def _in_tiers(config: pytest.Config, tests: list[TieredTest]) -> list[TieredTest]:
    if not config.option.tier:
        return tests
    touched = set()
    if _CHANGED_PATHS in config.stash:
        touched = changes.touched_files(config.rootpath, config.stash[_CHANGED_PATHS], {test.file for test in tests})
    return [test for test in tests if test.tier in config.option.tier or (test.tier == "gate" and test.file in touched)]


def _in_shard(config: pytest.Config, tests: list[TieredTest]) -> list[TieredTest]:
    """Outdated durations only make the shards uneven: each file is in exactly one shard."""
    if config.option.shard is None:
        return tests
    number, count = config.option.shard
    seconds = durations.seconds_by_file(tests, durations.load(config.rootpath / durations.COMMITTED))
    files = durations.split(seconds, count)[number - 1]
    return [test for test in tests if test.file in files]
