"""Requests that are queued on a full group move to a group with capacity."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from sglang.srt.sampling.sampling_params import SamplingParams

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, tokenized
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failover import POLL_INTERVAL_S
from sglang_kevlar.core.placement import Cause
from sglang_kevlar.core.prefill_time import DEFAULT_TOKENS_PER_S, tail_cost
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.core.rebalance import EXAMINED_REQUESTS, MAX_TRIES, MIN_WAIT_S, SHORT_QUEUES_S, STUCK_WAIT_S
from sglang_kevlar.core.reservations import SHORT_QUEUE_REQUESTS
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.worker.messages import QueueReportOutput, StartedReqOutput

pytestmark = pytest.mark.gate


async def start(w: World, *rids: str) -> None:
    for rid in rids:
        w.actor.groups.channels[w.attempt(rid).group].put(StartedReqOutput(rid=w.wire(rid), recomputed_tokens=0))
    await asyncio.sleep(0.01)


async def report(w: World, group: int, queued: Sequence[str] = "", free_tokens: int | None = None) -> None:
    """The group's scheduler has the requests ``queued`` in its queue, and runs the others."""
    channel, added = w.actor.groups.channels[group], [*map(w.wire, queued)]
    rank = RankReport(w.actor.groups.router.requests_on(group) - len(queued), len(queued), free_tokens)
    channel.put(QueueReportOutput(dp_rank=0, rank=rank, added=added, removed=[*dict(channel.queued()).keys() - added]))
    await asyncio.sleep(0.01)


async def run_on(w: World, group: int, rid: str, prompt: int | list[int] = 3, **fields: Any) -> None:
    submit_to(w, group, rid, prompt, **fields)
    await start(w, rid)


def submit_to(w: World, group: int, rid: str, prompt: int | list[int] = 3, **fields: Any) -> None:
    message = tokenized(rid, [ord(rid[0])] * prompt if isinstance(prompt, int) else prompt, **fields)
    serving = {each: each.lifecycle.state for each in w.known if each.id != group}
    for each in serving:
        each.lifecycle.state = "out_of_rotation"
    w.actor.submit(message, None)
    for each, state in serving.items():
        each.lifecycle.state = state


def on_group(w: World, group: int) -> str:
    return "".join(
        rid
        for rid in w.actor.dispatcher.in_flight
        if rid not in w.actor.dispatcher.waiting and w.attempt(rid).group == group
    )


def test_queued_requests_move_to_a_group_that_joins_until_it_is_full():
    async def script(w: World) -> None:
        await w.ready(0, places=2)
        for rid in "abcde":
            w.submit(rid)
        await start(w, "a", "b")
        await report(w, 0, "cde")
        queued = [w.wire("c"), w.wire("d")]
        await w.ready(1, places=2)
        await asyncio.sleep(MIN_WAIT_S)
        assert (on_group(w, 0), on_group(w, 1)) == ("abe", "cd")
        assert [abort.rid for abort in w.inputs[0] if isinstance(abort, AbortReq) and abort.rid] == queued

        entry = w.actor.dispatcher.in_flight["c"].entry
        assert not entry.redirects and not entry.strikes and not w.actor.events.history()
        assert w.wire("c").endswith(MIGRATED_SUFFIX), "--max-queued-requests would refuse it"
        await w.output(0, (queued[0], [1], "late", None))
        await w.output(1, (w.wire("c"), [1], "x", LENGTH))
        await asyncio.sleep(MIN_WAIT_S)
        assert w.text["c"] == "x" and on_group(w, 1) == "de"

    play(script, KevlarArgs(worker_groups=2, max_redirects=1))


