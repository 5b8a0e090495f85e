"""--max-queued-requests limits new requests: a request that one group has accepted is not rejected by another."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.scheduler_fakes import TextRequest, queue_of
from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")


from sglang_kevlar.config.plan import KevlarArgs  # noqa: E402
from sglang_kevlar.core.journal import Journal  # noqa: E402
from sglang_kevlar.core.queue_rules import QueueRules  # noqa: E402
from sglang_kevlar.upstream import contract  # noqa: E402
from sglang_kevlar.upstream.adapter import scheduler_api  # noqa: E402
from sglang_kevlar.worker.messages import HEALTH_PROBE_PREFIX, PROBE_SUFFIX  # noqa: E402
from sglang_kevlar.worker.queue_reporter import QueueReporter  # noqa: E402
from sglang_kevlar.worker.resume import outranked  # noqa: E402
from sglang_kevlar.worker.scheduler import KevlarScheduler  # noqa: E402


def request(rid: str, priority: int = 0, retracted: bool = False) -> Any:
    stats = SimpleNamespace(wait_queue_entry_time=0.0, trace_ctx=SimpleNamespace(abort=lambda abort_info: None))
    return TextRequest(rid=rid, priority=priority, retracted_stain=retracted, time_stats=stats)


@pytest.fixture
def scheduler(monkeypatch: pytest.MonkeyPatch) -> Any:
    scheduler: Any = KevlarScheduler.__new__(KevlarScheduler)
    scheduler.max_queued_requests, scheduler.enable_priority_scheduling = 1, True
    scheduler.schedule_low_priority_values_first = False
    scheduler.waiting_queue = queue_of()
    scheduler._release_aborted_request = lambda req: None
    scheduler.beam_coordinator = SimpleNamespace(retire_group=lambda req: None)
    scheduler.sent = []
    scheduler.send_abort_output = lambda output, req: scheduler.sent.append(output.rid)

    def abort(req: Any, **_: Any) -> None:  # since SGLang 1.0
        scheduler.waiting_queue._leave([req])
        scheduler.sent.append(req.rid)

    scheduler.request_retirer = SimpleNamespace(abort=abort)
    return scheduler


def moved(rid: str) -> str:
    """The id of a request in its second group."""
    journal = Journal(KevlarArgs(), "inc")
    entry = journal.open(rid, prompt_tokens=3, max_new_tokens=5)
    journal.begin_attempt(entry, 0, 1)
    journal.fence(0, 1)
    return journal.begin_attempt(entry, 1, 1).wire_rid


def test_the_queue_limit_rejects_only_new_requests(scheduler: Any) -> None:
    scheduler.waiting_queue = queue_of(request("waits"))
    assert scheduler._abort_on_queued_limit(request("new")) and scheduler.sent == ["new"]
    assert not scheduler._abort_on_queued_limit(request(moved("a+;")))
    assert not scheduler._abort_on_queued_limit(request("a stream that has begun", retracted=True))


def test_a_higher_priority_request_displaces_only_new_requests(scheduler: Any) -> None:
    begun, waits = request(moved("begun")), request("waits")
    scheduler.waiting_queue = queue_of(begun, waits)
    assert not scheduler._abort_on_queued_limit(request("urgent", priority=9))
    assert scheduler.sent == ["waits"] and list(scheduler.waiting_queue) == [begun]
    assert not scheduler._abort_on_queued_limit(request("urgent, too", priority=9))
    assert scheduler.sent == ["waits"] and list(scheduler.waiting_queue) == [begun]


PROBES = [f"0{PROBE_SUFFIX}", f"{HEALTH_PROBE_PREFIX}0~a.1;"]


@pytest.mark.parametrize("rid", PROBES)
def test_a_probe_is_not_rejected_and_takes_no_place_in_the_queue(scheduler: Any, rid: str) -> None:
    probe = request(rid)
    scheduler.waiting_queue = queue_of(request("waits"))
    assert not scheduler._abort_on_queued_limit(probe)
    scheduler.waiting_queue = queue_of(probe)
    assert not scheduler._abort_on_queued_limit(request("new"))
    assert scheduler.sent == [] and list(scheduler.waiting_queue) == [probe]


def test_the_waiting_timeout_ends_only_requests_that_have_not_begun(scheduler: Any, monkeypatch) -> None:
    monkeypatch.setenv("SGLANG_REQ_WAITING_TIMEOUT", "1")
    scheduler.waiting_queue = queue_of(request("begun", retracted=True), request("new"))
    for req in scheduler.waiting_queue:
        req.time_stats.wait_queue_entry_time = 1e-3
    assert [abort.rid for abort in scheduler._poll_timeout_aborts()] == ["new"]


def test_a_resumed_stream_goes_before_requests_of_equal_or_lower_priority() -> None:
    queue = [request("higher", 2), request("equal", 1), request("resumed", 1), request("lower", 0)]
    queue[2].kevlar_resumed_context = 5
    assert [req.rid for req in outranked(queue, QueueRules(1))] == ["equal", "lower"]
    assert [req.rid for req in outranked(queue, QueueRules())] == ["higher", "equal", "lower"]


def test_clients_that_imitate_health_probes_do_not_escape_the_queue_limit(scheduler: Any) -> None:
    scheduler.waiting_queue = queue_of(request(f"{HEALTH_PROBE_PREFIX}1"))
    assert scheduler._abort_on_queued_limit(request(f"{HEALTH_PROBE_PREFIX}2"))


@pytest.mark.parametrize("rid", PROBES)
def test_a_probe_starts_only_while_no_client_waits(scheduler: Any, monkeypatch, rid: str) -> None:
    def choose_batch(self: Any) -> list[Any]:
        self._hide_outranked()
        return list(self.waiting_queue)

    monkeypatch.setattr(scheduler_api.Scheduler, "get_new_batch_prefill", choose_batch)
    probe, client, scheduler._queue_rules = request(rid), request("client"), QueueRules()
    scheduler.waiting_queue = queue_of(probe, client)
    assert scheduler.get_new_batch_prefill() == [client] and list(scheduler.waiting_queue) == [client, probe]
    scheduler_api.set_queue(scheduler.waiting_queue, [probe])
    assert scheduler.get_new_batch_prefill() == [probe]


@pytest.mark.parametrize("rid", PROBES)
def test_queue_reports_leave_probes_out(scheduler: Any, monkeypatch, rid: str) -> None:
    monkeypatch.setattr(contract, "holds", lambda feature: False)
    reporter, reports = QueueReporter(), []
    scheduler.waiting_queue, scheduler.send_to_frontend = queue_of(request(rid), request("client")), reports.append
    scheduler.running_batch = SimpleNamespace(reqs=[request(rid)])
    for req in (*scheduler.waiting_queue, *scheduler.running_batch.reqs):
        reporter.on_queued(req)
    for now in (1.0, 2.0):
        reporter.on_idle(scheduler, now)
    assert [(report.added, report.rank.queued, report.rank.running) for report in reports] == [(["client"], 1, 0)]
