"""Streams of /generate and /v1/completions that are cut after an event resume as the failure-free stream."""

from __future__ import annotations

import base64
import copy
import io
import json
import re
from collections.abc import Sequence
from typing import Any

import httpx
import pytest
from PIL import Image

from kevlar_testing.e2e import cut_streams
from kevlar_testing.e2e.cut_streams import LiveWorker, cut_and_resume, resume_settings, split_events
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from kevlar_testing.release_lines import needs_1_0_2
from sglang_kevlar.router.relay.resume.stream import CannotResumeError

pytestmark = pytest.mark.gate

worker = cut_streams.worker

GENERATE, COMPLETIONS = "/generate", "/v1/completions"
PROMPT = "def parse(self):"
LENGTH = 12
#: meta_info that depends on time or on the prefix cache
UNSTABLE = (
    *("e2e_latency", "response_sent_to_client_ts", "cached_tokens", "cached_tokens_details", "id"),
    *("forward_entry_time", "prefill_finished_time", "queue_time"),
)


def generate(params: dict[str, Any] | None = None, **fields: Any) -> tuple[str, dict[str, Any]]:
    params = {"max_new_tokens": LENGTH, "temperature": 0, **(params or {})}
    prompt = {} if "input_ids" in fields else {"text": PROMPT}
    return GENERATE, {**prompt, "stream": True, "sampling_params": params, **fields}


def completion(**fields: Any) -> tuple[str, dict[str, Any]]:
    request = {"model": "model", "prompt": PROMPT, "max_tokens": LENGTH, "temperature": 0, "stream": True}
    return COMPLETIONS, {**request, "stream_options": {"include_usage": True}, **fields}


def parsed(received: bytes) -> list[dict[str, Any]]:
    *events, done = split_events(received)
    assert done == b"data: [DONE]\n\n"
    return [json.loads(event.removeprefix(b"data:")) for event in events]


def merged(worker: LiveWorker, path: str, received: bytes) -> dict[Any, Any]:
    """The response that a client makes of a stream: each choice by its index, and the usage."""
    choices: dict[Any, Any] = {}
    ids: dict[Any, Any] = {}
    for event in parsed(received):
        if path == COMPLETIONS and not event["choices"]:
            assert choices.setdefault("usage", event["usage"]) is event["usage"]
            continue
        new = dict(event["choices"][0]) if path == COMPLETIONS else {**event, **event["meta_info"]}
        index, identity = new.get("index", 0), (new.get("id") or event["id"], event.get("created"))
        assert ids.setdefault(index, identity) == identity
        new |= new.pop("logprobs", None) or {}
        new |= {"usage": event.get("usage"), "kevlar": new.get("kevlar") or event.get("kevlar")}
        old = choices.get(index, {})
        assert not old.get("finish_reason"), "an event follows the finish reason"
        for name in ("meta_info", *UNSTABLE):
            new.pop(name, None)
        growing = [name for name in old if name.startswith(("text", "token", "top_", "output_")) and name in new]
        for name in (name for name in growing if isinstance(new[name], str | list)):
            if path == GENERATE and worker.facts.repeats:
                assert new[name][: len(old[name])] == old[name]
            else:
                new[name] = old[name] + new[name]
        choices[index] = old | new
    return choices


def assert_close(one: Any, other: Any, where: str = "") -> None:
    if isinstance(one, dict) and isinstance(other, dict):
        assert one.keys() == other.keys(), where
        for name in one:
            assert_close(one[name], other[name], f"{where}.{name}")
    elif isinstance(one, list) and isinstance(other, list) and len(one) == len(other):
        for at, pair in enumerate(zip(one, other, strict=True)):
            assert_close(*pair, f"{where}[{at}]")
    else:
        assert one == (pytest.approx(other, abs=1e-3) if isinstance(other, float) else other), where


def forwarded(worker: LiveWorker, path: str, request: dict[str, Any], events: Sequence[bytes]) -> bytes:
    return b"".join(map(worker.open(path, request).forward, events))


