"""Membership: every rule of failure detection, and every false alarm that it must not raise."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import (
    HELD_UP_EXTENSION_S,
    MAX_TICK_S,
    SUPERVISOR_TIMEOUT_S,
    SUSPECT_POLL_INTERVAL_S,
)
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_messages import GroupReportMessage, KillGroupMessage, ProcessRef
from sglang_kevlar.core.heartbeat import CpuTime, Heartbeat, Observation, Phase
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupLost, GroupMembership, GroupReady, GroupSuspect, GroupTable, GroupTrusted
from sglang_kevlar.core.recovery import Recovery

pytestmark = pytest.mark.gate

ARGS = KevlarArgs(worker_groups=2, hang_timeout=3.0, hang_per_ktoken=10.0, control_timeout=5.0)
SUPERVISOR = ProcessRef("supervisor", 10, 1)
MEMBERS = [ProcessRef("rank0", 11, 2), ProcessRef("detokenizer", 12, 3)]


def report(epoch: int, phase: str, group: int = 0, **fields) -> GroupReportMessage:
    members = [] if phase in ("down", "stopped") else MEMBERS
    return GroupReportMessage(group=group, epoch=epoch, phase=phase, supervisor=SUPERVISOR, members=members, **fields)


def ready_now(membership: GroupMembership, group: int, epoch: int) -> GroupReady:
    lifecycle = membership.groups[group].lifecycle
    assert lifecycle.epoch == epoch
    return GroupReady(lifecycle, InitInfo())


def ready(args: KevlarArgs = ARGS, now: float = 100.0) -> GroupMembership:
    membership = GroupMembership(args)
    membership.on_report(report(1, "starting"), now)
    events = membership.on_report(report(1, "ready", init_info={"max_total_num_tokens": 7}), now)
    assert events == [GroupReady(membership.groups[0].lifecycle, InitInfo(max_total_num_tokens=7))]
    return membership


class Watcher:
    """Observes group 0 as the monitor does, on a clock of its own."""

    def __init__(self, membership: GroupMembership, now: float = 100.0) -> None:
        self.membership = membership
        self.now = now
        self.start = now
        self.events: list = []

    def look(self, beats=(), stopped=(), cpu=None, step: float = SUSPECT_POLL_INTERVAL_S, traced=(), runs=None) -> list:
        self.now += step
        obs = Observation(dict(beats), frozenset(stopped), cpu or {}, frozenset(traced), runs or {})
        events = self.membership.on_observation(0, 1, obs, self.now)
        self.events += events
        return events

    def watch(self, seconds: float, report_too: bool = True, **kwargs) -> GroupLost | None:
        """Poll every OBSERVE_INTERVAL for this long, or until the group is lost."""
        for _ in range(round(seconds / SUSPECT_POLL_INTERVAL_S)):
            if report_too:
                self.membership.on_report(report(1, "ready"), self.now)
            for event in self.look(**kwargs):
                if isinstance(event, GroupLost):
                    return event
        return None

    def beat(self, phase: Phase, tokens: int = 1, steps: int = 1) -> Heartbeat:
        ns = int(self.now * 1e9)
        return Heartbeat(phase, tokens, ns, ns, steps)


def lost(events) -> GroupLost:
    (event,) = [e for e in events if isinstance(e, GroupLost)]
    return event


# Reports


def test_ready_is_reported_once_per_epoch_and_roles_follow_the_flags():
    membership = ready(KevlarArgs(worker_groups=3, standby_groups=1))
    assert [g.role for g in membership.groups.values()] == ["active", "active", "standby"]
    assert [g.lifecycle.state for g in membership.groups.values()] == ["joining", "starting", "starting"]
    assert membership.on_report(report(1, "ready"), 101) == []


def test_group_has_one_epoch_at_a_time():
    table: GroupTable[KnownGroup] = GroupTable(ARGS)
    group = table.groups[0] = KnownGroup(0, "active", ARGS)
    assert table.begins(group, InitInfo(), 100) == [GroupReady(group.lifecycle, InitInfo())]
    first = group.lifecycle
    lost, ready = table.begins(group, InitInfo(), 101)
    assert (
        (type(lost), lost.epoch, ready.lifecycle) == (GroupLost, 1, group.lifecycle)
        and first.is_over
        and group.lifecycle.is_ready
    )


def test_older_epoch_is_ignored():
    membership = ready()
    membership.on_process_exit(0, 1, "rank0", 101)
    assert membership.on_report(report(2, "ready"), 102) == [ready_now(membership, 0, 2)]
    assert membership.on_report(report(1, "down", cause="late"), 103) == []
    assert membership.on_process_exit(0, 1, "supervisor", 103) == []
    assert membership.on_observation(0, 1, Observation({}, frozenset({"rank0"})), 104) == []
    assert membership.on_internal_error(0, 1, 104) == []
    assert membership.declare_lost(0, 1, "late", 104) == []
    assert membership.groups[0].lifecycle.is_ready and membership.groups[0].epoch == 2


def test_lost_epoch_that_reports_ready_stays_down_and_is_killed_again():
    membership = ready()
    events = membership.on_process_exit(0, 1, "rank0", 101)
    assert [type(e) for e in events] == [GroupLost, KillGroupMessage]
    assert events[0].kind == "exit" and "rank0" in events[0].cause
    assert membership.on_report(report(1, "ready"), 102) == [KillGroupMessage(0, 1, "rank0 exited", "exit")]
    assert membership.groups[0].shown == "down"
    assert membership.on_process_exit(0, 1, "detokenizer", 102) == []
    # The supervisor reports a more precise cause, and the time until its next start.
    assert membership.on_report(report(1, "down", cause="rank0: signal 9", retry_in=2.0), 103) == []
    assert membership.groups[0].lifecycle.cause == "rank0: signal 9"
    assert membership.groups[0].retry_in(103.5) == pytest.approx(1.5)
    assert membership.groups[0].retry_in(110) == 0


@pytest.mark.parametrize("phase", ["down", "stopped"])
def test_down_or_stopped_report_is_a_loss(phase):
    events = ready().on_report(report(1, phase, cause="rank0: signal 11"), 101)
    assert events == [GroupLost(0, 1, "rank0: signal 11", "report", 0.0, facts=FailureFacts(probation_s=0.0))]


def test_report_of_a_later_epoch_ends_the_current_one():
    membership = ready()
    events = membership.on_report(report(3, "starting"), 101)
    assert [type(e) for e in events] == [GroupLost, KillGroupMessage]
    assert {e.epoch for e in events} == {1}
    assert membership.groups[0].shown == "starting"
    events = membership.on_report(report(5, "ready"), 102)
    assert events == [ready_now(membership, 0, 5)]


def test_frontend_that_starts_late_learns_the_current_state():
    membership = GroupMembership(ARGS)
    assert membership.on_report(report(7, "down", cause="no memory", retry_in=4), 100) == []
    group = membership.groups[0]
    assert (group.shown, group.lifecycle.cause) == ("down", "no memory")
    assert membership.on_report(report(1, "ready", group=1), 100) == [ready_now(membership, 1, 1)]


def test_ready_report_with_an_exited_process_is_fenced():
    membership = GroupMembership(ARGS)
    events = membership.on_report(report(4, "ready"), 100, gone=frozenset({"rank0"}))
    assert events == [KillGroupMessage(0, 4, "rank0 exited", "exit")]
    assert membership.on_report(report(4, "ready"), 101) == [KillGroupMessage(0, 4, "rank0 exited", "exit")]
    assert membership.on_report(report(5, "ready"), 101) == [ready_now(membership, 0, 5)]


def test_exit_while_starting_fences_without_a_loss():
    membership = GroupMembership(ARGS)
    membership.on_report(report(1, "starting"), 100)
    assert membership.on_process_exit(0, 1, "rank0", 101) == [KillGroupMessage(0, 1, "rank0 exited", "exit")]
    assert membership.on_report(report(1, "ready"), 102) == [KillGroupMessage(0, 1, "rank0 exited", "exit")]


def test_supervisor_exit_is_a_loss():
    assert lost(ready().on_process_exit(0, 1, "supervisor", 101)).kind == "exit"


# Operator


def test_drain_persists_across_restarts():
    membership = ready()
    membership.groups[0].drains["operator"] = 100.0
    assert membership.groups[0].shown == "draining"
    events = membership.declare_lost(0, 1, "restart", 101, planned=True)
    assert lost(events).kind == "operator"
    assert events[-1] == KillGroupMessage(0, 1, "restart", "operator", planned=True)
    assert membership.on_report(report(1, "ready"), 101.5) == [
        KillGroupMessage(0, 1, "restart", "operator", planned=True)
    ]
    assert membership.groups[0].shown == "down"
    membership.on_report(report(2, "ready"), 102)
    assert membership.groups[0].shown == "draining"
    membership.groups[0].drains.clear()
    assert membership.groups[0].lifecycle.is_ready


def test_crash_of_a_draining_group_is_detected():
    membership = ready()
    membership.groups[0].drains["operator"] = 100.0
    assert lost(membership.on_process_exit(0, 1, "rank0", 101)).kind == "exit"


# Stopped


@pytest.mark.parametrize("name", ["rank0", "detokenizer"])
def test_process_stopped_longer_than_the_grace_period_is_a_loss(name):
    watcher = Watcher(ready())
    event = watcher.watch(5, stopped=[name])
    assert event is not None and event.kind == "stopped" and name in event.cause
    assert ARGS.stop_grace < event.detect_s <= ARGS.stop_grace + 2 * SUSPECT_POLL_INTERVAL_S
    assert isinstance(watcher.events[0], GroupSuspect)


def test_process_stopped_within_the_grace_period_is_only_suspect():
    watcher = Watcher(ready())
    for _ in range(20):  # each stop is judged separately
        assert watcher.watch(ARGS.stop_grace, stopped=["rank0"]) is None
        assert watcher.watch(1.0) is None
    assert watcher.membership.groups[0].lifecycle.is_ready
    assert [type(e) for e in watcher.events] == [GroupSuspect, GroupTrusted] * 20


def test_process_paused_by_a_debugger_is_suspect_but_not_lost():
    watcher = Watcher(ready())
    beats = {name: watcher.beat(Phase.FORWARD) for name in ("rank0", "rank1")}  # rank 1 waits for rank 0
    assert watcher.watch(HELD_UP_EXTENSION_S, beats=beats, traced=["rank0"]) is None
    (suspect,) = watcher.events
    assert suspect.held_up and suspect.why == Symptom.HELD_UP.of("rank0").text
    assert watcher.watch(3.0) is None  # the debugger has detached, and the rank runs again
    assert watcher.events[1:] == [GroupTrusted(0, 1)] and watcher.membership.groups[0].lifecycle.is_ready


def test_rank_may_wait_for_a_paused_rank_on_another_node():
    watcher = Watcher(ready())
    beats = {"rank0": watcher.beat(Phase.FORWARD)}
    there = {"suspicions_elsewhere": [Symptom.HELD_UP.of("node 1: rank1")]}
    watcher.membership.on_report(report(1, "ready", **there), watcher.now)
    assert watcher.watch(HELD_UP_EXTENSION_S, report_too=False, beats=beats) is None
    assert next(e.held_up for e in watcher.events if isinstance(e, GroupSuspect))
    watcher.membership.on_report(report(1, "ready"), watcher.now)
    assert watcher.watch(1.0) is None and watcher.membership.groups[0].lifecycle.is_ready


def test_debugger_that_never_detaches_is_a_hang():
    watcher = Watcher(ready())
    beats = {"rank0": watcher.beat(Phase.FORWARD, tokens=0)}
    event = watcher.watch(2 * HELD_UP_EXTENSION_S, beats=beats, traced=["rank0"])
    assert event is not None and event.kind == "hang"
    assert 0 < watcher.now - watcher.start - HELD_UP_EXTENSION_S - ARGS.hang_timeout < 1


def test_brief_pause_for_a_stack_dump_causes_no_event():
    watcher = Watcher(ready())
    for _ in range(20):
        assert watcher.watch(ARGS.stop_grace, traced=["rank0"]) is None
        assert watcher.watch(1.0) is None
    assert watcher.events == []


@pytest.mark.parametrize("seen_running", [0, 2])
def test_process_throttled_by_repeated_stops_is_suspect_but_not_lost(seen_running):
    """A CPU limiter stops and continues the process many times a second, so most or all polls find it stopped."""
    watcher = Watcher(ready())
    for turn in range(1000):
        stops = {"stopped": ["rank0"], "runs": {"rank0": turn}}
        assert watcher.watch(3 * SUSPECT_POLL_INTERVAL_S, **stops) is None
        assert watcher.watch(seen_running * SUSPECT_POLL_INTERVAL_S) is None
    assert watcher.membership.groups[0].lifecycle.held_up
    assert [e.held_up for e in watcher.events if isinstance(e, GroupSuspect)][-1]
    event = watcher.watch(1.0, stopped=["rank0"], runs={"rank0": 1000})
    assert event is not None and event.kind == "stopped"  # the limiter crashed, and left the process stopped


def test_stopped_supervisor_is_only_suspect():
    watcher = Watcher(ready())
    assert watcher.watch(60, report_too=False, stopped=["supervisor"]) is None
    assert watcher.membership.groups[0].shown == "suspect"
    assert watcher.watch(1) is None
    assert watcher.membership.groups[0].lifecycle.is_ready
    assert [type(e) for e in watcher.events] == [GroupSuspect, GroupTrusted]


def test_silent_supervisor_is_only_suspect():
    watcher = Watcher(ready())
    assert watcher.watch(60, report_too=False) is None
    assert [e.why for e in watcher.events] == ["supervisor silent"]


@pytest.mark.parametrize("phase", ["starting", "down"])
def test_silent_supervisor_of_a_non_serving_group_needs_replacing(phase):
    membership = ready()
    membership.on_report(report(2, phase), 100)
    now = 100.0

    def look(seconds: float, step: float) -> bool:
        nonlocal now
        found = False
        for _ in range(round(seconds / step)):
            now += step
            found = found or membership.needs_another_supervisor(0, now)
        return found

    assert not look(SUPERVISOR_TIMEOUT_S - 1, SUSPECT_POLL_INTERVAL_S)
    membership.on_report(report(2, phase), now)
    assert not look(86400.0, 300.0), "time in which we did not watch"
    membership.on_report(report(2, phase), now)
    assert look(SUPERVISOR_TIMEOUT_S + 1, SUSPECT_POLL_INTERVAL_S)


def test_silent_supervisor_of_a_serving_group_is_not_replaced():
    membership = ready()
    assert not any(membership.needs_another_supervisor(0, 100 + 0.1 * tick) for tick in range(10_000))


# Hangs


def test_forward_pass_past_its_deadline_is_a_hang():
    watcher = Watcher(ready())
    beat = watcher.beat(Phase.FORWARD, tokens=200)
    event = watcher.watch(20, beats={"rank0": beat})
    assert event is not None and event.kind == "hang" and "rank0" in event.cause
    assert 5.0 < event.detect_s < 5.2
    assert 5.0 < watcher.now - watcher.start < 5.2


def test_long_prefill_has_a_long_deadline():
    watcher = Watcher(ready())
    assert watcher.watch(160, beats={"rank0": watcher.beat(Phase.FORWARD, tokens=16384)}) is None
    assert watcher.events == []


@pytest.mark.parametrize(("phase", "limit"), [(Phase.CONTROL, 10.0), (Phase.DETOKENIZE, 3.0)])
def test_control_or_detokenize_phase_past_its_deadline_is_a_hang(phase, limit):
    watcher = Watcher(ready())
    beat = watcher.beat(phase, tokens=100_000)
    assert watcher.watch(limit - 0.1, beats={"rank0": beat}) is None
    event = watcher.watch(1, beats={"rank0": beat})
    assert event is not None and event.kind == "hang"


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.WAITING])
def test_starting_and_waiting_phases_have_no_deadline(phase):
    watcher = Watcher(ready())
    assert watcher.watch(3600, beats={"rank0": watcher.beat(phase)}) is None
    assert watcher.events == []


def test_idle_rank_without_heartbeats_is_hung():
    watcher = Watcher(ready())
    idle_for_long = Heartbeat(Phase.IDLE, 0, 0, int(watcher.now * 1e9), 1)
    event = watcher.watch(20, beats={"rank0": idle_for_long, "detokenizer": watcher.beat(Phase.WAITING)})
    assert event is not None and event.kind == "hang" and "rank0 in IDLE" in event.cause
    assert 3.0 < event.detect_s < 3.2


def test_idle_rank_with_heartbeats_is_not_hung():
    watcher = Watcher(ready())
    for _ in range(100):
        beat = Heartbeat(Phase.IDLE, 0, 0, int(watcher.now * 1e9), 1)
        assert watcher.watch(1.1, beats={"rank0": beat}) is None
    assert watcher.events == []


@pytest.mark.parametrize(("phase", "limit"), [(Phase.FORWARD, 103.0), (Phase.CONTROL, 10.0)])
def test_an_idle_rank_may_wait_for_a_busy_one(phase, limit):
    watcher = Watcher(ready())
    beats = {"rank0": watcher.beat(Phase.IDLE), "rank1": watcher.beat(phase, tokens=10_000)}
    assert watcher.watch(limit - 0.1, beats=beats) is None
    event = watcher.watch(1, beats=beats)
    assert event is not None and event.cause.startswith(f"a rank in {phase.name} ")


def test_idle_rank_may_wait_for_a_busy_rank_on_another_node():
    membership = ready()
    watcher = Watcher(membership)
    beats = {"rank0": watcher.beat(Phase.IDLE)}
    membership.on_report(report(1, "ready", busy_elsewhere=True), watcher.now)
    assert watcher.watch(100, beats=beats, report_too=False) is None
    event = watcher.watch(4, beats=beats)
    assert event is not None and event.kind == "hang"


def test_detokenizer_without_heartbeats_is_hung_even_if_the_ranks_progress():
    watcher = Watcher(ready())
    stands_still = watcher.beat(Phase.LISTENING)
    event = None
    while event is None and watcher.now < watcher.start + 60:
        beats = {"rank0": watcher.beat(Phase.FORWARD, steps=int(watcher.now * 10)), "detokenizer": stands_still}
        event = watcher.watch(SUSPECT_POLL_INTERVAL_S, beats=beats)
    assert event is not None and event.kind == "hang" and "detokenizer in LISTENING" in event.cause
    assert 3.0 < event.detect_s < 3.2


def test_kind_of_loss_is_taken_from_the_supervisors_report():
    events = ready().on_report(report(1, "down", cause="node 1 (b): silent", kind="network"), 101)
    assert [(e.kind, e.cause) for e in events] == [("network", "node 1 (b): silent")]


def test_starting_group_is_not_checked_for_hangs_or_stops():
    membership = GroupMembership(ARGS)
    membership.on_report(report(1, "starting"), 100)
    watcher = Watcher(membership)
    beats = {"rank0": watcher.beat(Phase.FORWARD)}
    for _ in range(1000):
        assert watcher.look(beats=beats, stopped=["rank0"]) == []


def test_slow_forward_passes_that_make_progress_are_not_a_hang():
    """Each step finishes just within the deadline."""
    watcher = Watcher(ready())
    for steps in range(20):
        assert watcher.watch(2.9, beats={"rank0": watcher.beat(Phase.FORWARD, steps=steps)}) is None
    assert watcher.events == []


def watch_until_lost(watcher, run_share, wait_shares, first_sample=0):
    """The loss of a rank that stays in a forward pass. Every tenth poll samples its CPU time."""
    beat = watcher.beat(Phase.FORWARD)
    for poll in range(round(60 / SUSPECT_POLL_INTERVAL_S)):
        passed = watcher.now - watcher.start
        sample = CpuTime(passed * run_share, {thread: passed * share for thread, share in enumerate(wait_shares)})
        for event in watcher.look({"rank0": beat}, cpu={"rank0": sample} if poll % 10 == first_sample else {}):
            if isinstance(event, GroupLost):
                return event
    raise AssertionError("the hang was not detected")


@pytest.mark.parametrize("first_sample", [0, 6])
@pytest.mark.parametrize(
    ("run_share", "wait_shares"),
    [(1.0, []), (0.06, [0.15]), (0.01, [0.99, 0.02]), (0.01, [0.33] * 3)],
    ids=["running", "mostly blocked", "starved", "starved threads that take turns"],
)
def test_rank_that_uses_or_waits_for_a_cpu_gets_a_longer_but_bounded_deadline(run_share, wait_shares, first_sample):
    watcher = Watcher(ready())
    event = watch_until_lost(watcher, run_share, wait_shares, first_sample)
    limit, unsampled = 3.01, first_sample * SUSPECT_POLL_INTERVAL_S
    assert event.kind == "hang"
    assert event.detect_s == pytest.approx(unsampled + 4 * (limit - unsampled), abs=0.15)
    (suspect,) = [e for e in watcher.events if isinstance(e, GroupSuspect)]
    assert "rank0 in FORWARD" in suspect.why


@pytest.mark.parametrize("wait_share", [0.0, 0.015, 0.15], ids=["idle host", "loaded host", "overloaded host"])
def test_rank_that_sleeps_in_its_phase_gets_no_longer_deadline(wait_share):
    """A hung rank's nine Gloo threads keep polling. The shares on a loaded host are those of a real rank."""
    assert watch_until_lost(Watcher(ready()), 0.015, [wait_share] * 9).detect_s < 3.3