def test_after_a_restart_the_streams_that_have_begun_get_the_free_places():
    async def script(w: World) -> None:
        await w.ready(0, 1, places=2)
        for rid in "abcd":
            w.submit(rid)
        for rid in "abcd":
            await w.output(w.attempt(rid).group, (w.wire(rid), [1], "x", None))
        w.submit("e")
        w.submit("f")
        begun = on_group(w, 1)[:2]
        w.lose(1)
        await asyncio.sleep(0.01)
        await report(w, 0, begun + "ef")
        await w.ready(1, epoch=2, places=2)
        await asyncio.sleep(MIN_WAIT_S)
        assert on_group(w, 1) == begun
        assert [message.resume.output_ids.tolist() for message in w.inputs[1][-2:]] == [[1], [1]]

    play(script)


def test_a_request_without_output_stays_unless_its_group_reports_it_as_waiting():
    """The group may be paused, or the request may hang it."""

    async def script(w: World) -> None:
        await w.ready(0, places=2)
        for rid in "abcd":
            w.submit(rid)
        await w.ready(1, places=4)
        await asyncio.sleep(10)
        assert on_group(w, 0) == "abcd"

    play(script)


@pytest.mark.parametrize(
    ("waiting", "running", "reported", "moves"),
    [
        pytest.param({}, {}, {"free_tokens": 7500}, True, id="fits"),
        pytest.param({}, {}, {"free_tokens": 7000}, False, id="lacks KV for its output"),
        pytest.param({}, {}, {"free_tokens": 5000, "new_token_ratio": 0.1}, True, id="low ratio"),
        pytest.param({"max_new_tokens": 50}, {}, {"free_tokens": 3500}, True, id="short output"),
        pytest.param({"max_new_tokens": None}, {}, {"free_tokens": 7000}, False, id="no limit"),
        pytest.param({}, {}, {"free_tokens": 2000, "max_reserved_tokens": 512}, True, id="other reserve"),
        pytest.param({"prompt": 4000}, {"prompt": 4000}, {"free_tokens": 7500}, False, id="long prompt"),
        pytest.param({"prompt": [7] * 4000}, {"prompt": [7] * 4000}, {"free_tokens": 7500}, True, id="shared prefix"),
        pytest.param({}, {}, {"free_tokens": 7500, "running": 2}, False, id="another frontend's request"),
        pytest.param({}, {}, {"free_tokens": 9000, "queued": 1}, False, id="another frontend's queue"),
        pytest.param({}, {}, {"free_tokens": 9000, "is_prefilling": True}, False, id="long prefill"),
    ],
)
def test_a_request_that_waits_for_kv_moves_only_to_a_group_that_would_admit_it(waiting, running, reported, moves):
    async def script(w: World) -> None:
        await w.ready(0, 1, capacity=20_000)
        large = {"prompt": 300, "max_new_tokens": 8000}
        await run_on(w, 0, "a")
        await run_on(w, 1, "b", **large | running)
        submit_to(w, 0, "c", **large | waiting)
        await report(w, 0, "c")
        w.actor.groups.channels[1].lifecycle.report_queues({0: RankReport(1, 0, None)._replace(**reported)}, w.loop.now)
        await asyncio.sleep(1.5)
        assert on_group(w, 1) == ("bc" if moves else "b")

    play(script)


@pytest.mark.parametrize(("foreign", "moves"), [(0, True), (3, False)])
def test_the_kv_of_requests_that_have_ended_since_an_external_workers_report_counts_as_free(foreign, moves):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        await run_on(w, 0, "a")
        await run_on(w, 1, "b")
        submit_to(w, 0, "c", 3000)
        await report(w, 0, "c")
        w.actor.groups.channels[1].reports_progress, w.known[1].lifecycle.foreign_requests = False, foreign
        w.known[1].lifecycle.report_queues({0: RankReport(4, 0, 1000)}, w.loop.now)
        await asyncio.sleep(1.5)
        assert on_group(w, 1) == ("bc" if moves else "b")

    play(script)


