"""A frontend's table of remote groups: ids by name, epochs that never repeat, losses reported once."""

from __future__ import annotations

from typing import Any

import pytest

from sglang_kevlar.cluster.protocol import GroupState, Identity, StateMessage, decode, encode, from_group
from sglang_kevlar.cluster.sessions.table import FORGET_AFTER_S, JoinedGroups
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Suspicion, Symptom
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.membership import GroupLost, GroupReady, GroupSuspect, GroupTrusted, HangReported
from sglang_kevlar.core.stall import QuietTime

READY: dict[str, Any] = {"phase": "ready", "init_info": {"max_total_num_tokens": 5}}


def identity(name: str = "a", host: str = "h") -> Identity:
    return Identity(name=name, host=host, instance="i")


def state(epoch: int = 1, phase: str = "ready", **fields: Any) -> GroupState:
    extra = {"init_info": {"max_total_num_tokens": 5}} if phase == "ready" else {}
    return GroupState(epoch=epoch, phase=phase, **{**extra, **fields})


def table(**args: Any) -> JoinedGroups:
    return JoinedGroups(KevlarArgs(**args), first=2)


def kinds(events: list[Any]) -> list[type]:
    return [type(event) for event in events]


def test_remote_group_ids_follow_the_local_ids_and_are_stable_by_name() -> None:
    t = table()
    assert [event.group for event in t.joined("s1", identity("a"), state(), 0.0)] == [2]
    assert [event.group for event in t.joined("s2", identity("b"), state(), 0.0)] == [3]
    t.ended("s1", "left", "bye", 1.0, 1.0)
    assert set(t.groups) == {3}, "who leaves on purpose is forgotten at once"
    (ready,) = t.joined("s3", identity("a"), state(), 2.0)
    assert (ready.group, ready.epoch) == (2, 2), "the same group, and another incarnation"


def test_every_session_and_remote_epoch_starts_a_new_local_epoch() -> None:
    t = table()
    (first,) = t.joined("s1", identity(), state(7), 0.0)
    lost, ready = t.on_state("s1", state(8), 1.0)
    assert (type(lost), lost.epoch, type(ready), ready.epoch) == (GroupLost, first.epoch, GroupReady, first.epoch + 1)
    (lost,) = t.ended("s1", "network", "silent", 1.0, 4.0)
    assert (lost.epoch, lost.kind, lost.detect_s) == (ready.epoch, "network", 3.0)
    (again,) = t.joined("s2", identity(), state(8), 5.0)
    assert again.epoch == ready.epoch + 1, "the same incarnation over there, but of another session"


def test_loss_is_reported_once_with_the_groups_cause() -> None:
    t = table()
    t.joined("s1", identity(), state(1), 0.0)
    (lost,) = t.on_state("s1", state(1, "down", cause="rank0 exited", kind="exit"), 1.0)
    assert (lost.cause, lost.kind) == ("rank0 exited", "exit")
    assert t.on_state("s1", state(1, "down", cause="rank0 exited", kind="exit"), 2.0) == []
    assert t.on_state("s1", state(2, "starting"), 3.0) == [] and t.groups[2].shown == "starting"
    assert kinds(t.on_state("s1", state(2), 4.0)) == [GroupReady]
    assert (
        kinds(t.ended("s1", "network", "closed", 5.0, 5.0)) == [GroupLost] and t.ended("s1", "network", "", 6, 6) == []
    )


def test_fenced_group_stays_down_until_it_restarts() -> None:
    t = table()
    (ready,) = t.joined("s1", identity(), state(1), 0.0)
    events = t.declare_lost(2, ready.epoch, "does not read", 1.0, kind="unfit")
    assert kinds(events) == [GroupLost, KillGroupMessage] and t.groups[2].shown == "down"
    assert t.declare_lost(2, ready.epoch, "again", 1.0, kind="unfit") == []
    assert kinds(t.on_state("s1", state(1), 2.0)) == [KillGroupMessage], "it has not heard yet"
    assert kinds(t.on_state("s1", state(2), 3.0)) == [GroupReady]
    assert t.declare_lost(2, ready.epoch, "of an old epoch", 4.0, kind="unfit") == []
    assert t.declare_lost(9, 1, "of nobody", 4.0, kind="unfit") == []