# Pauses of the monitor


@pytest.mark.parametrize("pause", [1.0, 30.0, 86400.0])
def test_pause_of_the_monitor_is_not_a_failure_of_the_group(pause):
    watcher = Watcher(ready())
    beats = {"rank0": watcher.beat(Phase.FORWARD)}
    watcher.look(beats=beats)
    assert watcher.look(beats=beats, stopped=["rank0"], step=pause) != []  # suspect
    assert [type(e) for e in watcher.look(beats=beats, step=pause)] == [GroupTrusted]
    assert watcher.membership.groups[0].lifecycle.is_ready


def test_slow_frontend_still_detects_a_stopped_rank():
    """Every poll is a second late. Stops and hangs are detected after as many polls as a fast loop would need."""
    watcher = Watcher(ready())
    looks = 0
    while watcher.membership.groups[0].lifecycle.is_ready:
        watcher.look(stopped=["rank0"], step=1.0)
        looks += 1
    assert looks == int(ARGS.stop_grace / MAX_TICK_S) + 2


def test_clock_that_stalls_or_steps_back_causes_no_loss():
    watcher = Watcher(ready())
    beats = {"rank0": watcher.beat(Phase.FORWARD)}
    for step in (0.0, -5.0, 0.0, -50.0) * 100:
        assert not any(isinstance(e, GroupLost) for e in watcher.look(beats, ["rank0"], step=step))