def test_an_external_worker_gets_the_next_request_as_soon_as_the_last_one_runs():
    """The pool has KV for one whole output beside the reserves of running requests. No further poll comes."""

    async def script(w: World) -> None:
        await w.ready(0, 1, capacity=20_000)
        await run_on(w, 0, "a")
        await run_on(w, 1, "b")
        for rid in "cd":
            submit_to(w, 0, rid, max_new_tokens=8000)
        await report(w, 0, "cd")
        w.actor.groups.channels[1].reports_progress = False
        w.known[1].lifecycle.report_queues({0: RankReport(1, 0, 6000, new_token_ratio=0.1)}, w.loop.now)
        await asyncio.sleep(1)
        await start(w, "c")  # which only says that the worker has accepted the request
        await asyncio.sleep(1)
        assert on_group(w, 1) == "bc"
        await w.output(1, (w.wire("c"), [1], "x", None))
        await asyncio.sleep(POLL_INTERVAL_S)
        assert on_group(w, 1) == "bcd"

    play(script)


@pytest.mark.parametrize(("free_tokens", "moves"), [(850, True), (750, False)])
def test_requests_of_known_length_count_the_kv_that_they_free_for_each_other(free_tokens, moves):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        await run_on(w, 0, "a")
        await run_on(w, 1, "b", 1000, sampling_params=SamplingParams(max_new_tokens=400, ignore_eos=True))
        submit_to(w, 0, "c", sampling_params=SamplingParams(max_new_tokens=1000, ignore_eos=True))
        await report(w, 0, "c")
        await report(w, 1, free_tokens=free_tokens)
        await asyncio.sleep(1)
        assert on_group(w, 1) == ("bc" if moves else "b")

    play(script)


@pytest.mark.parametrize("is_resumable", [True, False])
def test_a_retracted_stream_resumes_on_an_idle_group_without_a_failover(is_resumable):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        for rid in "ab":
            await run_on(w, 0, rid)
            await w.output(0, (w.wire(rid), [1], "x", None))
        if not is_resumable:
            w.actor.journal.forbid_resume(w.actor.journal.get("b"), "it has a session")
        await report(w, 0, "b")
        await asyncio.sleep(0.8)
        assert on_group(w, 1) == "b" * is_resumable and not w.actor.events.history()
        assert w.actor.journal.attempts_left(w.actor.journal.get("b")) == KevlarArgs().max_redirects
        assert [message.resume.output_ids.tolist() for message in w.inputs[1][1:]] == [[1]] * is_resumable

    play(script)


def test_a_request_returns_to_a_queue_only_once_before_a_request_has_ended_there():
    """Both groups have free KV, and keep it waiting for a reason that no report shows, such as LoRA slots."""

    async def script(w: World) -> None:
        await w.ready(0, 1)
        for group, rid in ((0, "a"), (0, "b"), (1, "c")):
            await run_on(w, group, rid)
        submit_to(w, 0, "d")
        for _ in range(100):
            await report(w, w.attempt("d").group, "d")
            await report(w, 1 - w.attempt("d").group)
            await asyncio.sleep(0.3)
        assert (w.attempt("d").group, w.actor.journal.get("d").moves) == (1, 3)
        await w.output(0, (w.wire("a"), [1], "x", LENGTH))
        await asyncio.sleep(0.3)
        assert w.attempt("d").group == 0

    play(script)


def test_a_request_tries_another_group_before_it_returns_to_a_queue():
    async def script(w: World) -> None:
        await w.ready(0, 1, 2)
        for group, rid in enumerate("abc"):
            await run_on(w, group, rid, 100 * (group + 1))
        submit_to(w, 0, "d")
        for group in (0, 1):
            await report(w, group, "d")
            await asyncio.sleep(1)
            await report(w, group)
            assert w.attempt("d").group == group + 1

    play(script, KevlarArgs(worker_groups=3))


async def high_waits(w: World, threshold: int | None = None) -> None:
    """Both groups are full. ``h`` waits on group 0, and ``l`` of lower priority on group 1."""
    await w.ready(0, 1, places=1)
    w.actor.groups.queue_rules = QueueRules(1, 0, None, threshold)
    await run_on(w, 0, "a", priority=50)
    await run_on(w, 1, "b")
    for group, rid, priority in ((1, "l", 0), (0, "h", 20)):
        submit_to(w, group, rid, priority=priority)
        await report(w, group, rid)
    await asyncio.sleep(0.8)


