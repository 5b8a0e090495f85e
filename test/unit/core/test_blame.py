"""Who is to blame for the loss of a group, and how suspects are tried. The groups act only when a test says so."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kevlar_testing.fakes.actor_world import ARGS, World, play
from kevlar_testing.fakes.suspects import advance, crash, entry_of, running, two_strikes
from sglang_kevlar.core.blame import CLEAN_TOKENS, DOUBTFUL_REFUSALS, OVERLAP_S
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.membership import GroupLost
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.core.recovery import PROBATION_S
from sglang_kevlar.core.trials import MAX_PACED_WAIT_S, MAX_QUEUED_TRIAL_S, MAX_SILENT_TRIAL_S
from sglang_kevlar.integrity.sglang_probes import MAX_CRASHES, SglangProbes
from sglang_kevlar.worker.messages import QueueReportOutput


def message(w: World) -> str:
    return w.aborted[-1].finished_reason["message"]


def test_request_is_poison_after_two_crashes_without_a_token() -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        for _ in range(2):
            assert not w.aborted
            await advance(w, 0, "a")
            await crash(w)
        await asyncio.sleep(OVERLAP_S)  # the other group might have failed too
        assert w.refusals() == {"a": "poison"} and "request a: worker groups 0, 1 died" in message(w)

    play(script)


@pytest.mark.parametrize("tokens", [0, 1])
def test_crashes_during_probes_get_no_request_refused_and_the_next_crash_does(tokens: int) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        probes = SglangProbes(w.actor, SimpleNamespace(is_idle=lambda: True), release_discards_weights=False)
        for _ in range(MAX_CRASHES):
            await advance(w, tokens, "a")
            with w.actor.dispatcher.detector.probing(0, w.attempt("a").epoch):
                await crash(w)
            await asyncio.sleep(MAX_PACED_WAIT_S)
        await advance(w, tokens, "a")
        assert not w.aborted and probes.obstacle() == "requests are suspected of a crash"
        await crash(w)
        assert w.refusals() == {"a": "poison"} and probes.obstacle() is None

    play(script)


async def suspect_waits_for_a_restart(w: World) -> SglangProbes:
    """Request "a" waits for group 0 to return, and "stream" runs on group 1. Returns the probes, which wait too."""
    probes = SglangProbes(w.actor, SimpleNamespace(is_idle=lambda: True), release_discards_weights=False)
    await w.ready(0)
    w.submit()
    await advance(w, 1, "a")
    await crash(w)
    await w.ready(1)
    w.submit("stream", prompt=2)
    await asyncio.sleep(0.01)
    await advance(w, 1, "a", "stream")
    await crash(w, restarts=False)
    assert w.actor.wait_reasons() == {"last_replica": 1}
    assert probes.obstacle() == "requests are suspected of a crash"
    return probes


def test_no_probe_starts_while_a_suspect_waits_for_its_trial_and_a_group_serves() -> None:
    async def script(w: World) -> None:
        probes = await suspect_waits_for_a_restart(w)
        await crash(w, "stream", restarts=False)
        assert probes.obstacle() is None

    play(script)


def test_a_restart_that_never_ends_pauses_audits_only_for_the_hold_timeout_and_one_trial() -> None:
    async def script(w: World) -> None:
        probes = await suspect_waits_for_a_restart(w)
        await asyncio.sleep(ARGS.hold_timeout - 1)
        assert running(w) == ["stream"] and probes.obstacle() is not None
        await asyncio.sleep(2)
        await advance(w, CLEAN_TOKENS + 1, "a")
        assert probes.obstacle() is None and not w.aborted

    play(script)


def test_a_suspect_does_not_wait_for_a_drained_group_whose_repair_waits_for_a_probe() -> None:
    async def script(w: World) -> None:
        probes = await suspect_waits_for_a_restart(w)
        w.known[0].drains = {"audit": 0.0}
        await asyncio.sleep(1)
        await advance(w, CLEAN_TOKENS + 1, "a")
        assert probes.obstacle() is None and not w.aborted

    play(script)


@pytest.mark.parametrize(("tokens", "refusal", "crashes"), [(CLEAN_TOKENS, "poison", 3), (33, "redirect_limit", 9)])
def test_suspicion_ends_after_32_clean_tokens(tokens: int, refusal: str, crashes: int) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        for _ in range(crashes):
            assert not w.aborted
            await advance(w, tokens, "a")
            await crash(w)
        w.submit("retry")
        await asyncio.sleep(0.01)
        assert w.refusals() == {"a": refusal, "retry": "poison"}

    play(script)


@pytest.mark.parametrize(("tokens", "is_tried"), [(48, True), (49 + CLEAN_TOKENS + 1, False)])
def test_tokens_that_a_crash_kept_from_the_journal_do_not_clear_a_suspect(tokens: int, is_tried: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit(stream=False, max_new_tokens=1000)
        for reported in (1, tokens):
            await advance(w, reported, "a")
            await crash(w)
        dispatcher = w.actor.dispatcher
        assert dispatcher.detector.standing(dispatcher.in_flight["a"]).is_tried == is_tried

    play(script)


def test_bystander_without_a_failover_left_waits_for_the_verdict_and_gets_its_failovers_back() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("poison", prompt=2, max_new_tokens=1000)
        w.submit("a", prompt=3, max_new_tokens=1000)  # the longer context is tried first
        for _ in range(ARGS.max_redirects):
            await advance(w, CLEAN_TOKENS + 1, "a", "poison")
            await crash(w)
        assert running(w) == ["a"]
        await advance(w, 3 * CLEAN_TOKENS, "a")  # it passes its trial
        await asyncio.sleep(ARGS.hold_timeout + 1)
        await advance(w, 1, "poison")
        await w.ready(1)  # this group might fail too, so the verdict takes a second
        assert w.attempt("a").group == w.attempt("poison").group
        await crash(w)
        assert not w.aborted and not running(w)
        await asyncio.sleep(2 * OVERLAP_S)
        assert w.refusals() == {"poison": "poison"} and running(w) == ["a"]

    play(script)


@pytest.mark.parametrize("after_s", [0.0001, 60.0])
def test_crash_right_at_or_long_after_dispatch_makes_no_queued_request_a_suspect(after_s: float) -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        await crash(w, after_s=after_s)
        assert not any(strike.is_evidence for strike in entry_of(w, "a").strikes)

    play(script)


@pytest.mark.parametrize(("neighbour", "is_suspect"), [("stalls", True), ("decodes", False), ("prefills", False)])
def test_slow_exit_of_a_rank_does_not_clear_the_request_that_had_just_arrived(neighbour: str, is_suspect: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("neighbour")
        await advance(w, 0 if neighbour == "prefills" else 1, "neighbour")
        w.submit()
        await asyncio.sleep(5)
        if neighbour == "decodes":
            await advance(w, 1, "neighbour")
        await crash(w)
        assert entry_of(w, "a").strikes[-1].is_evidence == is_suspect

    play(script)


def test_request_that_was_scheduled_once_is_not_suspected_of_an_intake_crash() -> None:
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit()
        await advance(w, 0, "a")
        for _ in range(4):
            await crash(w)
        assert not w.aborted

    play(script)


def test_after_a_first_crash_a_request_without_a_token_waits_a_second_at_most() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("stream"), w.submit("a")
        await advance(w, 1, "stream")
        await advance(w, 0, "a")
        await crash(w)
        w.submit("new")
        assert running(w) == ["new", "stream"]
        await asyncio.sleep(MAX_PACED_WAIT_S)
        assert "a" in running(w)

    play(script)


def test_suspects_of_two_crashes_are_tried_one_at_a_time_and_a_conviction_frees_the_rest() -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a", "b", "c", "d")
        await w.ready(1)
        w.submit("new", prompt=9)
        (first,) = set(running(w)) - {"new"}
        await advance(w, CLEAN_TOKENS, first)
        assert len(running(w)) == 2
        await advance(w, 1, first)
        (second,) = set(running(w)) - {"new", first}
        await advance(w, 1, second)
        await crash(w, second)
        assert not w.aborted
        assert [rid for rid in running(w) if w.attempt(rid).group == w.attempt(second).group] == [second]
        await advance(w, 1, second)
        await crash(w, second)
        await asyncio.sleep(OVERLAP_S)
        assert w.refusals() == {second: "poison"} and len(running(w)) == 4
        assert {w.actor.journal.attempts_left(entry_of(w, rid)) for rid in running(w)} == {ARGS.max_redirects}

    play(script)


async def report_queue(w: World, *rids: str, is_prefilling: bool = False) -> None:
    """After a while, group 0 reports that these requests wait in its queue."""
    await asyncio.sleep(MAX_QUEUED_TRIAL_S + 0.01)
    channel, added = w.actor.groups.channels[0], [*map(w.wire, rids)]
    rank = RankReport(len(running(w)) - len(rids), len(rids), 0, is_prefilling=is_prefilling)
    channel.put(QueueReportOutput(dp_rank=0, rank=rank, added=added, removed=[*dict(channel.queued()).keys() - added]))
    await asyncio.sleep(0.3)


def test_running_requests_give_way_to_a_trial_that_waits_in_the_queue_and_return_when_it_starts() -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a")
        streams = {"old": 9, "middle": 6, "young": 3, "youngest": 1}
        for rid, tokens in streams.items():
            w.submit(rid, prompt=tokens + 1)
            await advance(w, tokens, rid)
        await report_queue(w, "a", is_prefilling=True)
        assert running(w) == sorted(["a", *streams]), "it starts after that prefill, if it has a place"
        await report_queue(w, "a")
        w.submit("new", prompt=20)
        assert running(w) == ["a", "middle", "old", "young"] and w.actor.wait_reasons() == {"trial": 2}
        await report_queue(w, "a")
        assert running(w) == ["a", "old"]
        await advance(w, 1, "a")
        await asyncio.sleep(0.3)
        assert running(w) == sorted(["a", "new", *streams])
        assert {w.actor.journal.attempts_left(entry_of(w, rid)) for rid in streams} == {ARGS.max_redirects}

    play(script)


def test_queued_requests_give_way_to_a_trial_before_running_ones_and_only_if_they_would_start_first() -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a")
        for prompt, rid in enumerate(["running", "retracted", "unstarted"], 2):
            w.submit(rid, prompt=prompt)
        await advance(w, 1, "running", "retracted")
        await report_queue(w, "retracted", "a", "unstarted")
        assert running(w) == ["a", "running", "unstarted"]

    play(script)


def test_a_trial_for_which_no_request_can_give_way_lets_the_next_suspect_run() -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a", "b")
        await w.ready(1)
        (first,) = running(w)
        await report_queue(w, first)
        assert running(w) == ["a", "b"]

    play(script)


def test_trial_of_a_silent_request_ends_and_waiting_for_trials_times_no_request_out() -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a", "b", "c")
        await w.ready(1)
        for tried in (1, 2):
            assert len(running(w)) == tried
            await advance(w, 0, *running(w))
            await asyncio.sleep(MAX_SILENT_TRIAL_S + 2)
        assert len(running(w)) == 3 and not w.aborted

    play(script)


@pytest.mark.parametrize("ends_by", ["another group", "no streams", "a drain", "time"])
def test_trial_spares_the_last_group_while_it_has_streams_and_another_is_due_back(ends_by: str) -> None:
    async def script(w: World) -> None:
        await two_strikes(w, "a", "b")
        (first,) = running(w)
        await advance(w, CLEAN_TOKENS + 1, first)
        await asyncio.sleep(ARGS.hold_timeout / 2)
        assert running(w) == [first]
        if ends_by == "another group":
            await w.ready(1)
        elif ends_by == "no streams":
            await w.output(0, (w.wire(first), [7], "x", {"type": "length"}))
        elif ends_by == "a drain":
            w.drain(1)
        await asyncio.sleep(ARGS.hold_timeout / 2 if ends_by == "time" else 0.3)
        assert set(running(w)) - {first} and not w.aborted

    play(script)


def test_only_request_without_a_token_is_cleared_if_a_stream_beside_it_is_the_poison() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.drain(1)
        w.submit("a"), w.submit("bad", prompt=9)
        await advance(w, 1, "a", "bad")
        await crash(w)
        await advance(w, 0, "a")
        await advance(w, 1, "bad")
        await crash(w, "bad")
        assert running(w) == ["a"]
        await advance(w, CLEAN_TOKENS + 1, "a")
        for _ in range(2):
            await advance(w, 1, "bad")
            await crash(w, "bad")
        assert w.refusals() == {"bad": "poison"} and running(w) == ["a"]

    play(script)


@pytest.mark.parametrize("first", [0, 1])
def test_failure_that_began_before_a_request_arrived_is_no_evidence_and_an_outage_costs_no_failover(first: int) -> None:
    async def script(w: World) -> None:
        await w.ready(first)
        w.submit()
        await w.ready(1 - first)
        for group in (first, 1 - first):
            await advance(w, 0, "a")
            await asyncio.sleep(1)
            w.known[group].lifecycle.end("silent")
            w.actor.on_event(GroupLost(group, 1, "silent", "hang", 1.4, 1.4))
            await asyncio.sleep(0.01)
        await w.ready(0, epoch=2)
        assert w.attempt() and not w.aborted

    play(script, replace(ARGS, max_redirects=1))


def test_stall_relief_moves_a_request_once_and_a_stall_that_ends_is_forgotten() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        await w.ready(1, 2)
        for group in (0, 1):
            await advance(w, 1, "a")
            w.suspect(group, Symptom.STALLED.of("rank0"))
            await asyncio.sleep(1)
            assert w.attempt().group == 1
        w.trust(0)
        await asyncio.sleep(1)
        assert w.attempt().group != 1

    play(script, replace(ARGS, worker_groups=3))


@pytest.mark.parametrize(
    ("tokens", "others_succeed", "is_doubted"), [(0, False, False), (1, True, False), (1, False, True)]
)
def test_poison_requests_explain_crashes_unless_every_request_fails_its_trial(
    tokens: int, others_succeed: bool, is_doubted: bool
) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        detector, requests = w.actor.dispatcher.detector, w.actor.dispatcher.in_flight
        for number in range(DOUBTFUL_REFUSALS):
            if others_succeed:
                w.submit("good", prompt=20)
                await w.output(0, (w.wire("good"), [7], "x", {"type": "length"}))
            w.submit(rid := str(number), prompt=number + 1)
            while rid in requests:
                await advance(w, tokens, rid)
                await crash(w, rid)
                crashes = [detector.incident(0, epoch) for epoch in range(1, w.known[0].epoch)][-3:]
                is_last = number == DOUBTFUL_REFUSALS - 1 and rid not in requests
                assert detector.is_unexplained(crashes, requests.values()) == (is_doubted and is_last)

    play(script)


@pytest.mark.parametrize(("served_s", "crashes"), [(1.0, 3), (PROBATION_S + 1, 2)])
def test_a_crash_soon_after_a_reset_convicts_no_request_and_costs_no_failover(served_s: float, crashes: int) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        await advance(w, 0, "a")
        await crash(w, restarts=False)
        await w.ready(0, epoch=2, worn_s=PROBATION_S)
        left = w.actor.journal.attempts_left(entry_of(w, "a"))
        await advance(w, 0, "a")
        await crash(w, after_s=served_s)
        if crashes == 3:
            await asyncio.sleep(2 * OVERLAP_S)
            assert not w.aborted and w.actor.journal.attempts_left(entry_of(w, "a")) == left
            await advance(w, 0, "a")
            await crash(w)
        await asyncio.sleep(2 * OVERLAP_S)
        assert w.refusals() == {"a": "poison"}

    play(script)


def test_a_suspect_is_isolated_on_a_busy_group_rather_than_on_one_whose_crash_proves_nothing() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("stream"), w.submit("a", prompt=9)
        for restarts in True, False:
            await advance(w, 1, "stream")
            await advance(w, 0, "a")
            await crash(w, restarts=restarts)
        await w.ready(1)
        assert running(w) == ["stream"]
        await w.ready(0, epoch=3, worn_s=PROBATION_S)
        assert (w.attempt("a").group, w.attempt("stream").group) == (1, 0)

    play(script)


@pytest.mark.parametrize("returns", [True, False])
def test_after_a_crash_that_proves_nothing_a_suspect_waits_for_new_processes(returns: bool) -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        await advance(w, 0, "a")
        await crash(w, restarts=False)
        await w.ready(0, epoch=2, worn_s=PROBATION_S)
        await w.ready(1, worn_s=PROBATION_S)
        await advance(w, 0, "a")
        await crash(w, restarts=False)
        assert not running(w)
        await (w.ready(0, epoch=3) if returns else asyncio.sleep(w.actor.dispatcher.waiting.queue.timeout_s + 1))
        assert w.attempt("a").group == (0 if returns else 1)

    play(script)