def test_silence_and_suspicions_deprioritize_a_group_without_losing_it() -> None:
    t = table()
    t.joined("s1", identity(), state(), 0.0)
    assert kinds(t.on_silence("s1", True)) == [GroupSuspect] and t.groups[2].shown == "suspect"
    stopped = Suspicion("rank0 stopped")
    assert t.on_state("s1", state(suspicions=[stopped]), 1.0) == [], "it was suspect before"
    (held_up,) = t.on_state("s1", state(suspicions=[stopped, Symptom.HELD_UP.of("rank0")]), 1.0)
    assert isinstance(held_up, GroupSuspect) and held_up.held_up, "its requests should move"
    assert t.on_silence("s1", False) == []
    assert kinds(t.on_state("s1", state(), 2.0)) == [GroupTrusted]
    assert t.on_silence("gone", True) == []


@pytest.mark.parametrize("symptom", [None, *Symptom])
def test_the_symptom_and_not_the_text_of_a_suspicion_counts(symptom: Symptom | None) -> None:
    suspicion = Suspicion(Symptom.EXITING.of("a notice says that it").text, symptom)
    sent = encode(StateMessage(session="s1", number=0, state=state(suspicions=[suspicion])))
    t = table()
    t.joined("s1", identity(), decode(from_group, sent).state, 0.0)
    assert t.groups[2].lifecycle.watch.symptoms == {symptom} - {None}


def test_the_record_of_a_failure_arrives_whole_and_its_cause_unchanged() -> None:
    facts = FailureFacts(exit_status=1, diagnosis=Diagnosis(BlameVerdict.DEVICE), probation_s=0.0)
    down = state(1, "down", kind="exit", cause="a GPU has failed: rank0 exited", failure=facts)
    t = table()
    t.joined("s1", identity(), state(), 0.0)
    (lost,) = t.on_state("s1", decode(from_group, encode(StateMessage(session="s1", number=0, state=down))).state, 1.0)
    assert (lost.facts, lost.cause) == (facts, down.cause)


def test_a_group_is_known_to_be_quiet_before_it_stalls_and_shortly_after() -> None:
    t, there = table(), QuietTime()
    t.joined("s1", identity(), state(), 0.0)
    there.note(1.0, 1.0)
    assert there.reported_s(1.0) == 0, "an idle loop that sleeps would cause messages"
    there.note(2.1, 2.0)
    assert t.on_state("s1", state(quiet_s=there.reported_s(2.0)), 2.0) == []
    t.on_state("s1", state(), 2.5)
    assert [t.groups[2].lifecycle.watch.quiet.recent_s(now) for now in (3.0, 4.0)] == [2, 0]


def test_disconnected_group_stays_in_the_table_until_it_expires() -> None:
    t = table()
    t.joined("s1", identity("a"), state(), 0.0)
    t.joined("s2", identity("b"), state(role="standby"), 0.0)
    assert t.groups[2].role == "active"
    t.ended("s1", "network", "closed", 10.0, 10.0)
    t.forget_missing(10.0 + FORGET_AFTER_S - 1)
    assert t.groups[2].role == "active" and t.groups[2].shown == "down" and t.groups[2].link == "down"
    t.forget_missing(10.0 + FORGET_AFTER_S)
    assert set(t.groups) == {3}


def test_frontend_enforces_the_error_budget() -> None:
    t = table(error_budget=2, error_window=10.0)
    (ready,) = t.joined("s1", identity(), state(), 0.0)
    assert t.on_internal_error(2, ready.epoch, 1.0) == []
    assert kinds(t.on_internal_error(2, ready.epoch, 2.0)) == [GroupLost, KillGroupMessage]
    assert t.on_internal_error(2, ready.epoch, 3.0) == []


def test_ids_of_long_departed_groups_are_reused(monkeypatch) -> None:
    monkeypatch.setattr("sglang_kevlar.cluster.sessions.table.MAX_DEPARTED_GROUPS", 0)
    t = table()
    for session, name in enumerate("abc"):
        t.joined(str(session), identity(name), state(), 0.0)
        if name != "b":
            t.ended(str(session), "left", "", 0.0, 0.0)
    (ready,) = t.joined("9", identity("a"), state(), 0.0)
    assert ready.group == 3, "a's first id went to b, and that of c to a"
    assert ready.epoch == 2, "no epoch of an id has a number twice"
    assert set(t.groups) == {2, 3}


def test_a_hang_report_is_passed_on_once_under_this_frontends_number_of_its_epoch() -> None:
    t, report = table(), HangReport(7, "summary", "text")
    t.joined("s1", identity(), state(7), 0.0)
    t.on_state("s1", state(7, "down", kind="hang"), 1.0)
    assert t.on_state("s1", state(8, "starting", hang_report=report), 2.0) == [HangReported(2, 1, report)]
    assert t.on_state("s1", state(8, "starting", hang_report=report), 3.0) == []
    assert t.on_state("s1", state(8, "starting"), 4.0) == []
    assert t.joined("s2", identity("b"), state(8, "starting", hang_report=report), 5.0) == []