def test_a_request_of_high_priority_gets_the_next_place_on_any_group():
    async def script(w: World) -> None:
        await high_waits(w)
        w.submit("m")
        await report(w, 1)
        await asyncio.sleep(3 * w.actor.dispatcher.waiting.queue.timeout_s)
        assert [held.rid for held in w.actor.dispatcher.waiting] == ["l", "m"] and w.actor.count_held() == 2
        await w.output(1, (w.wire("b"), [1], "x", LENGTH))
        await asyncio.sleep(0.6)
        assert w.requests(1)[2] == w.wire("h") and not len(w.actor.dispatcher.waiting) and not w.refusals()

    play(script, KevlarArgs(worker_groups=2, hold_timeout=2.0))


@pytest.mark.parametrize(("threshold", "group"), [(10, 1), (20, 0)])
def test_a_request_of_high_priority_moves_to_where_it_preempts(threshold, group):
    async def script(w: World) -> None:
        await high_waits(w, threshold)
        assert w.attempt("h").group == group

    play(script, KevlarArgs(worker_groups=2))


def test_a_request_of_low_priority_does_not_bounce_between_the_frontend_and_a_queue():
    """Group 1 has KV for ``l`` but not for ``h``, and keeps ``l`` waiting for a reason that no report shows."""

    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.actor.groups.queue_rules = QueueRules(1, 0, None, None)
        for group, rid in ((0, "a"), (1, "b"), (1, "c")):
            await run_on(w, group, rid)
        submit_to(w, 1, "l", priority=0)
        submit_to(w, 0, "h", 3000, priority=20)
        await report(w, 0, "h", free_tokens=0)
        for _ in range(100):
            await report(w, 1, on_group(w, 1).removeprefix("bc"), free_tokens=1000)
            await asyncio.sleep(0.3)
        assert len(w.requests(1)) == 2 + MAX_TRIES and on_group(w, 1) == "bc"
        await w.output(1, (w.wire("b"), [1], "x", LENGTH))
        await asyncio.sleep(0.3)
        assert on_group(w, 1) == "cl"

    play(script, KevlarArgs(worker_groups=2))


def test_a_held_request_passes_a_lower_priority_on_a_worker_that_the_waiting_stream_does_not_fit():
    """The stream ``s`` waits at worker 0, and ``l``, of lower priority, at worker 1."""

    async def script(w: World) -> None:
        await w.ready(0, 1, 2)
        w.actor.groups.queue_rules = QueueRules(1, 0, None, None)
        for group, rid in enumerate("ab"):
            w.actor.groups.channels[group].reports_progress = False
            submit_to(w, group, rid, priority=1)
            await w.output(group, (w.wire(rid), [1], "x", None))
        for group, rid, priority, free_tokens in ((0, "s", 1, 0), (1, "l", 0, 1000)):
            submit_to(w, 2, rid, 3000, priority=priority)
            await w.output(2, (w.wire(rid), [1], "x", None))
            w.actor.dispatcher.relocate(w.actor.dispatcher.in_flight[rid], Cause.RETRACTION, group)
            w.known[group].lifecycle.report_queues({0: RankReport(1, 1, free_tokens)}, w.loop.now)
        w.lose(2)
        await asyncio.sleep(0.5)
        w.actor.submit(tokenized("n", [1, 2, 3], priority=1), None)
        assert "n" in w.actor.dispatcher.waiting
        await asyncio.sleep(0.5)
        assert (on_group(w, 0), on_group(w, 1)) == ("as", "bln")

    play(script, KevlarArgs(worker_groups=3))


