"""Resumable streams on SGLang's own endpoints: event ids, resuming and replay.

Adoption by a peer relies on replay: the same request and the same outputs must produce the same events.
"""

from __future__ import annotations

import asyncio
import json
import pickle
import random
import re
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.asgi_exchange import Exchange, id_of
from kevlar_testing.fakes.upstream_app import REGULAR_END, REQUESTS, StubManager, serving
from sglang_kevlar.streams.peers.protocol import HttpRequest
from sglang_kevlar.streams.resumable import registry
from sglang_kevlar.streams.resumable.lineage import Lineage
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.stream_id import rid_of

pytestmark = pytest.mark.gate

KEY = {"Idempotency-Key": "k"}
SSE = [path for path in REQUESTS if not path.startswith("/api")]
TOOLS = [
    {
        "type": "function",
        "function": {"name": "add", "parameters": {"type": "object", "properties": {"a": {"type": "integer"}}}},
    }
]
ANTHROPIC_TOOLS = [{"name": "add", "input_schema": TOOLS[0]["function"]["parameters"]}]
TOOL_TEXT = (
    "<think>one and one</think>I add.\n"
    '<tool_call>\n{"name": "add", "arguments": {"a": 1}}\n</tool_call>\n'
    '<tool_call>\n{"name": "add", "arguments": {"a": 2}}\n</tool_call>'
)
#: name -> path, body, the text of each choice
CASES: dict[str, tuple[str, dict[str, Any], list[str]]] = {
    **{path: (path, REQUESTS[path], ["Hello big world"]) for path in REQUESTS},
    "native logprobs": ("/generate", {**REQUESTS["/generate"], "return_logprob": True}, ["Hello big world"]),
    "completions n, logprobs, usage": (
        "/v1/completions",
        {
            **REQUESTS["/v1/completions"],
            "n": 3,
            "logprobs": 2,
            "stream_options": {"include_usage": True, "continuous_usage_stats": True},
        },
        ["one choice", "another", "and a third"],
    ),
    "chat n, logprobs, usage": (
        "/v1/chat/completions",
        {
            **REQUESTS["/v1/chat/completions"],
            "n": 2,
            "logprobs": True,
            "top_logprobs": 2,
            "stream_options": {"include_usage": True},
        },
        ["<think>so</think>one choice", "another"],
    ),
    "chat tools, reasoning": (
        "/v1/chat/completions",
        {**REQUESTS["/v1/chat/completions"], "tools": TOOLS},
        [TOOL_TEXT],
    ),
    "anthropic tools, reasoning": (
        "/v1/messages",
        {
            **REQUESTS["/v1/messages"],
            "tools": ANTHROPIC_TOOLS,
            "thinking": {"type": "enabled", "budget_tokens": 1024},
            "max_tokens": 2048,
        },
        [TOOL_TEXT],
    ),
    "responses tools": (
        "/v1/responses",
        {**REQUESTS["/v1/responses"], "tools": [{"type": "function", **TOOLS[0]["function"]}]},
        [TOOL_TEXT],
    ),
}


class Speaker(StubManager):
    """Generates given texts, with a few characters per token and a few tokens per output, and choices in random
    order."""

    def __init__(self, texts: list[str], seed: int) -> None:
        super().__init__()
        self.texts = texts
        self.chance = random.Random(seed)
        self.rids: list[Any] = []

    async def outputs(self, obj: Any, outcome: Any) -> AsyncGenerator[Any]:
        self.rids.append(obj.rid)
        said = [0] * len(self.texts)
        tokens: list[list[Any]] = [[] for _ in self.texts]
        while any(done < len(text) for done, text in zip(said, self.texts, strict=True)):
            await asyncio.sleep(0)
            index = self.chance.choice([i for i, text in enumerate(self.texts) if said[i] < len(text)])
            text = self.texts[index]
            for _ in range(self.chance.randrange(1, 4)):
                if said[index] < len(text):
                    step = self.chance.randrange(1, 6)
                    tokens[index].append((-0.5 - len(tokens[index]), 7, text[said[index] : said[index] + step]))
                    said[index] = min(len(text), said[index] + step)
            outcome.first_token = True
            if obj.stream:
                yield self._told(
                    outcome, self._say(obj, index, text[: said[index]], tokens[index], said[index] == len(text))
                )
        if not obj.stream:
            answers = [self._say(obj, i, text, tokens[i], True) for i, text in enumerate(self.texts)]
            yield self._told(outcome, answers if len(answers) > 1 else answers[0])

    @staticmethod
    def _told(outcome: Any, output: Any) -> Any:
        if outcome.kept is not None:
            outcome.kept.add("", 0, pickle.dumps(output))
        return output

    def _say(self, obj: Any, index: int, text: str, tokens: list[Any], finished: bool) -> dict[str, Any]:
        output = self._output(len(tokens), {"type": "stop", "matched": None} if finished else None)
        output["text"], output["index"] = text, index
        output["output_ids"] = [token for _, token, _ in tokens]
        output["meta_info"] |= {
            "id": obj.rid,
            "output_token_logprobs": list(tokens),
            "output_token_logprobs_length": len(tokens),
            "output_top_logprobs": [[(p, t, s), (p - 1, 8, "x")] for p, t, s in tokens],
            "input_token_logprobs": [],
            "input_top_logprobs": [],
        }
        return output


