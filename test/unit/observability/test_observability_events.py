"""Failover events: a log line is written once its counts are final, and the history is bounded."""

from __future__ import annotations

import json
import logging
from types import SimpleNamespace
from typing import Any

import pytest

from sglang_kevlar.core import clock
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.recovery import Recovery
from sglang_kevlar.observability.events import HANG_TEXTS_SHOWN, HISTORY, FailoverEvents, Redirect, ReportingPod
from sglang_kevlar.observability.failover_record import SAME_FAULT_WITHIN_S
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.pod_protocol.fault_report import FaultReport


class Recorder(NoMetrics):
    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []

    def failover(self, *args: Any) -> None:
        self.calls.append(("failover", *args))

    def redirect(self, *args: Any) -> None:
        self.calls.append(("redirect", *args))

    def resumed(self, *args: Any) -> None:
        self.calls.append(("resumed", *args))

    def refused(self, *args: Any) -> None:
        self.calls.append(("refused", *args))

    def hold(self, *args: Any) -> None:
        self.calls.append(("hold", *args))

    def held(self, *args: Any) -> None:
        self.calls.append(("held", *args))

    def of(self, name: str) -> list[tuple[Any, ...]]:
        return [call[1:] for call in self.calls if call[0] == name]


class World:
    def __init__(self) -> None:
        self.now = 100.0
        self.metrics = Recorder()
        self.events = FailoverEvents(self.metrics, wall_clock=lambda: 1_700_000_000.25)

    def lose(self, *rids: str, group: int = 0, epoch: int = 3) -> None:
        self.events.failover(
            group=group, epoch=epoch, cause="rank0 killed by SIGKILL", kind="signal", detect_ms=20.0, rids=rids
        )


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    world = World()
    monkeypatch.setattr(clock, "monotonic", lambda: world.now)
    return world


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> Any:
    caplog.set_level(logging.DEBUG, logger="sglang_kevlar.events")
    return lambda event: [
        line for line in (json.loads(r.getMessage()) for r in caplog.records) if line["event"] == event
    ]


def test_a_failover_and_its_redirects_name_the_node(world: World, lines: Any) -> None:
    world.events.failover(group=0, epoch=1, cause="killed", kind="exit", detect_ms=0.0, rids=["a"], host="node-7")
    world.events.redirected("a", group=1, epoch=1, delivered_tokens=3)
    world.events.resumed("a", 0, 0)
    assert [line["from_host"] for line in lines("redirect")] == ["node-7"]
    assert [line["host"] for line in lines("failover")] == ["node-7"]


def test_the_events_of_a_request_name_its_adapter(world: World, lines: Any) -> None:
    adapters = {"a": "id-7", "base": None}
    world.events.requests = {rid: SimpleNamespace(adapter=each, is_probe=False) for rid, each in adapters.items()}
    world.events.adapter_name = {"id-7": "sql"}.__getitem__
    world.lose(*adapters)
    for rid in adapters:
        world.events.redirected(rid, group=1, epoch=1, delivered_tokens=3)
        world.events.moved(rid, from_group=1, group=2, epoch=1)
        world.events.left_slow_group(rid, from_group=2, group=1)
        world.events.approximate(rid, "why", first=True)
        world.events.refused(rid, "no_group", "why")
    for event in ("redirect", "queue_move", "slow_migration", "approximate", "refused"):
        assert [line.get("adapter") for line in lines(event)] == ["sql", None]


def test_a_stall_counts_from_the_last_token_that_a_pod_has_reported(world: World) -> None:
    """A parser has sent no event of either stream for 50 s. The second is lost again before it has resumed."""
    world.events.pod_polled(ReportingPod("first", 0, 3, "", tokens_since=world.now - 1))
    world.events.pod_polled(ReportingPod("second", 1, 1, "", tokens_since=world.now + 1))
    world.lose("a", "b")
    world.now += 1
    world.events.resumed("a", 0, 0, last_output_at=50.0)
    world.lose("b", group=1, epoch=1)
    world.now += 1
    world.events.resumed("b", 0, 0, last_output_at=50.0)
    assert [row["stall_ms"]["max"] for row in world.events.history()] == [2000, 3000]


@pytest.mark.parametrize("kind", ["exit", "report"], ids=["the pod names it", "the pod stays silent"])
def test_a_pods_fault_is_counted_once_under_the_cause_in_its_row(world: World, kind: str) -> None:
    pod = ReportingPod("server", 0, 3, "")
    world.events.pod_polled(pod)
    world.events.failover(group=0, epoch=3, cause="has no replica", kind="report", detect_ms=0.0, rids=[])
    world.now += 1
    world.events.pod_polled(pod)
    if kind == "exit":
        world.events.pod_fault(pod, FaultReport("id", "0/1", "exit", "rank0 exited", age_s=1.0, detect_s=0.0))
    for _ in range(2):
        world.now += SAME_FAULT_WITHIN_S
        world.events.pod_polled(pod)
    assert [row["kind"] for row in world.events.history()] == [kind]
    assert world.metrics.of("failover") == [(0, kind, 0.0)]