def test_priorities_take_only_half_of_the_hold_queue_and_refuse_no_request():
    async def script(w: World) -> None:
        await high_waits(w)
        for number in range(100):
            w.submit(str(number))
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.3)
        assert len(w.actor.dispatcher.waiting) == 9 and not w.refusals()

    play(script, KevlarArgs(worker_groups=2, hold_queue=20))


def test_a_backlog_that_was_held_for_a_high_priority_stays_in_the_frontend_for_a_while():
    async def script(w: World) -> None:
        await high_waits(w)
        for number in range(99):
            w.submit(f"n{number}")
        await asyncio.sleep(1)
        w.actor.dispatcher.close(w.actor.journal.get("h"))
        for _ in range(10):
            await asyncio.sleep(1)
            for group in (0, 1):
                in_flight = w.actor.dispatcher.in_flight.values()
                await report(w, group, [each.entry.rid for each in in_flight if is_queued_on(each.entry, group)])
        assert len(w.actor.dispatcher.waiting) == 100 - 2 * SHORT_QUEUE_REQUESTS
        await asyncio.sleep(SHORT_QUEUES_S)
        assert not len(w.actor.dispatcher.waiting)

    def is_queued_on(entry: Any, group: int) -> bool:
        return entry.attempt is not None and entry.attempt.group == group and not entry.started

    play(script, KevlarArgs(worker_groups=2))


@pytest.mark.parametrize("measured_tokens_per_s", [None, 1000, 50_000])
def test_a_request_waits_for_its_cached_prefix_as_long_as_a_prefill_would_take(measured_tokens_per_s):
    async def script(w: World) -> None:
        await w.ready(0, capacity=10**6, places=1)
        for seconds in range(3 if measured_tokens_per_s else 0):
            tokens, busy_us = seconds * measured_tokens_per_s, seconds * 10**6
            load = SimpleNamespace(
                total_prefill_uncached_tokens=tokens, total_prefill_busy_us=busy_us, decode_moments=None
            )
            w.actor.groups.channels[0].rank_loads = lambda load=load: [load]
            await asyncio.sleep(1)
        tokens_per_s = measured_tokens_per_s or DEFAULT_TOKENS_PER_S
        prompt = next(tokens for tokens in range(0, 10**6, 1000) if tail_cost(tokens, tokens) >= 5 * tokens_per_s)
        for rid in "ab":
            w.submit(rid, prompt=prompt)
        await start(w, "a")
        await report(w, 0, "b")
        await w.ready(1, capacity=10**6, places=1)
        await asyncio.sleep(4)
        assert on_group(w, 0) == "ab"
        await asyncio.sleep(2)
        assert on_group(w, 1) == "b"

    play(script)


@pytest.mark.parametrize("foreign", [0, 5])
def test_of_an_external_worker_the_newest_requests_without_output_are_taken_to_be_queued(foreign):
    async def script(w: World) -> None:
        await w.ready(0, places=3 + foreign)
        w.actor.groups.channels[0].reports_progress = False
        w.known[0].lifecycle.foreign_requests = foreign
        for rid in "abcde":
            w.submit(rid)
        await w.output(0, (w.wire("d"), [1], "x", None))
        await w.ready(1, places=10)
        await asyncio.sleep(10)
        assert on_group(w, 1) == "ce"

    play(script)


@pytest.mark.parametrize(("has_decoded", "moved"), [(True, "a"), (False, "b")], ids=["queued", "may be in prefill"])
def test_an_arrival_after_an_external_workers_report_does_not_hide_the_request_that_it_counts(has_decoded, moved):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.actor.groups.channels[0].reports_progress = False
        submit_to(w, 0, "a", stream=True)
        await asyncio.sleep(2)
        w.known[0].lifecycle.report_queues({0: RankReport(1, 1, 0)}, w.loop.now)
        w.known[0].lifecycle.passed_over = {w.wire("a")} if has_decoded else set()
        submit_to(w, 0, "b", stream=True)
        await asyncio.sleep(1)
        assert on_group(w, 1) == moved

    play(script)


