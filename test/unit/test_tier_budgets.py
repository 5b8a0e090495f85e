"""The tiers of this repository keep their budgets, and the default tier has a real kill for each feature."""

from __future__ import annotations

import re

import pytest
import yaml

from kevlar_testing.paths import REPOSITORY
from kevlar_testing.plugins import selection
from kevlar_testing.tiers import durations
from kevlar_testing.tiers.changes import touched_files
from kevlar_testing.tiers.collection import collect_all
from kevlar_testing.tiers.features import read_features
from kevlar_testing.tiers.markers import TieredTest, may_have_default_tests

FEATURES = read_features(REPOSITORY)


@pytest.fixture(scope="module")
def tests(pytestconfig):
    return pytestconfig.stash.get(selection.ALL_TESTS, None) or collect_all(REPOSITORY)


def exceeded(tests, recorded):
    use = durations.budget_use(tests, recorded)
    return {name: f"{seconds:.0f} of {budget} s" for name, (seconds, budget) in use.items() if seconds > budget}


@pytest.mark.gate
def test_the_recorded_durations_fit_each_budget(tests):
    recorded = durations.load(REPOSITORY / durations.COMMITTED)
    assert exceeded(tests, recorded) == {}, "move variants to a later tier; see Budgets in test/README.md"
    in_ci = {test.node_id for test in tests if test.tier in ("default", "gate")}
    assert len(in_ci & recorded.keys()) > 0.9 * len(in_ci), "run the new tests, then `scripts/test --save-durations`"


@pytest.mark.gate
def test_each_feature_has_a_kill_in_the_default_tier_and_all_its_files_in_ci(tests):
    assert {test.feature for test in tests if test.feature} == {feature.name for feature in FEATURES} != set()
    in_ci = {test.file for test in tests if test.tier in ("default", "gate")}
    for feature in FEATURES:
        assert {test.file for test in tests if test.feature == feature.name} <= feature.files <= in_ci, feature.name


@pytest.mark.gate
def test_the_default_tier_imports_each_file_that_has_one_of_its_tests(tests):
    files = {test.file for test in tests}
    imported = {file for file in files if may_have_default_tests((REPOSITORY / file).read_text())}
    assert {test.file for test in tests if test.tier == "default"} <= imported < files


@pytest.mark.parametrize(
    ("tier", "seconds", "budgets"),
    [
        ("default", 200, []),
        ("default", 220, ["default tier"]),
        ("gate", 1950, []),
        ("gate", 2050, ["default and gate tiers"]),
        ("slow", 1600, []),
        ("slow", 1700, ["longest of 14 slow shards"]),  # one file runs on one worker, however many shards there are
    ],
)
def test_a_new_variant_counts_like_its_recorded_sibling_and_can_exceed_a_budget(tier, seconds, budgets):
    tests = [TieredTest(f"test/e2e/test_a.py::test_kill[{variant}]", tier) for variant in ("recorded", "new")]
    cheap = TieredTest("test/e2e/test_a.py::test_cheap", tier)
    assert list(exceeded([*tests, cheap], {tests[0].node_id: seconds, cheap.node_id: 0})) == budgets


@pytest.mark.parametrize(
    ("measured", "named"),
    [
        ({"a": 30, "b": 30, "c": 240, "tiny": 0.3}, []),  # the whole machine is slow
        ({"a": 40, "b": 10, "c": 80, "tiny": 0.1}, ["a"]),
        ({"a": 10, "b": 10, "c": 80, "tiny": 1.5}, []),
    ],
)
def test_the_report_names_the_tests_that_took_more_than_twice_their_share(measured, named):
    recorded = {"a": 10, "b": 10, "c": 80, "tiny": 0.1, "deselected": 500}
    total, new, *slow = durations.slowdown_report(measured | {"new": 7}, recorded)
    assert total == f"4 tests took {sum(measured.values()):.0f} s, and are recorded with 100 s."
    assert new == "1 tests without a record took 7 s." and [line.split()[-1] for line in slow] == named


def test_the_feature_table_names_existing_packages():
    packages = {path.stem for path in (REPOSITORY / "python/sglang_kevlar").iterdir()}
    assert all(feature.packages and feature.packages <= packages for feature in FEATURES)


def test_the_workflow_and_the_documentation_have_the_budgeted_number_of_slow_shards():
    workflow = yaml.safe_load((REPOSITORY / ".github/workflows/full.yml").read_text())
    assert workflow["jobs"]["slow"]["strategy"]["matrix"]["shard"] == list(range(1, durations.SLOW_SHARDS + 1))
    for file in ("test/README.md", "scripts/test"):
        assert set(re.findall(r"--slow --shard \w/(\d+)", (REPOSITORY / file).read_text())) == {
            str(durations.SLOW_SHARDS)
        }


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (
            "python/sglang_kevlar/devices/pool.py",
            {"unit/devices/test_planner.py", "sim/test_device_sim.py", "e2e/test_hung_device.py"},
        ),
        ("python/sglang_cpu/platform.py", {"cpu/test_pacing.py", "e2e/test_hung_device.py"}),
        ("test/kevlar_testing/net/hosts.py", {"net/test_hosts.py"}),
        ("test/net/test_hosts.py", {"net/test_hosts.py"}),
        ("docs/README.md", set()),
    ],
)
def test_a_change_touches_the_unit_tests_the_importers_and_the_kills_of_its_package(changed, expected):
    files = ["unit/devices/test_planner.py", "sim/test_device_sim.py", "e2e/test_hung_device.py"]
    files += ["cpu/test_pacing.py", "net/test_hosts.py", "unit/core/test_journal.py"]
    touched = touched_files(REPOSITORY, [changed], [f"test/{file}" for file in files])
    assert {file.removeprefix("test/") for file in touched} == expected