def test_a_planned_move_that_does_not_happen_saves_nothing(world: World) -> None:
    rids = ["moves", "stays", "ends first"]
    world.events.failover(group=0, epoch=1, cause="drained", kind="operator", detect_ms=0.0, rids=rids)
    world.events.redirected("moves", group=1, epoch=1, delivered_tokens=3)
    world.events.stays("stays")
    for rid in rids:
        world.events.gone(rid)
    assert world.events.history()[0]["saved"] == 1


def test_one_line_per_failover_with_its_final_counts(world: World, lines: Any) -> None:
    world.lose("a", "b", "c", "d", "left")
    world.events.gone("left", "aborted")
    world.events.redirected("a", group=1, epoch=7, delivered_tokens=12)
    world.events.redirected("b", group=1, epoch=7, delivered_tokens=0)
    world.events.held("c")
    world.events.gone("d")
    assert world.events.history()[0]["recomputed_tokens"] == 0
    world.now += 0.03
    world.events.resumed("a", 500, 0)
    world.events.resumed("b", 30, 470)
    world.events.gone("b", "aborted")  # after the outage
    assert not lines("failover")
    world.events.refused("c", "no_group", "no worker group within 60 s")
    assert lines("failover") == [
        {
            "event": "failover",
            "group": 0,
            "epoch": 3,
            "cause": "rank0 killed by SIGKILL",
            "kind": "signal",
            "detect_ms": 20.0,
            "redirected": 2,
            "recomputed_tokens": 530,
            "restored_tokens": 470,
            "stall_ms": {"p50": 50.0, "max": 50.0},
            "held": 1,
            "saved": 3,
            "lost": 1,
            "aborted": 1,
            "refused": ["c"],
            "refused_count": 1,
            "unsettled": 0,
        }
    ]
    assert world.events.history() == [
        {
            "at": "2023-11-14T22:13:20.250+00:00",
            "group": 0,
            "epoch": 3,
            "cause": "rank0 killed by SIGKILL",
            "kind": "signal",
            "detect_ms": 20.0,
            "redirected": 2,
            "recomputed_tokens": 530,
            "restored_tokens": 470,
            "held": 1,
            "saved": 3,
            "lost": 1,
            "aborted": 1,
            "refused": 1,
            "pending": 0,
            "stall_ms": {"p50": 50.0, "max": 50.0},
            "recovery": None,
            "hang_report": None,
        }
    ]
    world.events.recovered(0, 4, Recovery("reset", "off"))
    world.events.recovered(0, 5, Recovery("new_processes", "off"))  # of an epoch that had no failover
    assert world.events.history()[0]["recovery"] == {"method": "reset", "reason": "off", "explanation": ""}
    assert [(line["rid"], line["group"], line["delivered_tokens"]) for line in lines("redirect")] == [
        ("a", 1, 12),
        ("b", 1, 0),
    ]
    assert [(line["rid"], line["kind"]) for line in lines("refused")] == [("c", "no_group")]


def test_failover_updates_its_metrics(world: World) -> None:
    world.lose("a", "b")
    world.events.held("a")
    world.now += 2.0
    world.events.redirected("a", group=1, epoch=1, delivered_tokens=1)
    world.now += 0.5
    world.events.resumed("a", 40, 7)
    world.events.resumed("a", 40, 7)
    world.events.refused("b", "poison", "two groups died under it")
    assert world.metrics.of("failover") == [(0, "signal", 0.02)]
    assert world.metrics.of("redirect") == [(0,)]
    # From the loss, not from its detection, to the next token.
    assert world.metrics.of("resumed") == [(pytest.approx(2.52), 40, 7)]
    assert world.metrics.of("hold") == [(pytest.approx(2.0),)]
    assert world.metrics.of("held") == [(1,), (0,)]
    assert world.metrics.of("refused") == [("poison",)]


def test_completed_migration_is_reported_once_with_all_details(world: World) -> None:
    world.lose("a", "b")
    world.events.redirected("a", group=1, epoch=7, delivered_tokens=1)
    world.now += 0.5
    redirect = world.events.resumed("a", 40, 7)
    assert redirect == Redirect(0, 3, 1, 7, "rank0 killed by SIGKILL", "signal", pytest.approx(0.52), 40, 7)
    assert world.events.resumed("a", 40, 7) is None
    assert world.events.history()[0]["pending"] == 1