def test_a_request_moves_from_a_group_that_another_frontend_has_filled():
    async def script(w: World) -> None:
        await w.ready(0, places=4)
        w.actor.groups.channels[0].remote = True
        w.submit("a")
        w.actor.groups.channels[0].put(
            QueueReportOutput(dp_rank=0, rank=RankReport(4, 1, 0), added=[w.wire("a")], removed=[])
        )
        await w.ready(1, places=4)
        await asyncio.sleep(1)
        assert on_group(w, 1) == "a" and w.known[0].lifecycle.foreign_requests >= 4

    play(script)


def test_a_burst_uses_a_group_that_another_frontend_has_just_left():
    async def script(w: World) -> None:
        await w.ready(0, 1, places=8)
        channel = w.actor.groups.channels[1]
        channel.remote = True
        channel.put(QueueReportOutput(dp_rank=0, rank=RankReport(8, 0, None), added=[], removed=[]))
        await asyncio.sleep(1.1 * POLL_INTERVAL_S)
        assert channel.lifecycle.foreign_requests == 8
        await report(w, 1)
        for rid in "abcd":
            w.submit(rid)
        assert len(on_group(w, 0)) == len(on_group(w, 1)) == 2

    play(script)


def test_a_stream_behind_endless_responses_tries_another_full_group_with_backoff():
    async def script(w: World) -> None:
        await w.ready(0, 1, 2, places=1)
        for group, rid in enumerate("abc"):
            w.submit(rid)
            await w.output(group, (w.wire(rid), [1], "x", None))
        w.lose(2)
        await asyncio.sleep(0.01)
        await report(w, 0, "c")
        await asyncio.sleep(STUCK_WAIT_S - 1)
        assert on_group(w, 0) == "ac"
        await asyncio.sleep(2)
        assert on_group(w, 1) == "bc"
        for _ in range(30):
            await report(w, w.attempt("c").group, "c")
            await asyncio.sleep(STUCK_WAIT_S)
        assert w.actor.journal.get("c").moves in (4, 5)

    play(script, KevlarArgs(worker_groups=3))


def test_an_aborted_request_stays_in_its_queue():
    async def script(w: World) -> None:
        await w.ready(0, places=1)
        for rid in "ab":
            w.submit(rid)
        await start(w, "a")
        await report(w, 0, "b")
        w.actor.abort(AbortReq(rid="b"))
        await w.ready(1, places=1)
        await asyncio.sleep(10)
        assert on_group(w, 0) == "ab"

    play(script)


def test_thousands_of_requests_move_over_several_loop_iterations():
    async def script(w: World) -> None:
        w.drain(1)
        await w.ready(0, 1, capacity=10**7, places=1000)
        for number in range(2000):
            w.submit(str(number))
        await report(w, 0, [str(number) for number in range(1000, 2000)])
        w.drain()
        w.actor.route()
        w.loop.now += MIN_WAIT_S
        moved = 0
        for _ in range(200):
            await asyncio.sleep(0)
            assert w.actor.groups.router.requests_on(1) - moved < 100
            moved = w.actor.groups.router.requests_on(1)
        assert moved == 1000

    play(script)


def test_a_poll_examines_only_the_head_of_a_long_queue_and_finds_the_retracted_stream_at_its_end(monkeypatch):
    async def script(w: World) -> None:
        await w.ready(0, 1, capacity=10**6, places=1)
        await run_on(w, 0, "a")
        await w.output(0, (w.wire("a"), [1], "x", None))
        for rid in (rids := [f"r{number}" for number in range(3000)]):
            submit_to(w, 0, rid)
        await report(w, 0, [*rids, "a"])
        found, find = [], w.actor.dispatcher.find
        monkeypatch.setattr(w.actor.dispatcher, "find", lambda *args: found.append(args) or find(*args))
        await asyncio.sleep(POLL_INTERVAL_S)
        assert on_group(w, 1) == "a" and len(found) <= EXAMINED_REQUESTS

    play(script)
