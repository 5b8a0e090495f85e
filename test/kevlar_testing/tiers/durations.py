"""The recorded duration of each test, and the budgets and shards that follow from those durations."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from pathlib import Path
from statistics import mean

from kevlar_testing.tiers.markers import TieredTest

COMMITTED = "test/durations.json"
#: Every run adds the durations of its tests to this file.
MEASURED = "build/test-durations.json"
#: Two workers share these seconds. On a machine that is half as fast as that of the records (test/README.md), the
#: default tier then takes ten minutes with lint, types and collection.
DEFAULT_BUDGET_S = 420
#: For the default tier and the gate tier together.
CI_BUDGET_S = 4000
SLOW_SHARDS = 14
#: Wall time, which leaves five minutes of an hour for lint, types and collection.
SLOW_SHARD_BUDGET_S = 3300
#: Assumed for a test when no test of its tier and folder has a record.
UNKNOWN_S = 1.0
#: A test that exceeds its share by less than this is noise, such as a garbage collection or a first import.
NOISE_S = 2.0


def load(path: Path) -> dict[str, float]:
    """Seconds by node id."""
    files = json.loads(path.read_text()) if path.exists() else {}
    return {f"{file}::{name}": seconds for file, tests in files.items() for name, seconds in tests.items()}


def save(path: Path, durations: Mapping[str, float]) -> None:
    files: dict[str, dict[str, float]] = defaultdict(dict)
    for node_id, seconds in sorted(durations.items()):
        file, _, name = node_id.partition("::")
        files[file][name] = round(seconds, 2)
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(files, indent=1) + "\n")


def _families(test: TieredTest) -> list[tuple[str, str]]:
    """The groups of similar tests that ``test`` belongs to, the closest first: its function, file and folder."""
    return [(test.tier, name) for name in (test.node_id.partition("[")[0], test.file, test.file.rpartition("/")[0])]


def seconds_by_file(tests: Collection[TieredTest], recorded: Mapping[str, float]) -> Counter[str]:
    """A test without a record counts with the mean of its closest family, so a new test is never free."""
    samples = defaultdict(list)
    for test in tests:
        if test.node_id in recorded:
            for family in _families(test):
                samples[family].append(recorded[test.node_id])
    seconds: Counter[str] = Counter()
    for test in tests:
        if test.node_id in recorded:
            seconds[test.file] += recorded[test.node_id]
        else:
            seconds[test.file] += next((mean(samples[each]) for each in _families(test) if each in samples), UNKNOWN_S)
    return seconds


def split(seconds: Mapping[str, float], count: int) -> list[dict[str, float]]:
    """Give each file, the longest first, to the shard that has the least work so far."""
    shards: list[dict[str, float]] = [{} for _ in range(count)]
    for file in sorted(seconds, key=lambda file: (-seconds[file], file)):
        min(shards, key=lambda shard: sum(shard.values()))[file] = seconds[file]
    return shards


def wall_time_s(shard: Mapping[str, float]) -> float:
    """On two workers that each take whole files, in the worst order: the longest file starts last."""
    return (sum(shard.values()) + max(shard.values(), default=0)) / 2


def budget_use(tests: Collection[TieredTest], recorded: Mapping[str, float]) -> dict[str, tuple[float, int]]:
    """For each budget, the seconds that ``tests`` take and the seconds that are allowed."""

    def seconds(*tiers: str) -> Counter[str]:
        return seconds_by_file([test for test in tests if test.tier in tiers], recorded)

    longest_shard = max(map(wall_time_s, split(seconds("slow"), SLOW_SHARDS)))
    return {
        "default tier": (seconds("default").total(), DEFAULT_BUDGET_S),
        "default and gate tiers": (seconds("default", "gate").total(), CI_BUDGET_S),
        f"longest of {SLOW_SHARDS} slow shards": (longest_shard, SLOW_SHARD_BUDGET_S),
    }


def slowdown_report(measured: Mapping[str, float], recorded: Mapping[str, float]) -> list[str]:
    """A run's time beside the recorded time, and the tests that took more than twice their share.

    A test's share is its recorded part of this run's time, so a machine that is slow throughout names no test.
    """
    known = measured.keys() & recorded.keys()
    measured_s, recorded_s = (sum(seconds[node_id] for node_id in known) for seconds in (measured, recorded))
    lines = [f"{len(known)} tests took {measured_s:.0f} s, and are recorded with {recorded_s:.0f} s."]
    if unknown := measured.keys() - known:
        lines.append(f"{len(unknown)} tests without a record took {sum(measured[each] for each in unknown):.0f} s.")
    for node_id in sorted(known, key=measured.__getitem__, reverse=True):
        share_s = recorded[node_id] * measured_s / recorded_s if recorded_s else 0.0
        if measured[node_id] > max(2 * share_s, share_s + NOISE_S):
            lines.append(f"More than twice its share: {measured[node_id]:.1f} s instead of {share_s:.1f} s, {node_id}")
    return lines