def test_stalls_are_reported_during_and_after_a_failover(world: World) -> None:
    rids = [str(i) for i in range(5)]
    world.lose(*rids)
    assert world.events.history()[0]["stall_ms"] is None
    for number, rid in enumerate(rids):
        world.events.redirected(rid, group=1, epoch=7, delivered_tokens=1)
        world.now += 0.1
        world.events.resumed(rid, 1, 0)
        assert world.events.history()[0]["stall_ms"]["max"] == pytest.approx(20 + 100 * (number + 1))
    assert world.events.history()[0]["stall_ms"] == {"p50": pytest.approx(320), "max": pytest.approx(520)}


def test_failover_without_requests_is_written_at_once(world: World, lines: Any) -> None:
    world.lose()
    assert [line["redirected"] for line in lines("failover")] == [0]


def test_request_lost_again_before_it_resumed_belongs_to_the_later_failover(world: World, lines: Any) -> None:
    world.lose("a", group=0)
    world.events.redirected("a", group=1, epoch=1, delivered_tokens=5)
    world.lose("a", group=1, epoch=1)
    assert [(line["group"], line["redirected"]) for line in lines("failover")] == [(0, 1)]
    world.events.redirected("a", group=2, epoch=1, delivered_tokens=5)
    world.events.resumed("a", 9, 0)
    assert [(line["group"], line["recomputed_tokens"]) for line in lines("failover")] == [(0, 0), (1, 9)]


def test_held_or_refused_new_requests_log_no_failover(world: World, lines: Any) -> None:
    world.events.held("n")
    world.now += 1
    world.events.dispatched("n")
    world.events.refused("full", "queue_full", "4096 requests wait")
    world.events.resumed("n", 1, 0)
    world.events.redirected("n", group=1, epoch=1, delivered_tokens=0)
    world.events.gone("n")
    assert world.metrics.of("hold") == [(pytest.approx(1.0),)]
    assert [line["rid"] for line in lines("refused")] == ["full"]
    assert not lines("redirect") and not lines("failover") and not world.metrics.of("resumed")


def test_history_is_bounded_and_an_evicted_failover_is_logged(world: World, lines: Any) -> None:
    world.lose("stuck")
    for _ in range(HISTORY):
        world.lose()
    assert len(world.events.history()) == HISTORY
    assert [line["unsettled"] for line in lines("failover")].count(1) == 1
    world.events.resumed("stuck", 1, 0)
    assert not world.metrics.of("resumed")


def test_close_logs_each_unsettled_failover_once(world: World, lines: Any) -> None:
    world.lose("a")
    world.events.close()
    world.events.close()
    world.events.gone("a")
    assert [line["unsettled"] for line in lines("failover")] == [1]


def test_a_clients_request_id_cannot_forge_or_flood_lines(
    world: World, lines: Any, caplog: pytest.LogCaptureFixture
) -> None:
    rid = 'x"}\n{"event":"failover"' + "y" * 10_000
    world.lose(rid)
    world.events.refused(rid, "no_group", "r")
    assert len(lines("refused")[0]["rid"]) == 128
    assert all("\n" not in record.getMessage() and len(record.getMessage()) < 1000 for record in caplog.records)


def test_a_queue_move_is_no_second_migration_but_changes_where_the_request_resumes(world: World) -> None:
    world.metrics.queue_move = lambda group: world.metrics.calls.append(("queue_move", group))
    world.lose("a")
    world.events.redirected("a", group=1, epoch=1, delivered_tokens=5)
    world.events.moved("a", from_group=1, group=0, epoch=4)
    redirect = world.events.resumed("a", 0, 0)
    assert (redirect.to_group, redirect.to_epoch) == (0, 4) and world.events.history()[0]["redirected"] == 1
    assert world.metrics.of("queue_move") == [(1,)] and world.metrics.of("redirect") == [(0,)]


def test_a_hang_report_goes_to_the_failovers_of_its_own_hang_and_only_the_latest_keep_the_text(world: World) -> None:
    def hang(group: int, epoch: int, detect_ms: float = 0.0) -> None:
        world.events.failover(group=group, epoch=epoch, cause="", kind="hang", detect_ms=detect_ms, rids=())

    hang(0, 1)  # an earlier stall of the same epoch
    world.now += 100
    hang(0, 1, detect_ms=30_000)
    hang(1, 1)
    world.now += 1
    world.events.hang_reported(0, 1, HangReport(7, "summary", "text"))
    hang(0, 1)
    hang(0, 2)
    whole = {"summary": "summary", "text": "text"}
    assert [each["hang_report"] for each in world.events.history()] == [None, whole, None, whole, None]
    for _ in range(HANG_TEXTS_SHOWN - 1):
        hang(0, 1)
    assert [each["hang_report"] for each in world.events.history()[1:4]] == [{**whole, "text": None}, None, whole]
