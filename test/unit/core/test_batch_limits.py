"""When load is blamed for a crash, which limit follows, and when it ends."""

from __future__ import annotations

import signal

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_limits import CLEAN_S, RETURNS_WITHIN_S, BatchLimits
from sglang_kevlar.core.batch_sizes import BatchRules, BatchSize, LastBatches
from sglang_kevlar.core.blame import LOOP_INTERVAL_S, PoisonDetector
from sglang_kevlar.core.evidence import BlameVerdict, FailureFacts
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import GroupLost

RULES = BatchRules(prefill_unit=64, min_prefill_tokens=192, launch_prefill_tokens=8192)
FULL_PREFILL = BatchSize(prefill_tokens=8192)
RAN_WELL = BatchSize(4096, 64)
HANG = {"exception": "", "place": ""}
SEGFAULT = HANG | {"exit_status": -signal.SIGSEGV}


@pytest.mark.parametrize(
    ("failed", "ran_well", "limit"),
    [
        ((8192, 0), (3000, 40), (2944, 0)),
        ((8192, 40), (8192, 40), (2048, 0)),
        ((8192, 0), (192, 1), (2048, 0)),
        ((512, 0), (128, 1), (192, 0)),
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
    flags = BatchRules(64, 192, 8192, dp_ranks=4, stages=2).flags_for(limit)
    assert flags == "--chunked-prefill-size 2048 --max-running-requests 64"
    assert BatchRules(64, 192, 8192, is_chunked=False).flags_for(BatchSize(512)) == "--max-prefill-tokens 512"


class Replicas:
    def __init__(self) -> None:
        args = KevlarArgs()
        self.now = 0.0
        self.detector = PoisonDetector(args, Journal(args, "f"), lambda: self.now)
        self.limits: BatchLimits = self.detector.limits
        self.lifecycles = [KnownGroup(group, "active", args).lifecycle for group in range(3)]
        for lifecycle, hardware in zip(self.lifecycles, ("H200", "H200", "B200"), strict=True):
            lifecycle.batch_rules, lifecycle.hardware = RULES, hardware
        self.incidents = []

    def crash(self, running=FULL_PREFILL, served_s=1.0, ran_well=RAN_WELL, is_too_large=False, **facts) -> None:
        """By default an exception, always the same one."""
        self.lifecycles[0].connected_at = self.now
        self.serve(served_s)
        epoch = len(self.incidents) + 1
        facts = {"exception": "KeyError", "place": "scheduler:1", "is_out_of_memory": is_too_large} | facts
        batch = LastBatches(running, ran_well, is_too_large)
        loss = GroupLost(0, epoch, "", "exit", 0.0, facts=FailureFacts(batch=batch, **facts))
        self.detector.on_loss(loss, self.lifecycles[0], [], self.now)
        self.incidents.append(self.detector.incident(0, epoch))

    def sizes_after(self, crashes: int, **how) -> list[BatchSize | None]:
        return [self.crash(**how) or self.size() for _ in range(crashes)]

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
    ("first", "second", "is_limited"),
    [
        ({}, {}, True),
        (SEGFAULT, SEGFAULT, True),
        ({"place": ""}, HANG | {"exit_status": -signal.SIGABRT}, True),  # a GPU's error, seen by different threads
        ({}, {"served_s": RETURNS_WITHIN_S - 1}, True),
        ({}, {"served_s": RETURNS_WITHIN_S + 1}, False),
        ({}, {"place": "scheduler:2"}, False),
        ({}, {"is_from_outside": True}, False),
        ({}, {"site": "detokenizer"}, False),
        ({"running": BatchSize(4096)}, {}, False),
        ({}, {"running": BatchSize(4096)}, False),
        ({"running": BatchSize(5000)}, {"ran_well": BatchSize(5000)}, False),
        ({"running": BatchSize(requests=65)}, {}, False),
    ],
)
def test_two_crashes_set_a_limit_if_they_are_the_same_and_in_batches_that_have_never_run_well(
    replicas: Replicas, first, second, is_limited
) -> None:
    replicas.crash(**first)
    assert replicas.size() is None
    replicas.crash(**second)
    assert replicas.size() == (BatchSize(4096) if is_limited else None)


@pytest.mark.parametrize(("served_s", "size"), [(LOOP_INTERVAL_S, BatchSize(0, 20)), (LOOP_INTERVAL_S + 1, None)])
def test_the_third_crash_of_a_loop_sets_a_limit_in_a_batch_that_has_run_well(replicas, served_s, size) -> None:
    assert replicas.sizes_after(3, running=BatchSize(requests=40), served_s=served_s) == [None, None, size]


def test_a_loop_needs_three_of_the_same_crash_and_survives_others_in_between(replicas: Replicas) -> None:
    for line in (1, 2, 1, 3, 1):
        assert replicas.size() is None
        replicas.crash(BatchSize(requests=40), place=f"scheduler:{line}")
    assert replicas.size() == BatchSize(requests=20)


@pytest.mark.parametrize("facts", [HANG, {"is_injected": True}], ids=["hang", "injected"])
def test_hangs_and_injected_exceptions_are_no_evidence(replicas: Replicas, facts) -> None:
    assert replicas.sizes_after(30, **facts) == [None] * 30


@pytest.mark.parametrize(("was_recently_reset", "size"), [(False, BatchSize(2048)), (True, None)])
def test_memory_that_runs_out_is_evidence_at_once_unless_a_reset_may_have_leaked_it(
    replicas, was_recently_reset, size
) -> None:
    replicas.crash(ran_well=BatchSize(192, 1), is_out_of_memory=True, was_reset=was_recently_reset, probation_s=100.0)
    assert replicas.size() == size


def test_stray_exceptions_on_a_quiet_server_never_limit_its_busy_hours(replicas: Replicas) -> None:
    two = {"running": BatchSize(requests=2), "ran_well": BatchSize(192, 2)}
    assert replicas.sizes_after(3, **two) == [None] * 3
    replicas.crash(BatchSize(requests=24), served_s=CLEAN_S, ran_well=BatchSize(2000, 24))
    assert replicas.size() is None


@pytest.mark.parametrize(
    ("failed", "limits"),
    [
        (BatchSize(requests=6), [None, None, None, BatchSize(requests=3)]),
        (BatchSize(requests=10), [None, BatchSize(requests=8), BatchSize(requests=4)]),
        (BatchSize(1000), [None, BatchSize(512), BatchSize(192)]),
    ],
)
def test_only_a_loop_that_continues_takes_a_limit_below_the_floor_and_never_for_good(replicas, failed, limits) -> None:
    tiny = BatchSize(100, 1)
    for limit in limits:
        replicas.crash(replicas.size() or failed, ran_well=tiny)
        assert replicas.size() == limit
    for _ in range(3):
        replicas.serve(CLEAN_S)
        size = replicas.size()
        assert size is None or size == size.raised_to(RULES.floor)
        replicas.crash(failed, ran_well=tiny)


def test_a_permanent_limit_from_before_a_frontends_restart_ends_below_the_floor(replicas: Replicas) -> None:
    replicas.limits.adopt(replicas.lifecycles[0], BatchSize(requests=1), is_permanent=True)
    replicas.limits.adopt(replicas.lifecycles[1], BatchSize(requests=8), is_permanent=True)
    replicas.serve(CLEAN_S)
    assert (replicas.size(0), replicas.size(1)) == (None, BatchSize(requests=8))


@pytest.mark.parametrize(
    "crash", [{"place": "scheduler:2"}, {"served_s": 600}, {"running": BatchSize(6000)}, HANG], ids=str
)
def test_a_crash_without_evidence_leaves_a_limit_as_it_is(replicas: Replicas, crash) -> None:
    replicas.sizes_after(2)
    replicas.crash(**{"running": BatchSize(4096)} | crash)
    assert replicas.size() == BatchSize(4096)


def test_no_limit_is_set_while_the_feature_is_off_or_the_group_cannot_keep_one(replicas: Replicas) -> None:
    replicas.lifecycles[0].features_off = frozenset({"batch-limit"})
    replicas.crash(is_too_large=True)
    replicas.lifecycles[0].features_off, replicas.lifecycles[0].batch_rules = frozenset(), None
    replicas.crash(is_too_large=True)
    assert replicas.size() is None and [each.verdict for each in replicas.incidents] == [BlameVerdict.OPEN] * 2


def test_only_a_like_replica_that_takes_the_requests_gets_the_limit(replicas: Replicas) -> None:
    replicas.crash(is_too_large=True)
    assert replicas.incidents[0].verdict is BlameVerdict.LOAD and replicas.size(1) is None
    for lifecycle in replicas.lifecycles:
        replicas.limits.on_dispatch(lifecycle, replicas.incidents)
    assert [replicas.size(group) for group in range(3)] == [BatchSize(4096), BatchSize(4096), None]


def test_safe_mode_waits_until_smaller_batches_have_failed_too(replicas: Replicas) -> None:
    for running, size in [(8192, BatchSize(4096)), (4096, BatchSize(1024)), (1024, None)]:
        replicas.crash(BatchSize(running), is_too_large=True)
        assert replicas.size() == size
        assert replicas.detector.is_unexplained(replicas.incidents, ()) == (size is None)


def test_a_culprit_ends_the_limit(replicas: Replicas) -> None:
    replicas.crash(), replicas.crash()
    replicas.detector.on_poison_elsewhere([(0, 2)])
    assert replicas.size() is None


def test_a_limit_is_lifted_once_and_then_stays(replicas: Replicas) -> None:
    replicas.sizes_after(2)
    replicas.serve(CLEAN_S - 1)
    assert replicas.size()
    replicas.serve(1)
    assert replicas.size() is None and not replicas.detector.is_unexplained(replicas.incidents, ())
    replicas.crash()
    replicas.crash(BatchSize(3), served_s=10 * CLEAN_S)
    assert replicas.size() == BatchSize(4096)
    replicas.crash(BatchSize(4096), is_too_large=True)
    assert replicas.size() == BatchSize(1024)
    replicas.serve(CLEAN_S)
    assert replicas.size() == BatchSize(4096)
    replicas.limits.forget(0)
    replicas.crash(served_s=LOOP_INTERVAL_S + 1)
    assert replicas.size() is None


@pytest.mark.parametrize(
    ("later", "permanent"),
    [
        ({"ran_well": BatchSize(100, 1)}, BatchSize(4096)),
        ({"ran_well": BatchSize(7000, 1)}, BatchSize(6976)),
        ({"ran_well": FULL_PREFILL}, None),
        ({"running": BatchSize(4000)}, None),
        ({"running": BatchSize(requests=500)}, None),
        ({"served_s": RETURNS_WITHIN_S + 1}, None),
        ({"place": "scheduler:2"}, None),
    ],
)
def test_a_limit_returns_only_for_the_same_crash_and_keeps_what_has_run_well_since(replicas, later, permanent) -> None:
    replicas.sizes_after(2)
    replicas.serve(CLEAN_S)
    replicas.crash(**{"served_s": 600} | later)
    replicas.serve(CLEAN_S)
    assert replicas.size() == permanent


@pytest.mark.parametrize(("since", "permanent"), [(100, BatchSize(requests=100)), (128, None)])
def test_memory_that_runs_out_again_limits_for_good_unless_that_batch_has_run_well_since(replicas, since, permanent):
    for ran_well in (128, since):
        replicas.crash(BatchSize(requests=128), ran_well=BatchSize(100, ran_well), is_too_large=True)
        assert replicas.size()
        replicas.serve(CLEAN_S)
    assert replicas.size() == permanent


def test_a_limit_for_another_crash_does_not_remove_the_floor(replicas: Replicas) -> None:
    replicas.limits.adopt(replicas.lifecycles[0], BatchSize(4096), is_permanent=True)
    assert replicas.sizes_after(3, running=BatchSize(requests=2), ran_well=BatchSize(192, 2))[-1] == BatchSize(4096)


@pytest.mark.parametrize(("requests", "size"), [(200, BatchSize(4096, 64)), (60, BatchSize(4096))])
def test_a_prompt_that_a_limit_cannot_split_is_evidence_only_against_a_new_number_of_requests(replicas, requests, size):
    replicas.crash(is_too_large=True)
    replicas.crash(BatchSize(6000, requests), is_too_large=True)
    assert replicas.size() == size
