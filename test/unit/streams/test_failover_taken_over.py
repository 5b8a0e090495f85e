"""Adopted requests in the failover core: the record is replayed at the endpoint's pace, then the request resumes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import AbortReq, str_batch
from sglang_kevlar.cluster import wire
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import ResumedGenerateReqInput

NO_GROUP = (503, "it waited", "no_group", 5)


def message(tokens: list[int], text: str, finished: Any = None, cached: int = 0, rid: str = "of another") -> bytes:
    batch = str_batch((rid, tokens, text, finished))
    outputs_api.set_cached_tokens(batch, 0, cached)
    return messages.encode(batch, TakeoverState(cached_tokens=cached))


class Record:
    """What this frontend records of its run."""

    lineage: Any = None

    def __init__(self) -> None:
        self.outputs: list[list[bytes]] = []
        self.why_alone: str | None = None

    def read(self) -> None:
        pass

    async def output(self, messages: list[bytes], offset: int) -> None:
        self.outputs.append(messages)

    async def alone(self, why: str) -> None:
        self.why_alone = why

    def end(self, failure: Any) -> None: ...

    def drop(self, why: str) -> None: ...


class Endpoint:
    """The endpoint of a run with these recorded outputs. It takes one output each time the test asks it to."""

    def __init__(self, *outputs: list[bytes], ended: bool = False, failure: Any = None) -> None:
        self.recorded = Recorded(outputs, ended or failure is not None, failure)
        self.record = Record()
        self.progress = Progress("a", self.record, self.recorded)
        self.outcome = RequestOutcome(kept=self.progress)

    async def take(self) -> None:
        """Request the next output, and give its producer time to run."""
        self.recorded.want()
        await asyncio.sleep(0.05)


def tokens_of(w: World, rid: str = "a") -> list[int]:
    rows = [outputs_api.tokens(batch, batch.rids.index(rid)) for batch in w.batches if rid in batch.rids]
    return [token for row in rows for token in row]


def test_record_is_replayed_on_demand_and_the_request_then_resumes():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x", cached=7)], [message([6], "y", cached=7), message([7], "z", cached=7)])
        w.submit(outcome=e.outcome)
        await asyncio.sleep(0.1)
        assert not w.batches, "nobody wants it yet"
        await e.take()
        assert tokens_of(w) == [5] and e.outcome.first_token
        await e.take()
        assert tokens_of(w) == [5, 6, 7] and w.text["a"] == "xyz"
        assert not w.requests(0), "what is recorded is taken first"
        await e.take()
        (sent,) = [each for each in w.inputs[0] if not isinstance(each, AbortReq)]
        assert isinstance(sent, ResumedGenerateReqInput)
        assert sent.resume.output_ids.tolist() == [5, 6, 7]
        assert sent.resume.cached_tokens == 7 and sent.resume.input_logprobs_sent
        again = [messages.read(each.message) for each in e.progress.arrived]
        assert [list(outputs_api.tokens(each, 0)) for each, _ in again] == [[5], [6], [7]], "recorded here again"
        # The detokenizer sends its text from the start.
        await w.output(0, (w.wire(), [8], "xyz!", LENGTH))
        assert w.text["a"] == "xyz!" and tokens_of(w) == [5, 6, 7, 8] and not w.actor.dispatcher.in_flight

    play(script)


@pytest.mark.parametrize("groups", [0, 1])
def test_request_with_an_empty_record_restarts_ahead_of_new_requests(groups: int):
    async def script(w: World) -> None:
        if groups:
            await w.ready(0)
        for number in range(3):
            w.submit(f"new{number}")  # the hold queue takes two
        e = Endpoint()
        w.submit(outcome=e.outcome)
        await asyncio.sleep(0.1)
        if not groups:
            assert w.refusals() == {"new2": "queue_full"} and "a" in w.actor.dispatcher.in_flight
            await w.ready(0)
            assert w.requests(0)[0].startswith("a~")
        assert w.actor.dispatcher.in_flight["a"].entry.redirects == 0
        await w.output(0, (w.wire(), [1], "x", LENGTH))
        assert w.text["a"] == "x"

    play(script)


def test_finished_request_is_replayed_to_its_end():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")], [message([6], "y", LENGTH)], ended=True)
        w.submit(outcome=e.outcome)
        await e.take()
        await e.take()
        assert w.text["a"] == "xy" and not w.actor.dispatcher.in_flight and not w.requests(0) and not w.aborted

    play(script)


def test_aborted_request_is_aborted_again_after_the_replay():
    async def script(w: World) -> None:
        await w.ready(0)
        for outputs in ([], [[message([5], "x")]]):
            e = Endpoint(*outputs, ended=True)
            w.submit(outcome=e.outcome)
            await e.take()
            await e.take()
            assert [abort.rid for abort in w.aborted] == ["a"] and not w.actor.dispatcher.in_flight
            w.aborted.clear()

    play(script)


@pytest.mark.parametrize("outputs", [[], [[message([5], "x")]]])
def test_recorded_failure_follows_the_recorded_outputs(outputs: list[list[bytes]]):
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint(*outputs, failure=NO_GROUP)
        w.submit(outcome=e.outcome)
        for _ in outputs:
            assert e.outcome.failure is None
            await e.take()
        await e.take()
        assert e.outcome.failure is not None and e.outcome.failure.status == 503
        assert (
            tokens_of(w) == [5] * len(outputs)
            and w.refusals() == {"a": "no_group"}
            and not w.actor.dispatcher.in_flight
        )

    play(script)


@pytest.mark.parametrize("taken", [0, 1, 2])
def test_abort_during_the_replay_ends_the_request(taken: int):
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")], [message([6], "y")])
        w.submit(outcome=e.outcome)
        for _ in range(taken):
            await e.take()
        w.actor.abort(AbortReq(rid="a"))
        await asyncio.sleep(0.01)
        assert [abort.rid for abort in w.aborted] == ["a"] and not w.actor.dispatcher.in_flight
        e.recorded.leave()
        await asyncio.sleep(0.01)
        assert not w.requests(0) and len(w.aborted) == 1 and len(w.batches) == taken
        assert not [task for task in w.actor._tasks if "ResumableStreamHooks._replay" in repr(task)]

    play(script)


def test_endpoint_that_exits_without_an_abort_ends_the_replay():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")], [message([6], "y")])
        w.submit(outcome=e.outcome)
        await e.take()
        e.recorded.leave()
        await asyncio.sleep(0.01)
        assert not w.actor.dispatcher.in_flight and not w.requests(0)
        assert not [task for task in w.actor._tasks if "ResumableStreamHooks._replay" in repr(task)]

    play(script)


def test_group_loss_does_not_affect_a_replay():
    async def script(w: World) -> None:
        await w.ready(0, 1)
        e = Endpoint([message([5], "x")], [message([6], "y")])
        w.submit(outcome=e.outcome)
        await e.take()
        w.lose(0)
        w.lose(1)
        await e.take()
        await e.take()
        assert w.text["a"] == "xy" and "a" in w.actor.dispatcher.in_flight and not w.aborted
        await w.ready(0, epoch=2)
        assert w.inputs[0][-1].resume.output_ids.tolist() == [5, 6]

    play(script)


def test_non_resumable_request_is_refused_with_the_reason():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")])
        w.submit(outcome=e.outcome, return_hidden_states=True)
        await e.take()
        await e.take()
        assert w.refusals() == {"a": "not_continuable"} and not w.requests(0)

    play(script)


def test_adoption_respects_the_redirect_limit():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")])
        w.submit(outcome=e.outcome)
        await e.take()
        await e.take()
        assert w.refusals() == {"a": "redirect_limit"}

    play(script, KevlarArgs(worker_groups=2, max_redirects=0))


def with_state(output: Any, state: dict[str, Any]) -> bytes:
    return msgspec.msgpack.encode([wire.encode(output), state])


@pytest.mark.parametrize(
    "recorded",
    [
        b"",
        b"\xc1",
        with_state(AbortReq(rid="a"), {}),
        with_state(str_batch(("a", [1], "x", None), ("b", [1], "x", None)), {}),
        with_state(str_batch(("a", [1], "x", None)), {"redirects": "many"}),
    ],
)
def test_corrupt_record_fails_only_its_request(recorded: bytes):
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint([message([5], "x")], [recorded])
        w.submit(outcome=e.outcome)
        w.submit("other")
        await e.take()
        await e.take()
        assert w.refusals() == {"a": "not_continuable"}
        await w.output(0, (w.wire("other"), [1], "x", LENGTH))
        assert w.text["other"] == "x"

    play(script)


# ---- recording on this frontend


def test_batch_is_not_recorded_and_restarts_entirely():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint()
        for rid in ("a", "b"):
            w.submit(rid, outcome=e.outcome)
        await w.output(0, (w.wire("a"), [1], "x", None), (w.wire("b"), [2], "y", LENGTH))
        assert tokens_of(w) == [1] and tokens_of(w, "b") == [2] and not e.progress.arrived
        assert e.progress.unrecordable is not None and "batch" in e.progress.unrecordable

    play(script)


def test_unsplittable_batch_stops_the_recording_but_not_the_frontend():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint()
        e.progress.recorded = None
        w.submit(outcome=e.outcome)
        w.submit("b")
        batch = str_batch((w.wire(), [1], "x", None), (w.wire("b"), [2], "y", None))
        batch.dp_ranks = [0]
        w.actor.groups.channels[0].put(batch)
        await asyncio.sleep(0.01)
        assert w.text["a"] == "x" and w.text["b"] == "y"
        assert e.progress.unrecordable is not None and "dp_ranks" in e.progress.unrecordable

    play(script)


def test_unencodable_output_stops_the_recording_but_not_the_frontend():
    async def script(w: World) -> None:
        await w.ready(0)
        e = Endpoint()
        e.progress.recorded = None
        w.submit(outcome=e.outcome)
        batch = str_batch((w.wire(), [1], "x", None))
        batch.customized_info = {"extra": [1]}
        w.actor.groups.channels[0].put(batch)
        await asyncio.sleep(0.01)
        assert w.text["a"] == "x" and e.progress.unrecordable is not None
        assert "customized_info" in e.progress.unrecordable
        await w.output(0, (w.wire(), [2], "y", LENGTH))
        assert w.text["a"] == "xy" and not e.progress.arrived

    play(script)


# ---- the endpoint's side


def output(tokens: int, index: int = 0) -> dict[str, Any]:
    return {"index": index, "meta_info": {"completion_tokens": tokens}, "output_ids": list(range(tokens))}


async def test_endpoint_receives_an_output_only_after_it_is_recorded():
    record = Record()
    progress = Progress("a", record)
    order: list[str] = []

    async def outputs() -> AsyncGenerator[Any]:
        for number in (1, 2):
            progress.add("a", 0, b"m%d" % number)
            yield output(number)

    async def note(messages: list[bytes], offset: int) -> None:
        order.append(f"recorded {messages} {offset}")
        await asyncio.sleep(0)

    record.output = note  # type: ignore[method-assign]
    async for each in progress.watch(outputs()):
        order.append(f"given {each['meta_info']['completion_tokens']}")
    assert order == ["recorded [b'm1'] 1", "given 1", "recorded [b'm2'] 2", "given 2"]


@pytest.mark.parametrize("later", [str_batch(("a", [6], "y", None)), str_batch(("a", [], "", LENGTH))])
async def test_message_that_sglang_has_not_handled_yet_is_recorded_with_the_next_output(later: Any):
    """SGLang yields between the rows of a batch, so the endpoint may take its output after the next was journaled."""
    record = Record()
    progress = Progress("a", record)
    later.completion_tokens = [1 + len(outputs_api.tokens(later, 0))]

    async def outputs() -> AsyncGenerator[Any]:
        for batch in (str_batch(("a", [5], "x", None)), later):
            messages.write(batch, {0: progress}, {0: TakeoverState()})
        yield output(1)
        yield {
            "meta_info": {"completion_tokens": later.completion_tokens[0], "finish_reason": later.finished_reasons[0]}
        }

    assert len([each async for each in progress.watch(outputs())]) == 2
    assert [len(each) for each in record.outputs] == [1, 1]


async def test_peers_learn_of_a_batch_before_its_first_output_is_delivered():
    record = Record()
    progress = Progress("a", record)

    async def outputs() -> AsyncGenerator[Any]:
        progress.count_request()
        progress.add("a", 0, b"of the first")
        progress.count_request()
        yield output(1)

    async for _ in progress.watch(outputs()):
        assert record.why_alone is not None and "batch" in record.why_alone
    assert record.outputs == [] and progress.arrived == []
