"""The failover actor: outputs, group losses and attaching. test/sim covers many groups and faults at once."""

from __future__ import annotations

import asyncio
import errno
import gc
import math
import weakref
from array import array
from typing import Any

import pytest

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.actor_world import ARGS, LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    SamplingParams,
    str_batch,
    tokenized,
    tokens_of,
)
from kevlar_testing.fakes.lifecycles import begin
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.step_times import StepCounters
from sglang_kevlar.server import in_flight as in_flight_module
from sglang_kevlar.server.admin_mixin import AdminMixin
from sglang_kevlar.server.in_flight import SglangRequest, TextMismatchError
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.output_processor import SKIPPED_RID
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import ResumedGenerateReqInput, StartedReqOutput

# ---- outputs


def test_outputs_reach_the_client_under_its_request_id():
    async def script(w: World) -> None:
        await w.ready(0)
        outcome = RequestOutcome()
        w.submit(outcome=outcome)
        await w.output(0, (w.wire(), [5, 6], "xy", None))
        assert w.batches[0].rids == ["a"] and outcome.first_token
        await w.output(0, (w.wire(), [7], "z", LENGTH))
        assert w.text == {"a": "xyz"} and not w.actor.dispatcher.in_flight and w.actor.journal.get("a") is None
        assert w.actor.groups.router.groups[0].requests == 0

    play(script)


def test_outputs_of_ended_attempts_are_skipped():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        w.submit("b")
        old, group = w.wire("a"), w.attempt("a").group
        other = 1 - group
        await w.output(
            other, (old, [1], "stolen", None), (w.wire("b"), [2], "mine", None), ("x~i.9", [3], "no", LENGTH)
        )
        assert w.batches[0].rids == [SKIPPED_RID, "b", SKIPPED_RID]
        w.lose(group)
        await asyncio.sleep(0.01)
        await w.output(other, (old, [1], "late", LENGTH))
        assert w.batches[1].rids == [SKIPPED_RID]
        assert w.actor.journal.get("a").delivered.tolist() == []
        w.actor.groups.channels[other].put(AbortReq(rid=old))
        w.actor.groups.channels[other].put(StartedReqOutput(rid=old, recomputed_tokens=9))
        await asyncio.sleep(0.01)
        assert not w.aborted and w.actor.journal.get("a").recomputed_tokens == 0

    play(script)


def test_other_messages_are_control_replies():
    async def script(w: World) -> None:
        await w.ready(1)
        w.actor.groups.channels[1].put("reply")
        await asyncio.sleep(0.01)
        assert w.replies == [(1, 1, "reply")]

    play(script)


# ---- losses


