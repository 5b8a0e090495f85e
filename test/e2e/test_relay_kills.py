"""Relayed streams survive SIGKILL of their worker, in the standalone router and in a router with SGLang."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.conformance.features import REQUIRED_CALL, Feature
from kevlar_testing.conformance.verdict import Verdict, judge
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.worker_pool import PARSERS, TIMEOUT_S, Hit, WorkerPool, redirected

pytestmark = pytest.mark.gate

TOKENS = 120
#: Each stream has this many events when its worker is killed.
EVENTS = 8
_GREEDY = {"model": "m", "temperature": 0, "stream": True}
_OPENAI = _GREEDY | {"max_tokens": TOKENS, "ignore_eos": True, "stream_options": {"include_usage": True}}
_MESSAGES = [{"role": "user", "content": "Sort a list."}]
_SAMPLING = {"temperature": 0, "max_new_tokens": TOKENS, "ignore_eos": True}
_ONE_CALL = REQUIRED_CALL | {"chat_template_kwargs": {"enable_thinking": False}}

GENERATE = Feature("text", "/generate", {"text": "def parse(", "sampling_params": _SAMPLING, "stream": True})
COMPLETION = Feature("text", "/v1/completions", _OPENAI | {"prompt": "def parse("})
TOOL_CALL = Feature("tool call", "/v1/chat/completions", _OPENAI | _ONE_CALL | {"messages": _MESSAGES})
REASONING = Feature("reasoning", "/v1/chat/completions", _OPENAI | {"messages": _MESSAGES})
#: These resume from their text, so they may differ from their baselines if they are marked approximate.
FROM_TEXT = [
    REASONING,
    Feature("text", "/v1/responses", _GREEDY | {"input": "Sort a list.", "max_output_tokens": TOKENS}),
    Feature("text", "/v1/messages", _GREEDY | {"messages": _MESSAGES, "max_tokens": TOKENS}),
]
#: A router with SGLang serves the first in token mode, and relays the second (`mixed_router`).
BOTH_MODES = [GENERATE, REASONING]


@pytest.fixture(scope="module")
def template(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(shutil.copy(models / "llama-f32/chat_template.jinja", tmp_path_factory.mktemp("relay")))


@pytest.fixture(scope="module")
def pool(models: Path, template: Path) -> Iterator[WorkerPool]:
    flags = (*PARSERS, "--served-model-name", "m", "--chat-template", str(template))
    with WorkerPool(models / "llama-f32", template.parent, *flags) as pool:
        yield pool


@pytest.fixture
def router(pool: WorkerPool) -> Iterator[Server]:
    with pool.router("--router-mode", "relay") as router:
        yield router


@pytest.fixture
def mixed_router(pool: WorkerPool, template: Path) -> Iterator[Server]:
    """A router with SGLang, on whose host the workers' chat template is missing."""
    pool.restart()
    for worker in pool.workers:
        worker.wait_ready()
    hidden = template.rename(template.with_suffix(".hidden"))
    try:
        with pool.router() as router:
            yield router
    finally:
        hidden.rename(template)


def baselines(pool: WorkerPool, features: Sequence[Feature]) -> list[Answer]:
    """The responses of the worker that the tests kill, which has then compiled their grammars."""
    pool.wait_ready()
    with ThreadPoolExecutor(len(features)) as threads:
        return list(threads.map(lambda one: ask(pool.workers[0].url, one.endpoint, one.body, TIMEOUT_S), features))


def have_begun(answers: Sequence[Answer]) -> bool:
    return all(answer.events >= EVENTS for answer in answers)


def check(features: Sequence[Feature], expected: Sequence[Answer], hits: Sequence[Hit]) -> None:
    for feature, baseline, hit in zip(features, expected, hits, strict=True):
        judgement = judge(baseline, hit.final, exact=True)
        allowed = (Verdict.EXACT, Verdict.APPROXIMATE) if feature in FROM_TEXT else (Verdict.EXACT,)
        assert judgement.verdict in allowed, f"{feature.id}: {judgement}"
    assert [hit.at_kill for hit in hits if not hit.was_mid_stream] == []


@pytest.mark.parametrize(
    "only_scheduler",
    [pytest.param(False, marks=pytest.mark.feature_kill("router")), pytest.param(True, marks=pytest.mark.slow)],
    ids=["whole server", "scheduler"],
)
def test_streams_of_every_api_survive_a_kill(pool: WorkerPool, router: Server, only_scheduler: bool) -> None:
    features = [GENERATE, COMPLETION, TOOL_CALL, *FROM_TEXT]
    expected = baselines(pool, features)
    with pool.streams(0, [(router, feature) for feature in features], have_begun) as hits:
        pool.kill(0, only_scheduler)
    check(features, expected, hits)
    assert redirected(router) == len(features)
    assert {hit.final.mode for hit in hits} == {"relay"}
    assert "tool call 0 function" in hits[features.index(TOOL_CALL)].at_kill.choices[0].parts
    assert all(hit.final.approximate for hit in hits[-len(FROM_TEXT) :]), "a stream was replayed"
    assert "reasoning" in hits[features.index(REASONING)].at_kill.choices[0].parts


@pytest.mark.slow
def test_token_mode_and_relayed_streams_survive_the_same_kill(pool: WorkerPool, mixed_router: Server) -> None:
    expected = baselines(pool, BOTH_MODES)
    with pool.streams(0, [(mixed_router, feature) for feature in BOTH_MODES], have_begun) as hits:
        pool.kill(0)
    check(BOTH_MODES, expected, hits)
    assert redirected(mixed_router) == len(BOTH_MODES)
    assert [hit.final.mode for hit in hits] == ["token", "relay"]


@pytest.mark.slow
def test_an_abort_of_all_ends_streams_of_both_modes(pool: WorkerPool, mixed_router: Server) -> None:
    limits = {"sampling_params": _SAMPLING | {"max_new_tokens": 20_000}}, {"max_tokens": 20_000}
    endless = [replace(one, body=one.body | limit) for one, limit in zip(BOTH_MODES, limits, strict=True)]
    with pool.streams(0, [(mixed_router, feature) for feature in endless], have_begun) as hits:
        httpx.post(f"{mixed_router.url}/abort_request", json={"abort_all": True}, timeout=TIMEOUT_S).raise_for_status()
    parsed, relayed = (hit.final for hit in hits)
    assert (parsed.mode, parsed.choices[0].finish["type"]) == ("token", "abort")
    assert relayed.mode == "relay" and "abort" in relayed.error.lower() and not relayed.done
    # A worker refuses this while it has requests.
    httpx.post(f"{pool.workers[0].url}/flush_cache?timeout=30", timeout=TIMEOUT_S).raise_for_status()
    assert not mixed_router.status()["failovers"]


@pytest.mark.slow
@pytest.mark.parametrize("fixture", ["router", "mixed_router"])
def test_streams_survive_a_kill_while_the_router_drains(
    pool: WorkerPool, fixture: str, request: pytest.FixtureRequest
) -> None:
    router = request.getfixturevalue(fixture)
    expected = baselines(pool, BOTH_MODES)
    with pool.streams(0, [(router, feature) for feature in BOTH_MODES], have_begun) as hits:
        router.process.send_signal(signal.SIGTERM)
        router.wait(lambda _: router.get("/readiness").status_code != 200, "drain")
        pool.kill(0)
    check(BOTH_MODES, expected, hits)
    assert router.process.wait(TIMEOUT_S) == 0