class Replayer(StubManager):
    """Replays the outputs that another endpoint received."""

    def __init__(self, recorded: list[bytes]) -> None:
        super().__init__()
        self.recorded = recorded

    async def outputs(self, obj: Any, outcome: Any) -> AsyncGenerator[Any]:
        for output in self.recorded:
            outcome.first_token = True
            yield pickle.loads(output)


class Recording:
    """Recorder and record of one run. The messages of this manager are whole outputs."""

    def __init__(self) -> None:
        self.request: HttpRequest | None = None
        self.outputs: list[bytes] = []
        self.ends = 0
        self.lineage = Lineage("t")

    def begin(self, rid: str, stream_id: str, identity: Any, lineage: Any, request: HttpRequest) -> Recording:
        assert self.request is None and lineage is None
        self.request = request
        return self

    async def output(self, messages: list[bytes], offset: int) -> None:
        self.outputs += messages
        await asyncio.sleep(0)

    def end(self, failure: Any) -> None:
        assert failure is None
        self.ends += 1

    def read(self) -> None:
        pass

    def drop(self, why: str) -> None:
        pass


def body_of(case: str, stream: bool) -> bytes:
    return json.dumps({**CASES[case][1], "rid": "r", "stream": stream}).encode()


def serve(manager: StubManager, requests: Any, recorder: Any = None, retention: float = 60.0) -> Any:
    """Runs ``requests(app, runs)`` on SGLang's app."""

    async def run(app: Any, runs: ResumableStreams) -> Any:
        try:
            return await asyncio.wait_for(requests(app, runs), 60)
        finally:
            for left in list(runs._runs.values()):
                left.abandon()

    runs = ResumableStreams(retention, 1 << 24, recorder)
    manager.config = {"tool_call_parser": "qwen", "reasoning_parser": "qwen3"}
    with serving(manager, runs) as app:
        return run_with_io(run(app, runs))


def post(app: Any, case: str, stream: bool = True, **headers: str) -> Exchange:
    extra = {name.replace("_", "-"): value for name, value in headers.items()}
    return Exchange(app, "POST", CASES[case][0], body_of(case, stream), {**KEY, **extra})


#: timestamps and random ids: all that differs between two runs of an endpoint
TIMES = re.compile(rb'"(created|created_at|total_duration)":\s*("[^"]*"|[\d.]+)')
DRAWN = re.compile(rb"\b(msg|resp|call|toolu|rs|fc)_[0-9a-f]{8,32}\b")


def timeless(body: bytes) -> bytes:
    """Zero the timestamps, and number the random ids in order of appearance."""
    numbers: dict[bytes, int] = {}
    body = TIMES.sub(rb'"\1":0', body)
    return DRAWN.sub(lambda m: m[1] + b"_%d" % numbers.setdefault(m[0], len(numbers)), body)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("stream", [True, False])
def test_replay_of_the_same_outputs_sends_the_same_events(case: str, stream: bool) -> None:
    async def once(app: Any, runs: ResumableStreams) -> Exchange:
        return await post(app, case, stream).end()

    record = Recording()
    first = serve(Speaker(CASES[case][2], 1), once, record)
    assert first.status == 200 and first.complete, first.body
    assert record.request is not None and record.request.body == body_of(case, stream)
    assert record.ends == 1 and record.outputs
    again = serve(Replayer(record.outputs), once, Recording())
    assert timeless(again.body).replace(again.rid.encode(), first.rid.encode()) == timeless(first.body)
    if stream and case not in ("/api/chat", "/api/generate"):
        assert len(first.ids) == len(set(first.ids)) > 2
        positions = [
            tuple(map(int, each.removeprefix(f"{first.rid}:").removesuffix("~t").split("."))) for each in first.ids
        ]
        assert positions == sorted(positions)