def check_cuts(
    worker: LiveWorker, path: str, request: dict[str, Any], every: bool, later_cuts: Sequence[int] = ()
) -> dict[Any, Any]:
    """Cut the stream after every event, or after two of them. Returns the failure-free response."""
    events = worker.record(path, request)
    expected = merged(worker, path, forwarded(worker, path, request, events))
    for cut in range(1, len(events)) if every else sorted({max(1, len(events) // 2), len(events) - 1}):
        client = cut_and_resume(worker, path, request, events[:cut], later_cuts=later_cuts)
        assert_close(merged(worker, path, client.received), expected, f"cut {cut}: ")
        assert not client.approximate
    return expected


def repeatable_on(worker: LiveWorker, request: dict[str, Any]) -> dict[str, Any]:
    """The request, made greedy for a worker that ignores seeds. The Rust server's /generate refuses ``n`` > 1."""
    request = copy.deepcopy(request)
    params = request.get("sampling_params", request)
    if isinstance(params, dict) and not worker.facts.obeys_seeds:
        params["temperature"] = 0
    if "n" in params and params is not request and worker.facts.info.get("frontend") == "rust":
        params["n"] = 1
    return request


REGEX = "[a-z]{5} [0-9]{4}"
#: the id of "</think>" in the tiny models
THINK_END = "4"
SCHEMA = json.dumps({"type": "object", "properties": {"a": {"enum": ["one two", "é"]}}, "required": ["a"]})
LOGPROBS = {"return_logprob": True, "top_logprobs_num": 2, "logprob_start_len": 0, "token_ids_logprob": [5, 6]}
#: what `sglang.gen` of the frontend language sends
FRONTEND = {
    **{"skip_special_tokens": True, "spaces_between_special_tokens": True, "min_new_tokens": 0, "n": 1, "stop": []},
    **{"stop_token_ids": [], "stop_regex": [], "top_p": 1.0, "top_k": -1, "min_p": 0.0, "frequency_penalty": 0.0},
    **{"presence_penalty": 0.0, "ignore_eos": False, "regex": None, "json_schema": None},
}
CASES = {
    "generate": generate(),
    "generate-ids": generate(input_ids=[526, 281], return_prompt_token_ids=True),
    "generate-logprobs": generate(**LOGPROBS, return_text_in_logprobs=True),
    "generate-seed": generate({"temperature": 1.0, "sampling_seed": 3}),
    "generate-samples": generate({"temperature": 1.0, "sampling_seed": 3, "n": 2, "max_new_tokens": 5}),
    "generate-batch": generate(
        text=[PROMPT, "import"],
        sampling_params=[{"temperature": 0, "max_new_tokens": length} for length in (2, 8)],
        return_logprob=[False, True],
    ),
    "generate-frequency": generate({"frequency_penalty": 1.5, "logit_bias": {"319": 1.0}}),
    "generate-presence": generate({"presence_penalty": 1.5}),
    "generate-minimum": generate({"min_new_tokens": 7, "stop_token_ids": [319], "logit_bias": {"319": 50}}),
    "generate-schema": generate({"json_schema": SCHEMA}),
    "generate-reasoning": generate({"max_new_tokens": 20}, require_reasoning=True),
    "generate-reasoning-ends": generate({"logit_bias": {THINK_END: 8}}, require_reasoning=True),
    "generate-reasoning-regex": generate({"logit_bias": {THINK_END: 8}, "regex": REGEX}, require_reasoning=True),
    "frontend": generate(FRONTEND),
    "frontend-regex": generate({**FRONTEND, "regex": REGEX}),
    "completion": completion(),
    "completion-ids": completion(prompt=[526, 281], echo=True, return_token_ids=True, stream_options=None),
    "completion-echo": completion(echo=True, logprobs=2),
    "completion-usage": completion(stream_options={"include_usage": True, "continuous_usage_stats": True}),
    "completion-batch": completion(prompt=[PROMPT, "import"], n=2, max_tokens=3, temperature=1.0, seed=5, echo=True),
    "completion-repetition": completion(repetition_penalty=1.5, logprobs=0),
    "completion-regex": completion(regex=REGEX, echo=True, logprobs=1),
}
EVERY = [pytest.param(False, id="some"), pytest.param(True, id="all", marks=pytest.mark.slow)]


@pytest.mark.parametrize("every", EVERY)
@pytest.mark.parametrize("case", CASES)
def test_a_cut_stream_equals_the_failure_free_one(worker, case, every):
    path, request = CASES[case]
    check_cuts(worker, path, repeatable_on(worker, request), every)


@pytest.mark.parametrize("case", ["generate-logprobs", "generate-schema", "completion-batch", "completion-regex"])
def test_a_stream_survives_further_crashes_during_a_resume_or_replay(worker, case):
    path, request = CASES[case]
    check_cuts(worker, path, repeatable_on(worker, request), every=False, later_cuts=(2, 0, 3))


def tokens_of(worker: LiveWorker, text: str) -> list[int]:
    return httpx.post(f"{worker.url}/v1/tokenize", json={"model": "model", "prompt": text}).json()["tokens"]


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
def test_a_cut_inside_a_character_loses_no_text(worker, path):
    # The penalty makes the model alternate between the two bytes of the character, and repeat some.
    bias = dict.fromkeys(map(str, tokens_of(worker, "é")), 100)
    assert len(bias) == 2
    params = {"logit_bias": bias, "frequency_penalty": 2.0}
    text = check_cuts(worker, *(generate(params) if path == GENERATE else completion(**params)), every=True)[0]["text"]
    assert "é" in text


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
@pytest.mark.parametrize("field", ["stop", "stop_regex"])
def test_a_stop_that_spans_the_cut_ends_the_stream(worker, path, field):
    events = parsed(b"".join(worker.record(*completion(stream_options=None))))
    stop = "".join(event["choices"][0]["text"] for event in events[3:6])
    params = {field: stop if field == "stop" else re.escape(stop)}
    request = generate(params, return_logprob=True) if path == GENERATE else completion(**params, logprobs=1)
    is_ignored = (worker.facts.info.get("frontend"), path, field) == ("rust", COMPLETIONS, "stop_regex")
    finish_reason = check_cuts(worker, *request, every=True)[0]["finish_reason"]
    assert (finish_reason if path == COMPLETIONS else finish_reason["type"]) == ("length" if is_ignored else "stop")


@needs_1_0_2("ignore_stop_in_reasoning")
def test_a_stop_in_reasoning_stays_ignored_after_a_cut(worker):
    params = {"regex": "a END b</think>c END d", "logit_bias": {THINK_END: 50}, "max_new_tokens": 30}
    params |= {"stop": "END", "ignore_stop_in_reasoning": True}
    request = generate(params, initial_reasoning_state="open")
    assert check_cuts(worker, *request, every=True)[0]["text"] == "a END b</think>c "


@needs_1_0_2("ignore_stop_in_reasoning")
def test_sampled_reasoning_that_ignores_its_stops_resumes_and_is_marked_approximate(worker):
    params = {"temperature": 1.0, "logit_bias": {THINK_END: -100}, "ignore_eos": True, "stop_regex": "."}
    path, request = generate(params | {"ignore_stop_in_reasoning": True}, initial_reasoning_state="open")
    client = cut_and_resume(worker, path, request, worker.record(path, request)[:1])
    assert "ignore_stop_in_reasoning" in client.approximate[0]
    assert merged(worker, path, client.received)[0]["reasoning_tokens"] == LENGTH


@pytest.mark.parametrize("path", [GENERATE, COMPLETIONS])
def test_a_sampled_penalty_is_marked_approximate(worker, path):
    params = {"temperature": 1.0, "presence_penalty": 1.0, "ignore_eos": True}
    path, request = (
        generate({**params, "max_new_tokens": 70}) if path == GENERATE else completion(**params, max_tokens=70)
    )
    client = cut_and_resume(worker, path, request, worker.record(path, request)[:1])
    response = merged(worker, path, client.received)
    assert [response[0]["kevlar"]["approximate"]] == client.approximate
    assert "presence_penalty" in client.approximate[0]
    assert response.get("usage", response[0])["completion_tokens"] == 70


def test_a_sampled_request_with_a_grammar_is_replayed_exactly_with_the_routers_seed(worker):
    path, request = generate({"regex": REGEX, "temperature": 1.0})
    request = json.loads(worker.open(path, repeatable_on(worker, request)).first_body)
    assert re.fullmatch(REGEX, check_cuts(worker, path, request, every=False)[0]["text"])


def test_a_replay_that_differs_is_an_error(worker):
    path, request = generate({"regex": "[a-z]{20}"})
    delivered = worker.record(*generate({"regex": "[0-9]{20}"}))[:1]
    with pytest.raises(CannotResumeError, match="differed"):
        cut_and_resume(worker, path, request, delivered)


def test_a_penalty_whose_replay_differs_resumes_approximately(worker):
    path, request = generate({"repetition_penalty": 1.2})
    delivered = worker.record(*generate({"regex": "[0-9]{20}"}))[:1]
    assert "repetition_penalty" in cut_and_resume(worker, path, request, delivered).approximate[0]
    with pytest.raises(CannotResumeError, match="differed"):
        cut_and_resume(worker, path, request, delivered, resume_settings(exact_only=True))


def test_relayed_completion_events_equal_those_of_a_direct_request(worker):
    path, request = completion(max_tokens=1, logprobs=1, echo=True)
    direct = httpx.post(worker.url + path, json=request, timeout=60).content
    relayed = forwarded(worker, path, request, worker.record(path, request))
    varying = re.compile(rb'"id":"[^"]*"|"created":\d+|-\d+\.\d+')
    assert varying.sub(b"", relayed) == varying.sub(b"", direct)


@pytest.mark.slow
def test_a_prompt_with_an_image_resumes_from_token_ids(models, tmp_path):
    file = io.BytesIO()
    Image.new("RGB", (112, 84), (200, 10, 10)).save(file, "PNG")
    image = "data:image/png;base64," + base64.b64encode(file.getvalue()).decode()
    text = "<|im_start|>user\n<|vision_start|><|image_pad|><|vision_end|>What is it?<|im_end|>\n<|im_start|>assistant\n"
    server = SglangWorker(models / "vision-f32", free_port(), tmp_path / "log")
    try:
        server.wait_ready()
        worker = LiveWorker(server.url)
        check_cuts(worker, *generate(text=text, image_data=image, return_logprob=True), every=True)
        check_cuts(worker, *generate(text=[text, PROMPT], image_data=[[image], None]), every=False)
    finally:
        server.stop()
    assert not any(body.get("text") in (text, [text, PROMPT]) for _, body in worker.requests), (
        "the response was replayed"
    )
