"""``scripts/test --save-durations``: commit the durations that runs have measured, and print the use of each budget."""

from __future__ import annotations

from kevlar_testing.paths import REPOSITORY
from kevlar_testing.tiers import durations
from kevlar_testing.tiers.collection import collect_all
from kevlar_testing.tiers.markers import TIERS


def main() -> None:
    tests = [test for test in collect_all(REPOSITORY) if test.tier in TIERS]
    known = durations.load(REPOSITORY / durations.COMMITTED) | durations.load(REPOSITORY / durations.MEASURED)
    recorded = {test.node_id: known[test.node_id] for test in tests if test.node_id in known}
    durations.save(REPOSITORY / durations.COMMITTED, recorded)
    for tier in TIERS:
        node_ids = {test.node_id for test in tests if test.tier == tier}
        print(f"{tier} tier: {len(node_ids)} tests, {len(node_ids - recorded.keys())} without a recorded duration")
    for name, (seconds, budget) in durations.budget_use(tests, recorded).items():
        print(f"{name}: {seconds:.0f} of {budget} s")


if __name__ == "__main__":
    main()
