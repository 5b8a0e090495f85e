"""Resuming /generate and /v1/completions in cases that a real worker does not produce on demand."""

from __future__ import annotations

import asyncio
import json
import tracemalloc
from typing import Any

import pytest

from kevlar_testing.event_loops import run_virtual
from sglang_kevlar.router.relay.resume import routes, sse, token_stream
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings, WorkerRefusedError
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget, TranscriptLostError
from sglang_kevlar.router.workers.server_info import facts_of

GENERATE, COMPLETIONS = "/generate", "/v1/completions"
PROMPT, EOS = "p:", 0
ERROR = b'data: {"error":{"message":"out of memory"}}\n\n'


def decoded(tokens: list[int]) -> str:
    return bytes(token for token in tokens if token != EOS).decode(errors="replace")


class ScriptedWorker:
    """Generates ``response`` and EOS after `PROMPT`, a byte for each token. Like SGLang, it sees stop strings and whole
    characters only in its own tokens, and holds back what may become a stop string."""

    def __init__(self, response: str, **info: Any) -> None:
        self.facts = facts_of({"model_path": "m", "version": "1.0.1", **info})
        self.tokens = [*(PROMPT + response).encode(), EOS]
        self.bodies: list[dict[str, Any]] = []
        self.running = self.most_running = 0

    async def ask(self, path, body):
        if path == "/v1/tokenize":
            return {"tokens": list(body["prompt"].encode())}
        return {"text": [decoded(tokens) for tokens in body["tokens"]]}

    async def stream(self, path, body, take, is_probe=False):
        self.bodies.append(body)
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await asyncio.sleep(0)
        any(map(take, self.events(path, body)))
        self.running -= 1

    def events(self, path: str, body: dict[str, Any]) -> list[bytes]:
        params, prompt = body.get("sampling_params", body), body.get("prompt") or body.get("input_ids") or body["text"]
        limit, stop = params.get("max_new_tokens") or params.get("max_tokens") or 128, params.get("stop")
        events, sent_text, sent = [], "", 0
        for count in range(1, limit + 1):
            tokens = self.tokens[len(prompt) : len(prompt) + count]
            text, finish = decoded(tokens), None
            if stop and stop in text:
                text, finish = text.partition(stop)[0], {"type": "stop", "matched": stop}
            elif tokens[-1] == EOS:
                finish = {"type": "stop", "matched": EOS}
            elif count == limit:
                finish = {"type": "length", "length": limit}
            elif stop and any(text.endswith(stop[:end]) for end in range(1, len(stop))):
                continue
            elif text.endswith("\N{REPLACEMENT CHARACTER}"):
                text = sent_text
            new_text, new = text[len(sent_text) :], tokens[sent:]
            sent_text, sent = sent_text + new_text, count
            if path == COMPLETIONS:
                choice = {"index": 0, "text": new_text, "finish_reason": finish and finish["type"], "token_ids": new}
                events.append({"id": "c", "choices": [choice]})
            else:
                meta = {"id": "g", "finish_reason": finish, "prompt_tokens": len(prompt), "completion_tokens": count}
                shown = (sent_text, tokens) if self.facts.repeats else (new_text, new)
                events.append({"text": shown[0], "output_ids": shown[1], "meta_info": meta})
            if finish:
                break
        return [*map(sse.encode, events), sse.DONE]


class Client:
    redirects = 0

    def __init__(self) -> None:
        self.received = b""
        self.approximate: list[str] = []
        self.mark_approximate = self.approximate.append

    def write(self, events: bytes) -> None:
        self.received += events

    @property
    def events(self) -> list[dict[str, Any]]:
        return [event for event in sse.decode(self.received) if event is not None]


def opened(worker, path, request, exact_only=False):
    settings = ResumeSettings(TranscriptBudget(1 << 20), exact_only)
    return routes.open_stream(path, json.dumps(request).encode(), request, worker.facts, settings)


def resumed(first, path, request, delivered, second=None) -> Client:
    """``delivered``: events of the first worker, or their number."""
    stream, client = opened(first, path, request), Client()
    for event in first.events(path, request)[:delivered] if isinstance(delivered, int) else delivered:
        client.write(stream.forward(event))
    run_virtual(stream.resume(second or first, client))
    assert stream.is_complete
    assert client.received.count(sse.DONE) == 1
    return client


