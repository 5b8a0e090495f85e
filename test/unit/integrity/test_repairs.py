"""What follows a finding, for each value of --on-corruption. test/sim/test_controllers_sim.py mixes in other faults."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from kevlar_testing.fakes.frontend_fakes import FakeChannel
from kevlar_testing.sim.controllers_world import ControllersWorld, play_controllers

# isort: split
from sglang_kevlar.core import clock
from sglang_kevlar.core.feature_switches import DISTRUSTED
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.repair import Repairs
from sglang_kevlar.integrity.standing import DAY_S, FAILURES_TO_LEAVE, PASSES_TO_RETURN, Standing, may_restart
from sglang_kevlar.integrity.traffic import Traffic
from sglang_kevlar.integrity.wrong_answers import PEER_GRACE_S, WrongAnswer
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport
from sglang_kevlar.worker.messages import ReportCorruptionReq

CORRUPT = Verdict(0.5, 0.15, True)
#: long enough for a restart, and for the audits that follow it
REPAIR_S = 30.0


def repairs_of(w: ControllersWorld) -> Repairs:
    return w.controllers.auditor._repairs


def states(w: ControllersWorld) -> list[str]:
    return [finding.state for finding in w.controllers.report.findings]


def marked(w: ControllersWorld) -> list[int]:
    return [known.id for known in w.known if "corruption" in known.marks]


async def corrupt_first_group(w: ControllersWorld, starts: int) -> None:
    await w.controllers.auditor.audit_now()
    w.corrupt_for[0] = starts
    await w.controllers.auditor.audit_now()
    await asyncio.sleep(REPAIR_S)


@pytest.mark.parametrize(
    ("mode", "problem", "discards", "state"),
    [("report", None, 0, "reported"), ("repair", None, 1, "repaired"), ("repair", "it is busy", 1, "repair failed")],
)
def test_corrupt_kv_is_discarded_unless_only_reports_are_wanted(mode, problem, discards, state):
    async def script(w: ControllersWorld) -> None:
        async def discard() -> str | None:
            await w.discard_kv()
            return problem

        w.actor.discards._discard = discard
        await w.controllers.auditor.audit_now()
        repairs_of(w).on_corrupt_kv(0, CORRUPT, 0.0, None)
        await asyncio.sleep(REPAIR_S)
        assert (states(w), len(w.discards), repairs_of(w).discards) == ([state], discards, 0)
        assert marked(w) == ([] if state == "repaired" else [0]), "marked for as long as the corrupt KV is in use"
        w.actor.hook(Traffic).of(0).flushed_at = clock.monotonic()
        await asyncio.sleep(REPAIR_S)
        assert marked(w) == []

    play_controllers(script, 1, on_corruption=mode)


@pytest.mark.parametrize(
    ("flags", "groups", "starts", "restarts", "out", "state"),
    [
        pytest.param({}, 2, 1, 1, [], "repaired", id="a restart helps"),
        pytest.param({}, 2, 9, 1, [0], "repair failed", id="a restart does not help"),
        pytest.param({}, 1, 1, 0, [], "reported", id="the last replica"),
        pytest.param({"on_corruption": "report"}, 2, 1, 0, [], "reported", id="report"),
        pytest.param({"on_corruption": "restart"}, 1, 1, 1, [], "repaired", id="restart the last replica"),
        pytest.param({"on_corruption": "restart"}, 1, 9, 1, [], "repair failed", id="restart it in vain"),
    ],
)
def test_what_follows_a_wrong_answer(flags, groups, starts, restarts, out, state):
    async def script(w: ControllersWorld) -> None:
        await corrupt_first_group(w, starts)
        assert (len(w.audit_restarts[0]), w.out_of_service(), states(w)) == (restarts, out, [state])
        assert marked(w) == ([] if state == "repaired" else [0])
        assert bool(w.discards) == (flags != {"on_corruption": "report"})

    play_controllers(script, groups, **flags)


@pytest.mark.parametrize(
    ("failures", "is_uncertain", "leaves"),
    [(FAILURES_TO_LEAVE - 1, False, False), (FAILURES_TO_LEAVE, False, True), (FAILURES_TO_LEAVE, True, False)],
)
def test_a_small_difference_takes_a_group_out_only_when_it_has_repeated(failures, is_uncertain, leaves):
    async def script(w: ControllersWorld) -> None:
        began = asyncio.get_running_loop().time()
        await w.controllers.auditor.audit_now()
        for _ in range(failures):
            repairs_of(w).on_wrong_answer(WrongAnswer(0, 1, replace(CORRUPT, is_uncertain=is_uncertain), began))
        await asyncio.sleep(0.01)
        assert (w.out_of_service(), marked(w)) == ([0] * leaves, [] if is_uncertain else [0])
        await asyncio.sleep(REPAIR_S)
        assert states(w) == ["repaired"] and bool(w.audit_restarts[0]) == leaves
        assert bool(w.discards) != is_uncertain

    play_controllers(script, 2)


def test_only_the_first_of_many_passing_failures_discards_kv():
    async def script(w: ControllersWorld) -> None:
        for _ in range(10):
            repairs_of(w).on_wrong_answer(WrongAnswer(0, 1, CORRUPT, 0.0))
            await asyncio.sleep(REPAIR_S)
        assert states(w) == ["repaired"] * 10 and len(w.discards) == 2

    play_controllers(script, 2)


def test_a_failing_group_replicates_no_kv_to_its_peer_until_it_has_recovered():
    async def script(w: ControllersWorld) -> None:
        assert w.actor.groups.shadow_holder(0) == 1
        await corrupt_first_group(w, 1)
        assert w.actor.groups.shadow_holder(0) is None
        w.end(0, "operator")
        await asyncio.sleep(REPAIR_S)
        assert w.actor.groups.shadow_holder(0) == 1

    play_controllers(script, 2, on_corruption="report")


def test_the_processes_that_kept_failing_return_only_after_several_passes():
    same, restarted = Standing(PASSES_TO_RETURN), Standing(PASSES_TO_RETURN)
    for each, epoch in ((same, 1), (restarted, 2)):
        each.fail(1, is_gross=True, is_uncertain=False)
        each.succeed(epoch)
    assert restarted.has_recovered and not same.has_recovered
    for _ in range(PASSES_TO_RETURN - 1):
        same.succeed(1)
    assert same.has_recovered


def test_a_group_may_be_restarted_again_after_a_day():
    assert not may_restart(5.0, 4.0 + DAY_S) and may_restart(5.0, 5.0 + DAY_S)


def test_an_operator_can_readmit_a_failing_group_and_its_responses_stay_marked():
    async def script(w: ControllersWorld) -> None:
        await corrupt_first_group(w, 9)
        await w.controllers.undrain_group(0, "audit")
        await asyncio.sleep(REPAIR_S)
        assert w.all_serve() and marked(w) == [0]

    play_controllers(script, 2)


def test_an_operators_drain_outlasts_the_repair():
    async def script(w: ControllersWorld) -> None:
        await w.controllers.drain_group(0, 0.0)
        await corrupt_first_group(w, 1)
        assert states(w) == ["repaired"] and [*w.known[0].drains] == ["operator"]

    play_controllers(script, 2)


def test_a_failing_group_stays_out_through_a_short_outage_of_its_peer():
    async def script(w: ControllersWorld) -> None:
        await corrupt_first_group(w, 9)
        w.restart_s = lambda: PEER_GRACE_S / 2
        w.end(1, "exit")
        w.ask(5)
        await asyncio.sleep(2 * PEER_GRACE_S)
        assert w.served_at[1] and not w.served_at[0]

    play_controllers(script, 2)


def test_a_failing_group_does_not_become_right_by_answering_first_after_a_weight_update():
    async def script(w: ControllersWorld) -> None:
        await corrupt_first_group(w, 9)
        for known in w.known:
            known.lifecycle.weights = WeightsName("updated")
        await asyncio.sleep(3 * REPAIR_S)
        assert (w.out_of_service(), marked(w), len(states(w))) == ([0], [0], 1)

    play_controllers(script, 2)


def test_two_groups_that_contradict_each_other_both_serve_with_marks_until_they_agree():
    async def script(w: ControllersWorld) -> None:
        w.corrupt_for[1] = 1
        await asyncio.sleep(REPAIR_S)
        assert w.all_serve() and marked(w) == [0, 1] and not any(w.audit_restarts)
        w.end(1, "operator")
        await asyncio.sleep(REPAIR_S)
        assert marked(w) == []

    play_controllers(script, 2)


@pytest.mark.parametrize(("off", "is_told"), [(frozenset(), True), (frozenset({"reset"}), False)])
def test_a_finding_rules_out_the_reset_of_a_group_that_could_have_one(off, is_told) -> None:
    async def script(w: ControllersWorld) -> None:
        w.known[0].lifecycle.knows_reset, w.known[0].lifecycle.features_off = True, off
        with patch.object(w.actor.groups, "send") as send:
            repairs_of(w).on_wrong_answer(WrongAnswer(0, 1, CORRUPT, 0.0))
        assert [call.args[1].switches for call in send.call_args_list] == [{"reset": DISTRUSTED}] * is_told

    play_controllers(script, 1, on_corruption="report")


# ---- a replica that several frontends use

KEEPS_FAILING = CorruptionReport(keeps_failing=True, difference=8.0, threshold=0.15)


def set_primary(w: ControllersWorld, is_primary: bool) -> None:
    for channel in w.actor.groups.channels.values():
        channel.assigns_shadow = lambda: is_primary


@pytest.mark.parametrize(
    ("reports", "out"),
    [([CorruptionReport()], []), ([KEEPS_FAILING], [0]), ([KEEPS_FAILING] * 3, [0]), ([KEEPS_FAILING] * 4, [])],
    ids=["one failed audit", "one keeps failing", "most do", "all do"],
)
def test_a_frontend_follows_the_findings_of_the_primary(reports, out):
    async def script(w: ControllersWorld) -> None:
        set_primary(w, False)
        for known, report in zip(w.known, reports, strict=False):
            known.corruption = report
        await asyncio.sleep(REPAIR_S)
        assert (marked(w), w.out_of_service()) == ([*range(len(reports))], out)
        assert not any(w.audit_restarts), "that is up to the primary"
        for known in w.known:
            known.corruption = None
        await asyncio.sleep(2)
        assert not marked(w) and w.all_serve()

    play_controllers(script, groups=4)


def test_a_frontend_that_becomes_the_primary_inherits_the_finding_and_repairs_the_group():
    async def script(w: ControllersWorld) -> None:
        set_primary(w, False)
        w.corrupt_for[0] = 1
        w.known[0].corruption = KEEPS_FAILING
        await asyncio.sleep(2)
        set_primary(w, True)
        await w.until(lambda: w.audit_restarts[0], "the restart", REPAIR_S)
        assert w.out_of_service() == [0] and marked(w) == [0], "its wrong answer has not become the known one"

    play_controllers(script, groups=2)


def test_the_primary_tells_a_remote_group_of_each_change_of_its_finding():
    async def script(w: ControllersWorld) -> None:
        told: list[bool | None] = []

        def as_gateway(channel: FakeChannel, message: object) -> None:
            if isinstance(message, ReportCorruptionReq):
                told.append(message.report and message.report.keeps_failing)
                channel.lifecycle.known.corruption = message.report
            else:
                w.replicas[channel.group].receive(message)

        w.sent = as_gateway
        await corrupt_first_group(w, starts=1)
        assert told == [True, None] and w.all_serve()

    with patch.object(FakeChannel, "remote", True):
        play_controllers(script, groups=2)


def test_a_drain_for_a_report_ends_if_the_report_has_ended_while_no_frontend_ran():
    async def script(w: ControllersWorld) -> None:
        await w.controllers.drain_group(0, 0.0, "audit")
        await asyncio.sleep(2)
        assert w.all_serve()

    with patch.object(FakeChannel, "assigns_shadow", lambda _: False):
        play_controllers(script, groups=2)


@pytest.mark.parametrize(
    ("mode", "failed", "used"), [("repair", [0], {1, 2}), ("repair", [0, 1], {0, 1, 2}), ("report", [0], {0, 1, 2})]
)
def test_new_requests_avoid_a_group_after_its_first_failed_audit_unless_most_have_failed(mode, failed, used):
    async def script(w: ControllersWorld) -> None:
        for group in failed:
            repairs_of(w).on_wrong_answer(WrongAnswer(group, w.known[group].epoch, CORRUPT, clock.monotonic()))
        await asyncio.sleep(0.1)
        assert {w.actor.journal.get(w.ask(10)).attempt.group for _ in range(6)} == used

    play_controllers(script, groups=3, on_corruption=mode)
