"""A trainer pauses the workers behind a router, and gets its partial samples. The workers are mocks.

`test/e2e/test_aborted_samples.py` has real workers, and compares the responses with SGLang's.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import Fleet, Sample, fleets
from kevlar_testing.fakes.mock_worker import Letters, StandIn, answer
from kevlar_testing.fakes.relay_world import Router, eventually
from sglang_kevlar.core.faults import ABORT, MAX_PAUSE_RETURNS, RETURNABLE_ABORT, AttemptBudget, Situation, Step
from sglang_kevlar.router.relay.resume.generate import GenerateStream
from sglang_kevlar.router.relay.resume.stream import ResumeSettings
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.workers import monitor
from sglang_kevlar.router.workers.server_info import facts_of

pytestmark = [pytest.mark.gate, pytest.mark.io]

PROMPT = [3, 7]
#: more than a worker generates during a test
ENDLESS = 50_000
streamed_or_not = pytest.mark.parametrize(
    "stream", [pytest.param(False, id="whole"), pytest.param(True, id="streamed", marks=pytest.mark.slow)]
)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    return fleets(request.param, tmp_path, monkeypatch)


async def begin(ours: Fleet, stream: bool, tokens: int = ENDLESS, **fields: Any) -> asyncio.Future[Sample]:
    """A sample that has some tokens from the first worker."""
    sample = asyncio.ensure_future(asyncio.wait_for(ours.sample(PROMPT, tokens, stream, **fields), 20))
    await eventually(lambda: any(job.tokens[20:] for job in ours.workers[0].jobs))
    return sample


def pause(worker: StandIn) -> list[int]:
    """Returns the tokens of the sample that the pause aborts."""
    worker.pause_by_abort()
    return next((job.tokens for job in worker.jobs), [])


@streamed_or_not
async def test_sample_returns_with_its_tokens_when_all_workers_pause(fleet, stream: bool) -> None:
    async with fleet() as ours:
        sample = await begin(ours, stream)
        tokens, _ = map(pause, ours.workers)
        assert await sample == ("abort", tokens)


@streamed_or_not
async def test_sample_returns_when_the_worker_that_it_has_moved_to_pauses_before_it_runs(fleet, stream: bool) -> None:
    async with fleet(3) as ours:
        sample = await begin(ours, stream)
        first, *others = ours.workers
        for worker in others:
            worker.hangs = True
        tokens = pause(first)
        for tries in (2, 3):
            await eventually(lambda tries=tries: sum(ours.tries) == tries)
            next(worker for worker in others if worker.asked and not worker.paused).paused = True
        assert await sample == ("abort", tokens)
        await eventually(lambda: not any(worker.jobs for worker in others))


@pytest.mark.slow
@streamed_or_not
async def test_sample_keeps_its_tokens_when_the_workers_pause_one_after_the_other(fleet, stream: bool) -> None:
    async with fleet() as ours:
        sample = await begin(ours, stream)
        first, second = ours.workers
        await eventually(lambda: first.jobs[0].tokens[100:])
        tokens = pause(first)
        await eventually(lambda: any(job.tokens for job in second.jobs))
        pause(second)
        finish, found = await sample
        assert finish == "abort" and len(found) >= len(tokens) and found == answer(PROMPT, len(found))


async def test_stream_that_no_worker_can_resume_gets_the_abort_and_no_error(fleet) -> None:
    async with fleet() as ours:
        sample = await begin(ours, True, return_routed_experts=True)
        tokens = pause(ours.workers[0])
        assert await sample == ("abort", tokens)


async def test_chat_waits_until_the_pause_of_all_workers_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with fleets("token", tmp_path, monkeypatch)() as ours:
        ours._front.path = "/v1/chat/completions"
        chat = await begin(ours, True, 300)
        for worker in ours.workers:
            pause(worker)
        await eventually(lambda: ours.tries == [1, 1] and ours.failover.groups.channel(1).may_be_paused)
        ours.failover.retries.pass_on_aborts()
        ours.workers[1].paused = False
        assert await chat == ("length", answer(PROMPT, 300))


async def complete(ours: Fleet, tokens: int) -> tuple[str, set[str]]:
    """The text, or else the error, and the marks of a stream on an API that has no weight versions."""
    front = ours._front
    if not isinstance(front, Router):
        front.path = "/v1/completions"
        client = front.ask("completion", PROMPT, tokens)
        await eventually(lambda: ours.failover.journal.get("completion"))
        entry = ours.failover.journal.get("completion")
        await client.ended.wait()
        return client.reason.get("message") or Letters().decode(client.tokens), set(entry.marks)
    body = {"model": "m", "prompt": PROMPT, "max_tokens": tokens, "temperature": 0, "stream": True}
    response = await front.ask("/v1/completions", body)
    events = [json.loads(line[6:]) for line in response.body.splitlines() if line.startswith(b"data: {")]
    if "error" in events[-1]:
        return events[-1]["error"]["message"], set()
    marks = {"unknown_weights"} if b'"unknown_weights"' in response.body else set()
    return "".join(choice["text"] for event in events for choice in event["choices"]), marks


def labels(ours: Fleet) -> set[str]:
    return {channel.lifecycle.identity.label for channel in ours.failover.groups.channels.values()}


async def begin_completion(ours: Fleet, tokens: int) -> asyncio.Future[tuple[str, set[str]]]:
    completion = asyncio.ensure_future(asyncio.wait_for(complete(ours, tokens), 20))
    await eventually(lambda: any(job.tokens[5:] for job in ours.workers[0].jobs))
    return completion


@pytest.mark.parametrize(
    ("poll_s", "steps"),
    [pytest.param(60.0, 1, id="between two polls"), pytest.param(0.05, 2, id="polled", marks=pytest.mark.slow)],
)
async def test_completion_continues_marked_through_training_steps(fleet, monkeypatch, poll_s: float, steps) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", poll_s)
    async with fleet(2, {"weight_version": "v1"}, max_redirects=1) as ours:
        completion = await begin_completion(ours, 300)
        for step in range(steps):
            source, target = ours.workers[step], ours.workers[1 - step]
            await eventually(lambda source=source: any(job.tokens[5:] for job in source.jobs))
            pause(target)
            pause(source)
            await eventually(lambda source=source, target=target: target.jobs and not source.jobs)
            for worker in ours.workers:
                worker.update_weights("m", f"v{step + 2}")
            if poll_s < 1:
                await eventually(lambda step=step: labels(ours) == {f"v{step + 2}"})
            source.paused = target.paused = False
        assert await completion == (Letters().decode(answer(PROMPT, 300)), {"unknown_weights"})


async def test_completion_that_has_waited_in_a_pause_is_marked_because_an_update_needs_no_version(fleet) -> None:
    async with fleet() as ours:
        completion = await begin_completion(ours, 300)
        for worker in ours.workers:
            pause(worker)
        await eventually(lambda: ours.tries == [1, 1] and ours.failover.groups.channel(1).may_be_paused)
        ours.failover.retries.pass_on_aborts()
        ours.workers[1].paused = False
        assert await completion == (Letters().decode(answer(PROMPT, 300)), {"unknown_weights"})


async def test_completion_waits_when_the_worker_that_it_has_moved_to_aborts_it_before_a_token(fleet) -> None:
    async with fleet() as ours:
        completion = await begin_completion(ours, 300)
        first, second = ours.workers
        second.hangs = True
        pause(first)
        await eventually(lambda: second.jobs)
        pause(second)
        second.hangs = False
        await eventually(lambda: ours.tries == [2, 1] or completion.done())
        first.paused = second.paused = False
        text, _ = await completion
        assert text == Letters().decode(answer(PROMPT, 300))


@pytest.mark.parametrize(("abort", "returns"), [(ABORT, MAX_PAUSE_RETURNS), (RETURNABLE_ABORT, 0)])
def test_returns_to_workers_that_keep_aborting_a_request_are_bounded_until_its_next_output(abort, returns: int) -> None:
    budget = AttemptBudget()
    for output in (5, 6):
        steps = [budget.decide(abort, Situation(i % 2, [1 - i % 2], output), 0.0).step for i in range(returns + 2)]
        assert steps == [Step.MIGRATE] * (returns + 1) + [Step.PASS_ON]


async def test_completion_leaves_the_only_paused_worker_unmarked(fleet) -> None:
    async with fleet(2, {"weight_version": "v1"}) as ours:
        completion = await begin_completion(ours, 300)
        pause(ours.workers[0])
        assert await completion == (Letters().decode(answer(PROMPT, 300)), set())


async def test_completion_gets_no_token_of_an_update_that_follows_a_crash_and_no_pause(fleet, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
    async with fleet(2, {"weight_version": "v1"}) as ours:
        completion = await begin_completion(ours, 300)
        ours.workers[1].hangs = True
        await ours.workers[0].die()
        await eventually(lambda: ours.workers[1].jobs)
        ours.workers[1].update_weights("m", "v2")
        ours.workers[1].hangs = False
        message, _ = await completion
        assert "weights on which it began" in message


@pytest.mark.parametrize("fault", [StandIn.die, pytest.param(StandIn.break_answers, marks=pytest.mark.slow)])
async def test_sample_with_routed_experts_starts_again_if_its_client_has_nothing(fleet, fault) -> None:
    async with fleet() as ours:
        sample = await begin(ours, False, 200, return_routed_experts=True)
        if (done := fault(ours.workers[0])) is not None:
            await done
        assert await sample == ("length", answer(PROMPT, 200))
        assert [body["input_ids"] for worker in ours.workers for body in worker.asked] == [PROMPT, PROMPT]


def event(index: int, tokens: list[int], finish: str | None = None) -> bytes:
    meta = {
        "id": f"id{index}",
        "finish_reason": finish and {"type": finish},
        "prompt_tokens": 1,
        "completion_tokens": len(tokens),
        "weight_version": "v1",
        "output_token_logprobs": [[-1.0, token, None] for token in tokens],
    }
    return b"data: %b\n\n" % json.dumps({"text": "", "output_ids": tokens, "meta_info": meta, "index": index}).encode()


async def test_relayed_batch_ends_each_unfinished_choice_with_its_own_tokens() -> None:
    request = {"input_ids": [[1], [2], [3], [4, 4]], "stream": True, "return_logprob": True}
    settings = ResumeSettings(TranscriptBudget(1 << 20))
    stream = GenerateStream("/generate", b"", request, facts_of({"model_path": "m"}), settings)
    for each in (event(0, [5], "stop"), event(1, [6, 7]), event(2, [8])):
        stream.forward(each)
    *events, done, _ = (await stream.abort_events(event(1, [6, 7, 9], "abort"))).split(b"\n\n")
    ends = [json.loads(each.removeprefix(b"data: ")) for each in events]
    assert done == b"data: [DONE]"
    assert [(end["index"], end["output_ids"]) for end in ends] == [(1, [6, 7]), (2, [8]), (3, [])]
    assert [end["meta_info"]["prompt_tokens"] for end in ends] == [1, 1, 2]
    assert len({end["meta_info"]["id"] for end in ends}) == 3
    for end in ends:
        meta, tokens = end["meta_info"], end["output_ids"]
        assert meta["finish_reason"]["type"] == "abort"
        assert [token for _, token, _ in meta["output_token_logprobs"]] == tokens
        assert meta["weight_versions"] == [{"version": "v1", "start": 0, "end": len(tokens)}]
