"""A replay joins outputs, and still proves the client's events. The worker group is simulated."""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from sglang.srt.parser.reasoning_parser import ReasoningParser

from kevlar_testing.carried_streams import CarriedStream
from kevlar_testing.fakes.scripted_pod import ScriptedPod, scripted_pod
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.pod_protocol.carried_record import RESUME_HEADER, ResumePoint
from sglang_kevlar.streams.carried.record import CarriedProgress
from sglang_kevlar.streams.resumable import hooks

pytestmark = pytest.mark.gate

TOKENS = 300
CHAT = {"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": TOKENS}
GENERATE = {"text": "hi", "sampling_params": {"max_new_tokens": TOKENS}}
REQUESTS: dict[str, tuple[str, dict[str, Any]]] = {
    "text": ("/v1/chat/completions", CHAT | {"separate_reasoning": False}),
    "reasoning": ("/v1/chat/completions", CHAT),
    "completions": ("/v1/completions", {"model": "m", "prompt": "hi", "max_tokens": TOKENS}),
    "messages": ("/v1/messages", CHAT),
    "generate": ("/generate", GENERATE),
    "batch": ("/generate", {"text": ["a", "b"], "sampling_params": [{"max_new_tokens": n} for n in (40, TOKENS)]}),
}
#: a marker in pieces, what only looks like the start of one, a token without text, and what JSON escapes
WORDS = {0: "<think>", 40: " <", 60: "", 80: '"é\\', 90: ".\n", 95: ".\n", 150: "</", 151: "think", 152: ">"}


@pytest.fixture(scope="module")
def running(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScriptedPod]:
    with scripted_pod(models / "llama-f32", tmp_path_factory.mktemp("run"), reasoning_parser="qwen3") as pod:
        pod.step_s = 0
        yield pod


@pytest.fixture
def pod(running: ScriptedPod) -> Iterator[ScriptedPod]:
    running.word = lambda index: WORDS.get(index, f" w{index}")
    yield running
    eventually(lambda: not running.manager.failover.dispatcher.in_flight and not running.manager.rid_to_state)


@pytest.fixture
def restored(monkeypatch: pytest.MonkeyPatch) -> list[CarriedProgress]:
    """For each message that goes through an endpoint again, its response."""
    responses: list[CarriedProgress] = []
    monkeypatch.setattr(CarriedProgress, "on_restored", lambda progress, *_: responses.append(progress))
    return responses


def cut_at(whole: CarriedStream, event: int) -> CarriedStream:
    ends = [each.end() for each in re.finditer(b"\n\n", whole.data)]
    return replace(whole, data=whole.data[: ends[event]])