def test_requests_of_a_lost_group_resume_after_their_last_token():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        group = w.attempt().group
        await w.output(group, (w.wire(), [5, 6], "xy", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        message = w.inputs[1 - group][-1]
        assert isinstance(message, ResumedGenerateReqInput) and message.resume.output_ids.tolist() == [5, 6]
        assert (
            w.attempt().group == 1 - group and group not in w.actor.groups.router.groups and w.serving[group] is False
        )
        w.actor.groups.channels[1 - group].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=5))
        await w.output(1 - group, (w.wire(), [7], "xyz", LENGTH))
        assert w.text["a"] == "xyz" and tokens_of(w.batches[-1])[0] == [7]
        (record,) = w.actor.events.history()
        assert (record["group"], record["redirected"], record["recomputed_tokens"]) == (group, 1, 5)

    play(script)


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_two_reports_of_one_start_count_once(is_overtaken):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        group = w.attempt().group
        await w.output(group, (w.wire(), [5, 6], "xy", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        report = StartedReqOutput(rid=w.wire(), recomputed_tokens=5)
        for _ in range(1 if is_overtaken else 2):
            w.actor.groups.channels[1 - group].put(report)
        await w.output(1 - group, (w.wire(), [7], "xyz", None))
        if is_overtaken:
            w.actor.groups.channels[1 - group].put(report)
        await asyncio.sleep(0.01)
        assert w.actor.journal.get("a").recomputed_tokens == 5
        assert [record["recomputed_tokens"] for record in w.actor.events.history()] == [5]

    play(script)


def test_tokens_count_as_recomputed_if_their_group_is_lost_before_the_next_token():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        group = w.attempt().group
        await w.output(group, (w.wire(), [5, 6], "xy", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        w.actor.groups.channels[1 - group].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=5))
        await asyncio.sleep(0.01)
        w.lose(1 - group)
        await asyncio.sleep(0.01)
        assert [record["recomputed_tokens"] for record in w.actor.events.history()] == [5, 0]

    play(script)


def test_the_channel_of_a_lost_group_is_freed_without_the_garbage_collector():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        channel = weakref.ref(w.actor.groups.channels[0])
        w.lose(0)
        await asyncio.sleep(0.01)
        assert channel() is None

    gc.disable()
    try:
        play(script)
    finally:
        gc.enable()


@pytest.mark.parametrize(("stop", "stood_still"), [([], 9.0), (["stop"], 1.8)])
def test_text_held_back_for_a_stop_string_is_not_counted_as_a_stall(stop, stood_still):
    params = SamplingParams(max_new_tokens=100)
    params.stop_strs = stop  # as SGLang does with its tokenizer

    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a", sampling_params=params)
        group = w.attempt().group
        await w.output(group, (w.wire(), [5], "x", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        w.actor.groups.channels[1 - group].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=1))
        await asyncio.sleep(0.01)
        # Five tokens come within nine seconds, and their text with the last one.
        w.actor.dispatcher.in_flight["a"].begun_at -= 9
        w.actor.dispatcher.in_flight["a"].waits_since -= 9
        await w.output(1 - group, (w.wire(), [6, 7, 8, 9, 10], "xyz", LENGTH))
        (record,) = w.actor.events.history()
        assert record["stall_ms"]["max"] / 1000 == pytest.approx(stood_still, abs=0.5)

    play(script)


@pytest.mark.parametrize(("stream", "tokens", "stall_s"), [(True, [5], 2.0), (True, [], 0.0), (False, [5], 0.0)])
def test_a_stall_counts_from_the_last_output_that_the_client_got(stream, tokens, stall_s):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a", stream=stream)
        group = w.attempt().group
        await w.output(group, (w.wire(), tokens, "x" * len(tokens), None))
        await asyncio.sleep(2)  # the group is silent before its failure shows
        w.lose(group)
        await asyncio.sleep(0.01)
        await w.output(1 - group, (w.wire(), [6], "xy", LENGTH))
        (record,) = w.actor.events.history()
        assert record["stall_ms"]["max"] / 1000 == pytest.approx(stall_s, abs=0.1)

    play(script)


def test_prefill_lost_before_the_first_token_counts_as_recomputed():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a", prompt=10), w.submit("waiting", prompt=10)
        group, other = w.attempt().group, w.attempt("waiting").group
        w.actor.groups.channels[group].put(StartedReqOutput(rid=w.wire(), recomputed_tokens=0))
        await asyncio.sleep(0.01)
        for lost in (group, other):
            w.lose(lost)
            await asyncio.sleep(0.01)
            await w.ready(lost, epoch=2)
        for rid in ("waiting", "a"):
            batch = str_batch((w.wire(rid), [1], "1", None))
            outputs_api.set_cached_tokens(batch, 0, 4)
            w.actor.groups.channels[w.attempt(rid).group].put(batch)
            await asyncio.sleep(0.01)
        records = w.actor.events.history()
        assert sum(record["recomputed_tokens"] for record in records) == 6
        assert sum(record["restored_tokens"] for record in records) == 4
        assert w.actor.journal.get("a").recomputed_tokens == 6

    play(script)


def test_outputs_that_arrived_before_the_fence_are_delivered_in_order():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        wire, group = w.wire(), w.attempt().group
        channel = w.actor.groups.channels[group]
        # The receiving task has already been woken for the first message when the actor handles the loss.
        channel.put(str_batch((wire, [1], "1", None)))
        await asyncio.sleep(0)
        channel.put(str_batch((wire, [2], "2", None)))
        w.lose(group)
        channel.put(str_batch((wire, [3], "3", None)))
        await asyncio.sleep(0.01)
        assert w.text["a"] == "123" and channel.closed
        assert w.inputs[1 - group][-1].resume.output_ids.tolist() == [1, 2, 3]

    play(script)


def test_request_submitted_between_crash_and_failover_goes_to_a_survivor():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.lose(0)
        w.submit("a")
        w.submit("b")
        assert w.requests(0) == [] and len(w.requests(1)) == 2
        await asyncio.sleep(0.01)
        assert w.actor.journal.get("a").redirects == 0

    play(script)


def test_non_resumable_request_is_refused_with_its_id():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        outcome = RequestOutcome()
        w.submit("special", outcome=outcome, return_hidden_states=True)
        w.submit("sibling", outcome=outcome)
        group = w.attempt("special").group
        await w.output(group, (w.wire("special"), [1], "x", None))
        w.lose(group)
        await asyncio.sleep(0.1)
        assert w.refusals() == {"special": "not_continuable"}
        assert outcome.failure.kind == "not_continuable" and outcome.failure.status == 500
        assert "special" in w.aborted[0].finished_reason["message"]
        sibling = w.actor.dispatcher.in_flight.get("sibling")
        assert sibling is None or sibling.abort_requested

    play(script)


def test_held_request_is_refused_if_the_weights_change_before_it_resumes():
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("a")
        await w.output(0, (w.wire(), [1], "x", None))
        w.lose(0)
        await asyncio.sleep(0.01)
        w.actor.journal.weights = "other"
        await w.ready(1)
        assert w.refusals() == {"a": "weights"} and w.requests(1) == []

    play(script)


# ---- attaching


def test_a_group_serves_only_once_it_is_connected_cleared_and_up_to_date():
    async def script(w: World) -> None:
        w.submit("a")
        w.actor.on_event(GroupReady(begin(w.known[0], 1), InitInfo()))
        await asyncio.sleep(0.15)
        assert isinstance(w.inputs[0][0], AbortReq) and w.inputs[0][0].abort_all
        assert w.requests(0) == [] and not w.actor.groups.router.groups
        await asyncio.sleep(0.1)
        assert w.requests(0) == [w.wire()] and w.serving == {0: True}

    play(script)


def test_requests_migrate_if_their_group_is_lost_during_a_recheck():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        group = w.attempt().group
        w.actor.resync(w.actor.groups.channels[group])
        w.lose(group)
        await asyncio.sleep(0.01)
        assert w.attempt().group == 1 - group

    play(script)


def test_frontend_survives_running_out_of_file_descriptors_for_a_channel(monkeypatch: pytest.MonkeyPatch):
    """Each client takes a descriptor. A group that restarts at that time must not fail their requests."""

    def full(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def script(w: World) -> None:
        await w.ready(0)
        w.submit()
        with monkeypatch.context() as no_descriptors:
            no_descriptors.setattr(w.groups, "open", full)
            await w.ready(1)
        assert [(g, e) for g, e, _ in w.killed] == [(1, 1)] and "Too many open files" in w.killed[0][2]
        await w.ready(1, epoch=2)
        assert set(w.actor.groups.router.groups) == {0, 1}
        await w.output(0, (w.wire(), [5], "x", LENGTH))
        assert w.text["a"] == "x"

    play(script)


def test_group_is_marked_up_to_date_while_it_waits_for_the_lock_to_serve():
    async def script(w: World) -> None:
        w.actor.on_event(GroupReady(begin(w.known[0], 1), InitInfo()))
        await w.actor.lock.acquire()  # for instance a long batch of another group
        w.actor.lock.release()
        await asyncio.sleep(0.15)
        await w.actor.lock.acquire()
        await asyncio.sleep(0.2)
        assert w.actor.groups.channels[0].lifecycle.is_up_to_date and not w.actor.groups.router.groups
        w.actor.lock.release()
        await asyncio.sleep(0.01)
        assert set(w.actor.groups.router.groups) == {0}

    play(script)


def test_suspect_group_gets_no_requests_while_another_group_serves():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.suspect(0)
        await asyncio.sleep(0.01)
        w.submit("a")
        w.submit("b")
        assert w.requests(0) == [] and len(w.requests(1)) == 2
        w.suspect(1)
        await asyncio.sleep(0.01)
        assert set(w.actor.groups.router.groups) == {0, 1}  # no other group is left
        assert w.actor.groups.router.groups[1].requests == 2
        w.trust(0)
        await asyncio.sleep(0.01)
        assert set(w.actor.groups.router.groups) == {0}

    play(script)


@pytest.mark.parametrize("drained", [True, False])
def test_prefix_affinity_survives_a_suspicion_but_not_a_drain(drained):
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("busy")
        w.submit("a", prompt=130)
        assert w.attempt("a").group == 1
        for rid in ("busy", "a"):
            await w.output(w.attempt(rid).group, (w.wire(rid), [1], "x", LENGTH))
        if drained:
            w.drain(1)
            w.actor.route()
            w.drain()
            w.actor.route()
        else:
            w.suspect(1)
            await asyncio.sleep(0.01)
            w.trust(1)
        await asyncio.sleep(0.01)
        w.submit("b", prompt=130)
        assert w.attempt("b").group == (0 if drained else 1)

    play(script)


def test_standby_group_serves_only_while_an_active_group_is_down():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        assert set(w.actor.groups.router.groups) == {0}
        w.lose(0)
        await asyncio.sleep(0.01)
        assert set(w.actor.groups.router.groups) == {1}
        await w.ready(0, epoch=2)
        assert set(w.actor.groups.router.groups) == {0}

    play(script, KevlarArgs(worker_groups=2, standby_groups=1))


def test_standby_group_serves_when_all_active_groups_have_left():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.groups.active = 0  # the active group has left the table
        w.lose(0)
        await asyncio.sleep(0.01)
        assert set(w.actor.groups.router.groups) == {1}

    play(script, KevlarArgs(worker_groups=2, standby_groups=1))


def test_an_exception_in_any_task_ends_the_actor():
    loop = VirtualLoop()

    async def main() -> None:
        world = World(loop, ARGS)
        running = loop.create_task(world.actor.run())
        await world.ready(0)
        world.submit("a")
        world.hook = lambda: 1 / 0  # type: ignore[assignment, return-value]
        await world.output(0, (world.wire(), [1], "x", None))
        with pytest.raises(ZeroDivisionError):
            await running

    run_virtual(main(), loop)


# ---- prefixes


def test_routing_prefixes_have_the_namespaces_of_the_radix_cache():
    def blocks(**fields: Any) -> array[int]:
        message = tokenized("a", [1] * 200, **fields)
        return SglangRequest(Journal(ARGS, "i").open("a", 200, 10), message, None, 4).blocks

    named = [blocks(**{name: "x"}) for name in ("lora_id", "extra_key", "cache_salt")]
    assert len({each.tobytes() for each in [blocks(), *named]}) == 4 and blocks() == blocks()


def test_prompt_is_hashed_once_however_often_the_request_migrates(monkeypatch):
    hashed = []
    real = in_flight_module.block_hashes
    monkeypatch.setattr(in_flight_module, "block_hashes", lambda *args: hashed.append(args) or real(*args))

    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit(prompt=200)
        for epoch in (1, 2, 3):
            group = w.attempt().group
            w.lose(group, epoch=w.attempt().epoch)
            await w.ready(group, epoch=epoch + 1)
        assert w.actor.journal.get("a").redirects == 3 and len(hashed) == 1

    play(script)


@pytest.mark.parametrize(
    ("is_streamed", "interval", "intervals"), [(False, 50, [50, 4]), (False, 1, [1, 1]), (True, 50, [20, 20])]
)
def test_a_response_that_is_not_streamed_reports_rarely_until_it_fails_over(is_streamed, interval, intervals):
    journal, message = Journal(ARGS, "i"), tokenized("a", [1], stream=is_streamed)
    message.sampling_params.stream_interval = 20
    entry = journal.open("a", 1, 10)
    request = SglangRequest(entry, message, None, interval)
    digest, sent = request.digest(), []
    for group in range(2):
        sent.append(request.for_attempt(journal.begin_attempt(entry, group, 1)))
        journal.append_tokens(entry, [1, 2])
        journal.fence(group, 1)
    assert [each.sampling_params.stream_interval for each in sent] == intervals
    assert request.digest() == digest


@pytest.mark.parametrize(("is_streamed", "stalls"), [(True, 1), (False, 0)])
def test_a_long_time_between_two_rare_reports_is_no_stall(is_streamed, stalls):
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit("fast", max_new_tokens=1000)
        w.submit("a", stream=is_streamed, max_new_tokens=1000)
        await w.output(0, (w.wire("a"), [7], "x", None))
        for _ in range(300):
            await w.output(0, (w.wire("fast"), [7], "x", None))
        await w.output(0, (w.wire("a"), [7] * 50, "x" * 50, None))
        assert len(w.actor.outputs.stalls.detector.over(math.inf)) == stalls

    play(script)


@pytest.mark.parametrize(("steps", "is_suspect"), [(15, False), (0, False), (15, True)])
def test_a_group_that_decodes_passes_the_health_check_between_two_rare_reports(steps, is_suspect):
    async def script(w: World) -> None:
        await w.ready(0)
        w.submit(stream=False, max_new_tokens=1000)
        await w.output(0, (w.wire(), [7], "x", None))
        channel = w.actor.groups.channels[0]
        channel.step_counters = lambda: StepCounters(1, 1, 0.1, 0.1, 4)
        if is_suspect:
            w.suspect(0)
        admin = AdminMixin.__new__(AdminMixin)
        admin.failover = w.actor
        check = asyncio.create_task(admin.probe_groups(timeout=20))
        await asyncio.sleep(1)
        channel.step_counters = lambda: StepCounters(1 + steps, 1, 0.1, 0.1, 4)
        assert any((await check).values()) == (steps > 0 and not is_suspect)

    play(script)


# ---- text


def in_flight() -> InFlight:
    journal = Journal(ARGS, "i")
    entry = journal.open("a", 3, 10)
    request = SglangRequest(entry, tokenized("a", [1]), None, 4)
    journal.begin_attempt(entry, 0, 1)
    journal.append_tokens(entry, [1, 2])
    journal.fence(0, 1)
    request.for_attempt(journal.begin_attempt(entry, 1, 1))
    return request


@pytest.mark.parametrize(
    ("chunks", "delivered", "new"),
    [
        (["hello world"], "hello", [" world"]),
        (["hello", "!"], "hello", ["", "!"]),
        (["he", "llo w", "x"], "hello", ["", " w", "x"]),
        (["", "hel", "lo"], "hello", ["", "", ""]),
        (["naïve 日", "本"], "naïve ", ["日", "本"]),  # the first character was incomplete when the group was lost
        (["x", "y"], "", ["x", "y"]),
    ],
)
def test_text_repeated_by_the_new_group_is_stripped(chunks, delivered, new):
    request = in_flight()
    assert request.is_resending_text
    assert [request.new_text(chunk, delivered) for chunk in chunks] == new


@pytest.mark.parametrize("chunks", [["help"], ["he", "y you"], ["hello".upper()], ["world hello"]])
def test_text_that_differs_from_the_delivered_text_is_a_mismatch(chunks):
    request = in_flight()
    with pytest.raises(TextMismatchError):
        for chunk in chunks:
            request.new_text(chunk, "hello")


def test_text_mismatch_fails_the_request_and_aborts_it_on_the_group():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        w.submit("a")
        group = w.attempt().group
        await w.output(group, (w.wire(), [1], "hello", None))
        w.lose(group)
        await asyncio.sleep(0.01)
        wire = w.wire()
        await w.output(1 - group, (wire, [2], "jello", None))
        assert w.text["a"] == "hello" and w.batches[-1].rids == [SKIPPED_RID]
        assert w.refusals() == {"a": "not_continuable"} and "request a" in w.aborted[0].finished_reason["message"]
        assert w.inputs[1 - group][-1].rid == wire and not w.actor.dispatcher.in_flight

    play(script)


def test_migrated_request_goes_to_the_group_that_has_its_shadow() -> None:
    """Also if another request was routed between the loss and this request's migration."""

    async def script(world: World) -> None:
        await world.ready(0, 1, 2)
        world.submit("b", prompt=50)  # makes group 0 the busiest, so its shadow's holder is not the least loaded
        for rid in ("c", "d", "e", "f"):
            world.submit(rid, prompt=3)
        lost = world.attempt("b").group
        preferred_group = (lost + 1) % 3
        target = world.plans[lost][-1].target
        assert target is not None and (target.name, target.epoch) == (str(preferred_group), 1)
        world.lose(lost)
        world.actor.route()
        await asyncio.sleep(0.1)
        assert world.attempt("b").group == preferred_group

    play(script, KevlarArgs(worker_groups=3))
