"""One client sends every field of every route at and past its bounds, and affects no other client."""

from __future__ import annotations

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.cases import answered, native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.field_combinations import every_combination, some_of
from kevlar_testing.e2e.field_values import CHAT, FieldValue, every_field, sample
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.trace_collector import Collector
from kevlar_testing.plugins.tiers import SEED
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from kevlar_testing.e2e.control_calls import epochs  # noqa: E402

pytestmark = pytest.mark.gate

VOCABULARY, CONTEXT = 2048, 32768
#: The share of some 17,000 requests that the gate tier sends.
SHARE = 0.015
#: seconds after which the client disconnects: many values ask for a very long response
TIMEOUT_S = 1.0


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """With metrics, request logs and traces, because each of them reads the requests' fields."""
    with closing(Collector()) as collector:
        flags = ("--max-running-requests", "16", "--enable-metrics", "--log-requests", "--log-requests-level", "1")
        flags += ("--enable-trace", "--otlp-traces-endpoint", collector.endpoint)
        env = {"OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}
        with Server(models / "llama-f32", tmp_path_factory.mktemp("server") / "log", *flags, env=env) as server:
            yield server


def send(server: Server, request: FieldValue) -> None:
    # A new connection for each request, because the server closes the connection after some errors.
    with httpx.Client(base_url=server.url, timeout=TIMEOUT_S) as client:
        try:
            request.send(client)
        except httpx.TimeoutException:
            pass


GREEDY = {"temperature": 0, "max_new_tokens": 2}
#: Requests with no possible token, or whose stop condition takes minutes to check, each with the cause in its error.
IMPOSSIBLE: list[tuple[str, dict[str, Any]]] = [
    # The xgrammar of SGLang 1.0 does not compile this schema.
    ("json grammar", {"json_schema": '{"$ref": "#"}', "top_p": 0.9}),
    ("grammar (ebnf)", {"ebnf": "root ::= root"}),
    ("grammar (ebnf)", {"ebnf": 'root ::= "a" rest\nrest ::= rest', "temperature": 0}),
    ("logit_bias", {"regex": "a", "logit_bias": {str(token): -1e39 for token in range(VOCABULARY)}}),
    ("stop_regex", {"regex": "[a-z]{200}", "stop_regex": r"(\w+\s*)+:"}),
]
#: Upstream bans EOS until these outputs have five tokens, while their grammar allows only EOS.
COMPLETE: list[dict[str, Any]] = [
    {"regex": "a", "min_new_tokens": 5, **how} for how in ({"top_p": 0.9}, {"top_k": 5}, {"temperature": 0}, {})
]
#: each of these requests crashed SGLang's scheduler
HARMFUL: list[tuple[str, dict[str, Any]]] = [
    *(
        ("/generate", {"input_ids": ids, "sampling_params": GREEDY})
        for ids in ([5, -100], [VOCABULARY], [[]], [[5], []])
    ),
    ("/v1/completions", {"model": "m", "prompt": [1000000000], "max_tokens": 2}),
    ("/v1/score", {"model": "m", "query": [5], "items": [[1000000000]], "label_token_ids": [5]}),
    ("/v1/score", {"model": "m", "query": "a", "items": ["b"], "label_token_ids": [VOCABULARY]}),
    ("/generate", {"text": "a", "sampling_params": {**GREEDY, "stop_token_ids": [128009], "min_new_tokens": 1}}),
    ("/generate", {"text": "a", "sampling_params": {**GREEDY, "stop_token_ids": [-3], "min_new_tokens": 1}}),
    ("/v1/completions", {"model": "m", "prompt": "a", "max_tokens": 2, "logprobs": VOCABULARY + 1}),
    ("/v1/chat/completions", {**CHAT, "logprobs": True, "top_logprobs": VOCABULARY + 1}),
    ("/generate", {"text": "a", "sampling_params": GREEDY, "return_logprob": True, "top_logprobs_num": VOCABULARY + 1}),
    ("/generate", {"text": "a", "sampling_params": {**GREEDY, "stop_regex": "("}}),
    ("/start_profile", {"activities": ["CUDA_PROFILER"]}),
    ("/start_profile", {"profile_by_stage": True}),
    ("/start_expert_distribution_record", {}),
    ("/stop_expert_distribution_record", {}),
    ("/dump_expert_distribution_record", {}),
]


@pytest.mark.parametrize(("path", "body"), HARMFUL)
def test_a_harmful_request_is_refused_with_the_reason(server: Server, path: str, body: dict[str, Any]) -> None:
    before = epochs(server)
    answer = httpx.post(server.url + path, json=body, timeout=60)
    assert answer.status_code == 400 and len(answer.text) > 20, answer.text
    assert epochs(server) == before


def test_a_request_with_an_unknown_metric_label_is_served_and_counted(server: Server) -> None:
    def counted() -> float:
        lines = server.get("/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("sglang:num_requests_total"))

    before, frontend = counted(), server.frontend_pid()
    body = {"text": "Hi", "sampling_params": GREEDY, "custom_labels": {"team": "a"}}
    assert httpx.post(server.url + "/generate", json=body, timeout=60).status_code == 200
    assert (counted(), server.frontend_pid()) == (before + 1, frontend)


def test_a_request_with_no_possible_token_does_not_affect_other_requests(server: Server) -> None:
    def ask(params: dict[str, Any]) -> httpx.Response:
        return httpx.post(server.url + "/generate", json={"text": "Hi", "sampling_params": params}, timeout=60)

    before = epochs(server)
    greedy = {"temperature": 0, "max_new_tokens": 60, "ignore_eos": True}
    cases = [native("stream", sampling_params=greedy), native("whole", stream=False, sampling_params=greedy)]
    with Repeated(server.url, answered(server.url, cases)) as streams, ThreadPoolExecutor(4) as clients:
        for answer in clients.map(ask, COMPLETE * 2):
            assert answer.status_code == 200, answer.text
            assert answer.json()["text"] == "a" and answer.json()["meta_info"]["finish_reason"]["type"] == "stop"
        certain = ask({"logit_bias": {"71": 1e30}, "max_new_tokens": 3}).json()  # the largest
        assert certain["output_ids"] == [71] * 3
        for (cause, _), answer in zip(IMPOSSIBLE, clients.map(ask, [params for _, params in IMPOSSIBLE]), strict=True):
            assert answer.status_code == 400 and cause in answer.text, answer.text
    assert epochs(server) == before
    assert streams.answers >= len(cases)


WRONG_GRAMMARS: list[tuple[str, dict[str, Any]]] = [
    ("/generate", {"text": "a", "sampling_params": {**GREEDY, "regex": "("}}),
    ("/generate", {"text": ["a", "b"], "sampling_params": {**GREEDY, "json_schema": '{"type": "zzz"}'}}),
    ("/v1/completions", {"model": "m", "prompt": "a", "max_tokens": 2, "ebnf": "root ::="}),
    ("/v1/chat/completions", {**CHAT, "regex": "("}),
]


@pytest.mark.parametrize("stream", [False, True])
def test_an_unusable_grammar_is_refused(server: Server, stream: bool) -> None:
    for path, body in WRONG_GRAMMARS:
        answer = httpx.post(server.url + path, json={**body, "stream": stream}, timeout=60)
        assert answer.status_code == 400 and "grammar" in answer.json()["error"]["message"], (path, answer.text)


@pytest.mark.parametrize("share", [SHARE, pytest.param(1.0, marks=[pytest.mark.soak, pytest.mark.timeout(7200)])])
def test_no_field_value_crashes_a_group_or_changes_another_clients_response(server: Server, share: float) -> None:
    everything = list(every_field(server.get("/openapi.json").json(), _sampling(), VOCABULARY, CONTEXT))
    before = epochs(server)
    cases = [
        native("stream", sampling_params={"temperature": 0, "max_new_tokens": 60, "ignore_eos": True}),
        native("whole", stream=False, sampling_params={"temperature": 0, "max_new_tokens": 60, "ignore_eos": True}),
    ]
    with Repeated(server.url, answered(server.url, cases)) as streams, ThreadPoolExecutor(4) as clients:
        requests = sample(everything, share, SEED)
        for start in range(0, len(requests), 20):
            some = requests[start : start + 20]
            list(clients.map(lambda request: send(server, request), some))
            assert epochs(server) == before, "a group died of one of: " + "; ".join(map(str, some))
    assert streams.answers >= len(cases)


@pytest.mark.parametrize("count", [60, pytest.param(None, marks=[pytest.mark.soak, pytest.mark.timeout(7200)])])
def test_individually_valid_fields_are_safe_in_combination(server: Server, count: int | None) -> None:
    before = epochs(server)
    cases = [native("stream", sampling_params={"temperature": 0, "max_new_tokens": 60, "ignore_eos": True})]
    requests = list(every_combination()) if count is None else some_of(count, SEED)
    with (
        Repeated(server.url, answered(server.url, cases)) as streams,
        ThreadPoolExecutor(4) as pool,
        httpx.Client(base_url=server.url, timeout=60) as client,
    ):
        for start in range(0, len(requests), 20):
            some = requests[start : start + 20]
            answers = list(pool.map(lambda request: request.send(client), some))
            failed = [(str(r), a.text[:300]) for r, a in zip(some, answers, strict=True) if _is_server_error(a)]
            assert not failed
            assert epochs(server) == before, "a group died of one of: " + "; ".join(map(str, some))
    assert streams.answers >= len(cases)


def _is_server_error(answer: httpx.Response) -> bool:
    """Also detects an error event in the middle of a stream."""
    return answer.status_code >= 500 or re.search(r'"(status_)?code": ?"?5\d\d', answer.text) is not None


def _sampling() -> list[str]:
    return list(SamplingParams.__struct_fields__)