# Internal errors


def test_group_is_lost_when_it_exhausts_its_error_budget_within_the_window():
    args = KevlarArgs(worker_groups=1, error_budget=3, error_window=10.0)
    membership = ready(args)
    for now in (101, 107, 112, 118, 123):  # never three within ten seconds
        assert membership.on_internal_error(0, 1, now) == []
    events = membership.on_internal_error(0, 1, 124)
    assert lost(events).kind == "errors" and lost(events).detect_s == 6
    assert membership.on_internal_error(0, 1, 124) == []
    assert membership.on_report(report(2, "ready"), 130) == [ready_now(membership, 0, 2)]
    assert membership.on_internal_error(0, 2, 130) == []  # the new epoch has a budget of its own


def test_errors_of_requests_with_a_common_fingerprint_count_once():
    membership = ready(KevlarArgs(worker_groups=1, error_budget=3, error_window=10.0))
    for prompt in range(20):  # a batch
        assert membership.on_internal_error(0, 1, 101, frozenset(("call", prompt))) == []
    for call in range(20):  # the same prompt again and again
        assert membership.on_internal_error(0, 1, 102 + call / 10, frozenset((f"other {call}", "prompt"))) == []
    assert lost(membership.on_internal_error(0, 1, 105, frozenset(("third", "another")))).kind == "errors"


@pytest.mark.parametrize(("told", "worn_s"), [(100.0, 40.0), (0.0, 0.0)], ids=["a recent reset", "an old reset"])
def test_a_new_frontend_continues_the_probation_that_the_supervisor_reports(told, worn_s: float) -> None:
    membership = GroupMembership(ARGS)
    membership.on_report(report(2, "ready", recovery=Recovery("reset"), worn_s=told), 100.0)
    lost, _ = membership.on_process_exit(0, 2, "rank0", 160.0)
    assert (lost.facts.probation_s, lost.facts.was_recently_reset) == (worn_s, bool(worn_s))