def generate(params=None, **fields):
    return {"text": PROMPT, "stream": True, "sampling_params": params or {}, **fields}


@pytest.mark.parametrize(
    ("response", "params"),
    [
        ("a😀😀😀😀日本b", {}),
        ("é" * 6, {"max_new_tokens": 7}),
        ("日aaa日aab and more", {"stop": "aab"}),
        ("x" * 60 + "<end of it> and more", {"stop": "<end of it>", "presence_penalty": 1.0}),
    ],
    ids=["characters", "length-inside-a-character", "stop-after-a-bridge", "stop-across-a-penalty-refresh"],
)
def test_failover_at_any_event_gives_the_failure_free_text_tokens_and_finish_reason(response, params):
    worker, request = ScriptedWorker(response), generate(params)
    events = worker.events(GENERATE, request)
    for cut in range(1, len(events)):
        last = resumed(worker, GENERATE, request, cut).events[-1]
        last["meta_info"].pop("kevlar", None)
        assert last == next(sse.decode(events[-2])), cut


@pytest.mark.parametrize("is_incremental", [False, True])
def test_resumed_stream_keeps_the_event_format_of_the_first_worker(is_incremental):
    first = ScriptedWorker("abcdé", incremental_streaming_output=is_incremental)
    second = ScriptedWorker("abcdé", incremental_streaming_output=not is_incremental)
    assert resumed(first, GENERATE, generate(), 2, second).received == b"".join(first.events(GENERATE, generate()))
    assert [body["input_ids"] for body in second.bodies] == [list(b"p:ab")]


def test_a_cumulative_stream_keeps_only_the_newest_event_of_each_choice():
    stream = opened(ScriptedWorker(""), GENERATE, generate({"n": 2}))
    tracemalloc.start()
    for length in range(2000):
        stream.forward(b'data: {"text":"%b","index":%d}\n\n' % (b"x" * length, length % 2))
    kept, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert kept < 20_000
    assert 4000 < stream.settings.budget.used_bytes < 4100
    stream.close()
    assert stream.settings.budget.used_bytes == 0


async def test_cumulative_event_beyond_the_transcript_budget_is_forwarded_but_cannot_resume():
    worker, event = ScriptedWorker(""), sse.encode({"text": "x" * (1 << 20)})
    stream = opened(worker, GENERATE, generate())
    assert stream.forward(event) == event
    assert stream.settings.budget.used_bytes == 0
    with pytest.raises(TranscriptLostError):
        await stream.resume(worker, Client())


def test_eos_delivered_before_its_finish_reason_ends_the_choice():
    worker = ScriptedWorker("ab")
    worker.tokens += b"after the end"
    meta = {"id": "g", "finish_reason": None, "prompt_tokens": 2, "completion_tokens": 2}
    ahead = sse.encode({"text": "ab", "output_ids": [*b"ab", EOS], "meta_info": meta})
    assert resumed(worker, GENERATE, generate(), [ahead]).events[-1]["output_ids"] == [*b"ab", EOS]
    ahead = sse.encode({"id": "c", "choices": [{"index": 0, "text": "ab", "token_ids": [*b"ab", EOS]}]})
    choices = [
        event["choices"][0] for event in resumed(worker, COMPLETIONS, {"prompt": PROMPT, "n": 2}, [ahead]).events
    ]
    assert "".join(choice["text"] for choice in choices if choice["index"] == 0) == "ab"


class SamplingWorker(ScriptedWorker):
    """Continues a prompt that ends with ``delivered``, and samples a wrong last token if it has to repeat that text."""

    def __init__(self, delivered: bytes, rest: bytes) -> None:
        super().__init__("")
        self._delivered, self._rest = PROMPT.encode() + delivered, rest

    def events(self, path, body):
        is_whole = body.get("input_ids") == list(self._delivered)
        self.tokens = [*(self._delivered if is_whole else self._delivered[:-1] + b"?"), *self._rest, EOS]
        return super().events(path, body)


def ids_ahead_of_text(text: str, tokens: bytes, **meta: int) -> bytes:
    """The event of a busy worker, which has appended later tokens to ``output_ids`` before it sent the event."""
    counts = {"prompt_tokens": len(PROMPT), "completion_tokens": len(text), **meta}
    return sse.encode({"text": text, "output_ids": [*tokens], "meta_info": {"id": "g", "finish_reason": None} | counts})