@pytest.mark.parametrize("case", [case for case in CASES if not CASES[case][0].startswith("/api")])
@pytest.mark.parametrize("seed", range(3))
def test_each_event_arrives_once_wherever_the_connection_is_cut(case: str, seed: int) -> None:
    chance = random.Random(seed)

    async def cuts(app: Any, runs: ResumableStreams) -> tuple[list[bytes], Exchange]:
        witness, got = post(app, case), []
        while True:
            exchange = post(app, case, **({"Last_Event_ID": id_of(got[-1])} if got else {}))
            wanted = chance.randrange(1, 5)
            await exchange.until(lambda e, w=wanted: len(e.events) >= w or e.complete)
            done = exchange.complete
            await exchange.leave()
            got += exchange.events
            if done:
                await witness.end()
                return got, witness

    manager = Speaker(CASES[case][2], seed)
    got, witness = serve(manager, cuts)
    assert got == witness.events
    end = REGULAR_END.get(CASES[case][0], "[DONE]")
    assert end.encode() in got[-1]
    assert len(manager.rids) == 1


class Silent(StubManager):
    """Generates one word, and then stalls."""

    closed = 0

    async def outputs(self, obj: Any, outcome: Any) -> AsyncGenerator[Any]:
        try:
            outcome.first_token = True
            if obj.stream:
                yield self._output(1, None)
            await asyncio.Event().wait()
        finally:
            self.closed += 1


@pytest.mark.parametrize("path", REQUESTS)
@pytest.mark.parametrize("stream", [True, False])
def test_endpoint_is_ended_if_no_client_reconnects(path: str, stream: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each endpoint ends through its own disconnect handling, or is cancelled later if the stub has no such
    handling."""
    monkeypatch.setattr(registry, "ABORT_GRACE_S", 0.2)
    monkeypatch.setattr(registry, "SWEEP_INTERVAL_S", 0.05)

    async def leave(app: Any, runs: ResumableStreams) -> None:
        exchange = post(app, path, stream)
        if stream:
            await exchange.until(lambda e: b"Hello" in e.body)
        else:
            await asyncio.sleep(0.1)
        await exchange.leave()
        async with asyncio.timeout(20):
            while not manager.closed or runs._runs:
                await asyncio.sleep(0.05)
        assert runs.requests.used == 0
        assert (await post(app, path, stream).end()).status == 410

    manager = Silent()
    serve(manager, leave, retention=0.1)
    assert manager.closed == 1


class Broken(Recording):
    """A record that fails at output number ``fails``."""

    def __init__(self, fails: int) -> None:
        super().__init__()
        self.fails = fails

    async def output(self, messages: list[bytes], offset: int) -> None:
        await super().output(messages, offset)
        if len(self.outputs) == self.fails:
            raise OSError("no peer")


@pytest.mark.parametrize("fails", [1, 3])
def test_unrecorded_output_is_not_delivered(fails: int) -> None:
    async def requests(app: Any, runs: ResumableStreams) -> Exchange:
        exchange = post(app, "/v1/chat/completions")
        await asyncio.wait([exchange.task])
        return exchange

    record = Broken(fails)
    exchange = serve(Speaker(["Hello" + " so" * 20 + " end"], 1), requests, record)
    if fails < 2:
        assert exchange.status == 500 and b"Hello" not in exchange.body
    else:
        assert exchange.task.exception() is not None and not exchange.complete and b"end" not in exchange.body
    assert record.ends == 1


def test_generation_request_has_the_streams_rid_unless_its_client_chose_one() -> None:
    async def requests(app: Any, runs: ResumableStreams) -> str:
        body = json.dumps(REQUESTS["/v1/chat/completions"] | {"stream": True}).encode()
        one = await Exchange(app, "POST", "/v1/chat/completions", body, {"Idempotency-Key": "a"}).end()
        body = json.dumps({"text": ["a", "b"], "rid": ["x", "y"], "stream": True}).encode()
        batch = await Exchange(app, "POST", "/generate", body, {"Idempotency-Key": "b"}).end()
        await post(app, "/generate").end()
        assert [run.generation_rid for run in runs._runs.values()] == [rid_of(one.rid), rid_of(batch.rid), "r"]
        return one.rid

    manager = Speaker(["Hello"], 1)
    stream_id = serve(manager, requests)
    assert manager.rids == [rid_of(stream_id), ["x", "y"], "r"]


def test_failures_use_the_error_format_of_each_endpoint() -> None:
    async def each(app: Any, runs: ResumableStreams) -> None:
        for path in SSE:
            body, key = json.dumps({**REQUESTS[path], "stream": True}).encode(), {"Idempotency-Key": path}
            first = await Exchange(app, "POST", path, body, key).end()
            assert first.status == 200 and b"no worker group" in first.events[-1]
            again = Exchange(app, "POST", path, body, {**key, "Last-Event-ID": first.ids[-2]})
            assert (await again.end()).events == first.events[-1:]

    manager = StubManager()
    manager.fail_after = 2
    serve(manager, each)
