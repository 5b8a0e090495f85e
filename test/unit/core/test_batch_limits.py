"""When load is blamed for a crash, which limit follows, and when it ends."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_limits import CLEAN_S, RETURNS_WITHIN_S, BatchLimits
from sglang_kevlar.core.batch_sizes import BatchRecord, BatchRules, BatchSize
from sglang_kevlar.core.blame import Judge
from sglang_kevlar.core.evidence import FailureFacts, Verdict
from sglang_kevlar.core.feature_switches import UNRELATED_AFTER_S
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import GroupLost

RULES = BatchRules(prefill_unit=64, min_prefill_tokens=192)
FULL_PREFILL = BatchSize(prefill_tokens=8192)


@pytest.mark.parametrize(
    ("failed", "ran_well", "limit"),
    [
        ((8192, 0), (3000, 40), (2944, 0)),
        ((8192, 40), (8192, 40), (2048, 0)),
        ((1024, 0), (128, 1), (192, 0)),
        ((2048, 0), (8192, 1), (0, 0)),
        ((3, 4), (128, 4), (0, 0)),
        ((1024, 9), (512, 8), (512, 8)),
        ((0, 12), (128, 1), (0, 6)),
        ((0, 5000), (128, 1), (0, 32)),
        ((0, 5000), (128, 200), (0, 200)),
        ((0, 200), (128, 256), (0, 100)),
        ((0, 100), (128, 256), (0, 64)),
        ((0, 64), (128, 256), (0, 0)),
        ((0, 1), (0, 0), (0, 0)),
        ((0, 0), (128, 8), (0, 0)),
    ],
)
def test_a_limit_is_below_the_failed_batch_and_at_least_a_quarter_of_the_largest(failed, ran_well, limit) -> None:
    assert RULES.smaller_than(BatchSize(*failed), BatchSize(*ran_well)) == BatchSize(*limit)


def test_the_flags_count_all_ranks_and_stages() -> None:
    limit = BatchSize(512, 8)
    flags = BatchRules(64, 192, dp_ranks=4, stages=2).flags_for(limit)
    assert flags == "--chunked-prefill-size 2048 --max-running-requests 64"
    assert BatchRules(64, 192, is_chunked=False).flags_for(BatchSize(512)) == "--max-prefill-tokens 512"


class Replicas:
    def __init__(self) -> None:
        args = KevlarArgs()
        self.now = 0.0
        self.judge = Judge(args, Journal(args, "f"), lambda: self.now)
        self.limits: BatchLimits = self.judge.limits
        self.lifecycles = [KnownGroup(group, "active", args).lifecycle for group in range(3)]
        for lifecycle, hardware in zip(self.lifecycles, ("H200", "H200", "B200"), strict=True):
            lifecycle.batch_rules, lifecycle.hardware = RULES, hardware
        self.incidents = []

    def crash(self, running=FULL_PREFILL, served_s=1.0, is_too_large=False, **facts) -> None:
        self.lifecycles[0].connected_at = self.now
        self.now += served_s
        epoch = len(self.incidents) + 1
        batch = BatchRecord(running, BatchSize(4096, 64), is_too_large)
        loss = GroupLost(0, epoch, "", "exit", 0.0, facts=FailureFacts(batch=batch, **facts))
        self.judge.on_loss(loss, self.lifecycles[0], [], self.now)
        self.incidents.append(self.judge.incident(0, epoch))

    def serve(self, seconds: float) -> None:
        self.now += seconds
        self.limits.lift_due()

    def size(self, group: int = 0) -> BatchSize | None:
        limit = self.limits.by_group.get(group)
        return None if limit is None else limit.size


@pytest.fixture
def replicas() -> Replicas:
    return Replicas()


@pytest.mark.parametrize(
    ("second", "is_limited"),
    [
        ({}, True),
        ({"served_s": UNRELATED_AFTER_S + 1}, False),
        ({"is_from_outside": True}, False),
        ({"site": "detokenizer"}, False),
    ],
)
def test_only_two_like_crashes_set_a_limit(replicas: Replicas, second, is_limited) -> None:
    replicas.crash()
    assert replicas.size() is None
    replicas.crash(**second)
    assert replicas.size() == (BatchSize(4096) if is_limited else None)


def test_no_limit_is_set_while_the_feature_is_off_or_the_group_cannot_keep_one(replicas: Replicas) -> None:
    replicas.lifecycles[0].features_off = frozenset({"batch-limit"})
    replicas.crash(is_too_large=True)
    replicas.lifecycles[0].features_off, replicas.lifecycles[0].batch_rules = frozenset(), None
    replicas.crash(is_too_large=True)
    assert replicas.size() is None and [each.verdict for each in replicas.incidents] == [Verdict.OPEN] * 2


def test_only_a_like_replica_that_takes_the_requests_gets_the_limit(replicas: Replicas) -> None:
    replicas.crash(is_too_large=True)
    assert replicas.incidents[0].verdict is Verdict.LOAD and replicas.size(1) is None
    for lifecycle in replicas.lifecycles:
        replicas.limits.on_dispatch(lifecycle, replicas.incidents)
    assert [replicas.size(group) for group in range(3)] == [BatchSize(4096), BatchSize(4096), None]


def test_safe_mode_waits_until_smaller_batches_have_failed_too(replicas: Replicas) -> None:
    for running, size in [(8192, BatchSize(4096)), (4096, BatchSize(1024)), (1024, None)]:
        replicas.crash(BatchSize(running), is_too_large=True)
        assert replicas.size() == size
        assert replicas.judge.is_unexplained(replicas.incidents, ()) == (size is None)


def test_a_culprit_ends_the_limit(replicas: Replicas) -> None:
    replicas.crash(), replicas.crash()
    replicas.judge.on_poison_elsewhere([(0, 2)])
    assert replicas.size() is None


def test_a_limit_is_lifted_once_and_then_stays(replicas: Replicas) -> None:
    replicas.crash(), replicas.crash()
    replicas.serve(CLEAN_S - 1)
    assert replicas.size()
    replicas.serve(1)
    assert replicas.size() is None and not replicas.judge.is_unexplained(replicas.incidents, ())
    replicas.crash()
    replicas.serve(10 * CLEAN_S)
    replicas.crash(BatchSize(3))
    assert replicas.size() == BatchSize(4096)
    replicas.crash(BatchSize(4096))
    assert replicas.size() == BatchSize(1024)
    replicas.serve(CLEAN_S)
    assert replicas.size() == BatchSize(4096)
    replicas.limits.forget(0)
    replicas.crash(served_s=UNRELATED_AFTER_S + 1)
    assert replicas.size() is None


@pytest.mark.parametrize("later", [{"running": BatchSize(4000)}, {"served_s": RETURNS_WITHIN_S + 1}])
def test_a_crash_in_a_small_batch_or_much_later_is_no_return(replicas: Replicas, later) -> None:
    replicas.crash(is_too_large=True)
    replicas.serve(CLEAN_S)
    replicas.crash(**later)
    assert replicas.size() is None