@pytest.mark.parametrize("tokens", [b"ab", b"abc"])
def test_sampled_ids_ahead_of_their_text_stay_if_their_replay_differs(tokens):
    client = resumed(SamplingWorker(tokens, b"yz"), GENERATE, generate(), [ids_ahead_of_text("a", tokens)])
    last = client.events[-1]
    assert (last["text"], last["output_ids"]) == (tokens.decode() + "yz", [*tokens, *b"yz", EOS])
    assert not client.approximate


def test_a_sampled_eos_ahead_of_its_finish_reason_is_never_continued():
    tokens = bytes([*b"ab", EOS])
    with pytest.raises(CannotResumeError, match="differed"):
        resumed(SamplingWorker(tokens, b"yz"), GENERATE, generate(), [ids_ahead_of_text("a", tokens)])


@pytest.mark.parametrize(("reasoning_tokens", "is_reasoning"), [(1, False), (2, True)])
def test_ids_ahead_of_the_reasoning_count_do_not_end_the_reasoning(reasoning_tokens, is_reasoning):
    worker = ScriptedWorker("abcde", reasoning_parser="qwen3")
    ahead = ids_ahead_of_text("ab", b"abc", reasoning_tokens=reasoning_tokens)
    client = resumed(worker, GENERATE, generate(require_reasoning=True), [ahead])
    assert client.events[-1]["text"] == "abcde"
    assert ("require_reasoning" in worker.bodies[-1], bool(client.approximate)) == (is_reasoning, is_reasoning)


def test_a_prompt_that_the_worker_tokenizes_differently_is_replayed():
    worker = ScriptedWorker("abc")
    first_event = worker.events(GENERATE, generate())[0].replace(b'"prompt_tokens":2', b'"prompt_tokens":3')
    assert resumed(worker, GENERATE, generate(), [first_event]).events[-1]["text"] == "abc"
    assert worker.bodies[-1]["text"] == PROMPT


def test_a_worker_without_tokenizer_routes_replays():
    async def refuse(path, body):
        raise WorkerRefusedError(404, "Not Found")

    worker = ScriptedWorker("abc")
    worker.ask = refuse
    assert resumed(worker, GENERATE, generate(), 2).events[-1]["text"] == "abc"


def test_text_that_was_decoded_differently_in_pieces_stays_as_delivered():
    worker = ScriptedWorker("a .bé")
    delivered = worker.events(GENERATE, generate())[3].replace(b"a .b", b"a.b")
    assert resumed(worker, GENERATE, generate(), [delivered]).events[-1]["text"] == "a.bé"


def test_completions_without_ids_are_replayed_and_compared():
    worker, request = ScriptedWorker("abc"), {"prompt": PROMPT}
    delivered = [sse.encode({"id": "c", "choices": [{"index": 0, "text": "ab"}]})]
    events = resumed(worker, COMPLETIONS, request, delivered).events
    assert "".join(event["choices"][0]["text"] for event in events) == "abc"
    for other in ("a", "axc"):
        with pytest.raises(CannotResumeError, match="differed"):
            resumed(worker, COMPLETIONS, request, delivered, ScriptedWorker(other))


def test_request_with_an_unknown_field_is_replayed_or_marked_approximate():
    worker = ScriptedWorker("abc")
    assert not resumed(worker, GENERATE, generate({"temperature": 0}, new_field=1), 2).approximate
    assert worker.bodies[-1]["text"] == PROMPT
    client = resumed(worker, GENERATE, generate({"new_parameter": False}), 2)
    assert client.approximate[0].startswith("new_parameter")


def test_stream_with_hidden_states_or_unknown_per_token_data_cannot_resume():
    worker = ScriptedWorker("abc")
    with pytest.raises(CannotResumeError, match="return_hidden_states"):
        resumed(worker, GENERATE, generate(return_hidden_states=True), 1)
    event = worker.events(GENERATE, generate())[0].replace(b'"id"', b'"new_per_token":[1],"id"')
    with pytest.raises(CannotResumeError, match="new_per_token"):
        resumed(worker, GENERATE, generate(), [event])