@pytest.mark.parametrize("name", REQUESTS)
def test_long_stream_resumes_twice_from_few_outputs(pod: ScriptedPod, restored: list[Any], name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    resumed = cut_at(whole, -100).continued(pod.url)
    restored.clear()
    assert cut_at(resumed, -10).continued(pod.url).said() == whole.said()
    assert len(restored) < TOKENS / 4


@pytest.mark.parametrize("name", ["text", "reasoning", "completions", "messages"])
def test_characters_of_several_tokens_are_joined_too(pod: ScriptedPod, restored: list[Any], name: str) -> None:
    pod.word = lambda index: WORDS.get(index, "" if index % 3 else "語")
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    resumed = cut_at(whole, 40).continued(pod.url, record=cut_at(whole, -10).record)
    assert cut_at(resumed, -10).events == cut_at(whole, -10).events
    restored.clear()
    assert cut_at(whole, -10).continued(pod.url).said() == whole.said()
    assert len(restored) < TOKENS / 4


@pytest.mark.parametrize("name", ["reasoning", "generate"])
def test_record_that_is_far_ahead_gives_the_very_events_of_the_first_server(pod: ScriptedPod, name: str) -> None:
    whole = CarriedStream(*REQUESTS[name]).continued(pod.url)
    resumed = cut_at(whole, 100).continued(pod.url, record=cut_at(whole, 200).record)
    assert cut_at(resumed, 200).events == cut_at(whole, 200).events


@pytest.mark.parametrize("name", ["reasoning", "generate"])
def test_client_with_one_other_byte_among_the_joined_events_is_refused(pod: ScriptedPod, name: str) -> None:
    cut = cut_at(CarriedStream(*REQUESTS[name]).continued(pod.url), -10)
    events = cut.events.replace(b" w20", b" W20", 1)
    request = cut.request()
    request["headers"][RESUME_HEADER] = ResumePoint(len(cut.record), len(events), zlib.crc32(events)).encode()
    assert "other events" in httpx.post(pod.url + cut.path, **request).text


def test_server_whose_parser_changes_a_joined_token_refuses(pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch) -> None:
    cut = cut_at(CarriedStream(*REQUESTS["reasoning"]).continued(pod.url), -10)
    parse = ReasoningParser.parse_stream_chunk
    monkeypatch.setattr(ReasoningParser, "parse_stream_chunk", lambda own, text: parse(own, text.replace("w20", "W20")))
    assert "other events" in cut.refusal(pod.url)


def test_stream_resumes_although_its_parser_finds_a_marker_only_in_joined_text(
    pod: ScriptedPod, restored: list[Any]
) -> None:
    pieces = {10: " <", 20: " <", 21: "think", 22: ">"}
    pod.word = lambda index: pieces.get(index, f" w{index}")
    whole = CarriedStream(
        "/v1/chat/completions", CHAT | {"chat_template_kwargs": {"enable_thinking": False}}
    ).continued(pod.url)
    assert cut_at(whole, 50).continued(pod.url).said() == whole.said()
    assert len(set(restored)) == 2, "it was replayed again, one output at a time"


@pytest.mark.parametrize("name", ["text", "generate"])
def test_metrics_count_the_request_and_each_token_once(
    pod: ScriptedPod, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    cut = cut_at(CarriedStream(*REQUESTS[name]).continued(pod.url), -20)
    collector = Mock(labels={"model_name": "m"})
    monkeypatch.setattr(pod.manager, "metrics_collector", collector, raising=False)
    monkeypatch.setattr(pod.manager, "enable_metrics", True)
    monkeypatch.setattr(pod.manager, "count_tokens", pod.manager._count_tokens)
    cut.continued(pod.url)
    own_tokens = TOKENS - len(pod.requests[-1].resume.output_ids)
    collector.generation_tokens_total.labels.assert_called_once_with(model_name="m", is_streaming="true")
    collector.generation_tokens_total.labels().inc.assert_called_once_with(own_tokens)
    assert 0 < sum(call.args[-1] for call in collector.observe_inter_token_latency.call_args_list) < own_tokens
    assert not (collector.observe_one_finished_request.called or collector.observe_time_to_first_token.called)


@pytest.mark.io
async def test_burst_of_resumes_leaves_each_loop_iteration_short(
    pod: ScriptedPod, restored: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hooks, "_restore_steps", PerIterationLimiter(1))
    body = {"model": "m", "input": "hi", "max_output_tokens": 30}
    streams = [CarriedStream("/v1/responses", body) for _ in range(12)]
    loop, counts = pod.manager.event_loop, [0]

    def count_each_iteration() -> None:
        counts.append(len(restored))
        if streams:
            loop.call_soon(count_each_iteration)

    async with httpx.AsyncClient(base_url=pod.url, timeout=60) as client:

        async def post_all(posted: list[CarriedStream]) -> list[CarriedStream]:
            responses = await asyncio.gather(*(client.post(each.path, **each.request()) for each in posted))
            return [replace(each, data=each.data + got.content) for each, got in zip(posted, responses, strict=True)]

        wholes = await post_all(streams)
        loop.call_soon_threadsafe(count_each_iteration)
        try:
            resumed = await post_all([cut_at(whole, -8) for whole in wholes])
        finally:
            streams.clear()
    assert [each.said() for each in resumed] == [each.said() for each in wholes]
    assert max(later - earlier for earlier, later in pairwise(counts)) <= 3