@pytest.mark.parametrize(("events", "error"), [([ERROR, sse.DONE], CannotResumeError), ([sse.DONE], OSError)])
def test_resume_fails_if_the_new_worker_does_not_finish_the_choice(events, error):
    second = ScriptedWorker("abc")
    second.events = lambda path, body: events
    with pytest.raises(error):
        resumed(ScriptedWorker("abc"), GENERATE, generate(), 1, second)


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
def test_an_error_event_completes_the_stream(path):
    stream = opened(ScriptedWorker(""), path, {"text": PROMPT, "prompt": PROMPT})
    stream.forward(b'data: {"text":"error"}\n\n')
    assert not stream.is_complete
    stream.forward(b'data: {"text":"a"}\n\n' + ERROR)
    assert stream.is_complete


def test_a_large_batch_resumes_a_bounded_number_of_choices_at_once():
    worker, size = ScriptedWorker("a"), token_stream.MAX_CONCURRENT_CHOICES + 5
    events = resumed(worker, GENERATE, generate(text=[PROMPT] * size), []).events
    assert sorted(event["index"] for event in events if event["meta_info"]["finish_reason"]) == list(range(size))
    assert worker.most_running == token_stream.MAX_CONCURRENT_CHOICES


@pytest.mark.parametrize(
    ("params", "exact_only", "is_seeded"),
    [
        ({}, True, False),
        ({"regex": "a"}, False, True),
        ({"regex": "a", "temperature": 0}, False, False),
        ({"presence_penalty": 1}, False, False),
        ({"presence_penalty": 1}, True, True),
    ],
)
def test_only_a_request_that_needs_a_replay_gets_a_seed(params, exact_only, is_seeded):
    worker = ScriptedWorker("")
    body = opened(worker, GENERATE, generate(params), exact_only).first_body
    assert ("sampling_seed" in json.loads(body)["sampling_params"]) == is_seeded
    sent = json.loads(opened(worker, COMPLETIONS, {"prompt": PROMPT, **params}, exact_only).first_body)
    assert (sent.pop("seed", None) is not None) == is_seeded
    assert sent == {"prompt": PROMPT, **params, "return_token_ids": True}


def test_an_added_seed_does_not_make_equal_prompts_give_equal_responses():
    worker = ScriptedWorker("")
    sent = json.loads(opened(worker, GENERATE, generate({"regex": "a"}, text=["a", "a"])).first_body)
    assert len({params["sampling_seed"] for params in sent["sampling_params"]}) == 2
    assert "seed" not in json.loads(opened(worker, COMPLETIONS, {"prompt": ["a", "a"], "regex": "a"}).first_body)


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
@pytest.mark.parametrize("value", [None, True, -1, 1.5, "x", [], [None], [[]], [{}, 1], {}, {"type": []}], ids=repr)
def test_field_of_a_wrong_type_raises_no_exception_on_the_first_attempt(path, value):
    worker = ScriptedWorker("")
    names = ("text", "input_ids", "prompt", "sampling_params", "n", "seed", "temperature", "repetition_penalty")
    for name in (*names, "response_format", "return_token_ids", "return_hidden_states", "beam_width", "stop"):
        base = {"text": PROMPT, "prompt": PROMPT, "regex": "a"}
        for request in ({**base, name: value}, {**base, "sampling_params": {"regex": "a", name: value}}):
            stream = opened(worker, path, request)
            assert json.loads(stream.first_body).keys() >= request.keys()
            assert stream.forward(ERROR) == ERROR
            assert isinstance(routes.is_reliable(path, request, worker.facts, stream.settings), bool)


def test_use_remaining_context_gets_no_default_limit_after_a_failover():
    worker = ScriptedWorker("some text")
    resumed(worker, GENERATE, generate({"use_remaining_context": True}), 3)
    (body,) = worker.bodies
    assert body["sampling_params"]["max_new_tokens"] is None and len(body["input_ids"]) == len(PROMPT) + 3


def test_tokens_beyond_the_longest_prompt_are_replayed():
    worker = ScriptedWorker("some text", max_req_input_len=len(PROMPT) + 4)
    assert resumed(worker, GENERATE, generate(), 7).events[-1]["text"] == "some text"
    assert [len(body["input_ids"]) for body in worker.bodies] == [len(PROMPT) + 4]
