"""What a worker has counted carries over to the next worker, or is named. Real workers: e2e/test_thinking_budget.py."""

from __future__ import annotations

import dataclasses
import json
from typing import Any

import pytest

from kevlar_testing.event_loops import run_virtual
from sglang_kevlar.router.relay.resume import chat_prompt, routes, sse
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece
from sglang_kevlar.router.relay.resume.messages import DeliveredMessage
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.relay.resume.raw_chat import RawChat
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    ReasoningMarkers,
    ResumeSettings,
    WorkerRefusedError,
)
from sglang_kevlar.router.relay.resume.transcript import TranscriptBudget
from sglang_kevlar.router.shared.carry_over import History, carry_over
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of

THINK = ReasoningMarkers("<think>", "</think>")
CHAT = {"model": "m", "messages": [{"role": "user", "content": "Q"}], "max_tokens": 50}
STRICT = {"enable_strict_thinking": True}
NO_DEFAULT = STRICT | {"internal_states": [{"env_vars": {}}]}
DEFAULT_OF_20 = STRICT | {"internal_states": [{"env_vars": {"SGLANG_MAX_THINK_TOKENS": "20"}}]}
HIDDEN_DEFAULT = "SGLANG_MAX_THINK_TOKENS (if the worker has it)"


def facts(**info: Any) -> ServerFacts:
    found = facts_of({"model_path": "m", "version": "1.0.1", "reasoning_parser": "qwen3", **info})
    fields = {"/v1/tokenize": {"messages"}, chat_prompt.CHAT_PATH: {"input_ids", "new"}, "/api/generate": {"prompt"}}
    return dataclasses.replace(found, fields={path: frozenset(names) for path, names in fields.items()})


def budget(tokens: int) -> dict[str, Any]:
    return {"custom_params": {"thinking_budget": tokens}}


def opened(path: str, request: dict[str, Any], worker: ScriptedWorker) -> Any:
    settings = ResumeSettings(TranscriptBudget(1 << 20), reasoning_markers=THINK)
    return routes.open_stream(path, json.dumps(request).encode(), request, worker.facts, settings)


class ScriptedWorker:
    """Its tokens are characters. Its template ends the prompt with one of ``endings``: by default, and with
    ``enable_thinking`` on or off. It also acts as the client."""

    def __init__(self, endings: tuple[str, str, str] = ("", "", "</think>"), **info: Any) -> None:
        self.facts = facts(**info)
        self.endings = dict(zip((None, True, False), endings, strict=True))
        #: the status with which the Messages API refuses to turn thinking off; None if it does not
        self.refusal: int | None = None
        self.bodies: list[Any] = []
        self.approximate: list[str] = []
        self.mark_approximate, self.write = self.approximate.append, lambda events: None

    async def ask(self, path: str, body: Any) -> Any:
        if path == "/v1/messages/count_tokens":
            if self.refusal and body["thinking"]["type"] == "disabled":
                raise WorkerRefusedError(self.refusal, "it cannot be disabled via Anthropic thinking")
            return {"input_tokens": 0}
        if path == "/api/generate":
            return {"prompt_eval_count": len(body["prompt"])}
        if path == "/v1/detokenize":
            return {"text": "".join(map(chr, body["tokens"]))}
        if isinstance(prompt := body.get("prompt"), list):
            return {"tokens": [list(text.encode()) for text in prompt]}
        ending = self.endings[(body.get("chat_template_kwargs") or {}).get("enable_thinking")]
        return {"tokens": list((prompt or "Q:" + ending).encode())}

    async def stream(self, path: str, body: Any, take: Any, is_probe: bool = False) -> None:
        self.bodies.append(body)
        take(sse.encode({"text": "", "meta_info": {"finish_reason": {"type": "stop"}}}))


@pytest.mark.parametrize(
    ("params", "info", "remaining", "inexact"),
    [
        (budget(10), STRICT, 6, ""),
        (budget(3), STRICT, 0, ""),
        (budget(10), DEFAULT_OF_20, 6, ""),
        (budget(-1), DEFAULT_OF_20, -1, ""),
        ({}, DEFAULT_OF_20, 16, ""),
        ({}, NO_DEFAULT, None, ""),
        ({}, {}, None, ""),
        ({}, STRICT, None, HIDDEN_DEFAULT),
        ({"presence_penalty": 1}, STRICT, None, f"presence_penalty, {HIDDEN_DEFAULT}"),
        (budget(10) | {"custom_logit_processor": "p"}, {}, 10, "custom_logit_processor"),
        (budget(10) | {"custom_logit_processor": "p"}, STRICT, 6, "custom_logit_processor"),
        (budget(10), STRICT | {"reasoning_parser": "mistral"}, 6, "thinking_budget"),
        ({"custom_params": {"thinking_budget": 10, "other": 1}}, STRICT, 6, "custom_params"),
    ],
)
def test_a_thinking_budget_is_reduced_or_named(params, info, remaining, inexact) -> None:
    rest = carry_over(params, History([1], [2, 3, 4, 5], is_reasoning=True), facts(**info))
    assert (rest.params.get("custom_params", {}).get("thinking_budget"), rest.inexact) == (remaining, inexact)


@pytest.mark.parametrize("params", [{}, budget(10)])
def test_a_thinking_budget_does_not_matter_after_the_reasoning(params) -> None:
    assert carry_over(params, History([1], [2, 3]), facts(**STRICT)) == (params, "", None)


@pytest.mark.parametrize("in_token_mode", [False, True])
@pytest.mark.parametrize(("is_set", "inexact"), [(True, "--enable-decoder-swa-bounded-replay"), (False, "")])
def test_a_worker_that_approximates_a_prefill_names_its_flag(in_token_mode: bool, is_set: bool, inexact: str) -> None:
    worker = facts(enable_decoder_swa_bounded_replay=is_set)
    rest = carry_over({}, History([1], [2, 3]), worker, in_token_mode=in_token_mode)
    assert rest.why_approximate.partition(":")[0] == inexact


def chat_prefix(route: str, worker: ScriptedWorker, fields: dict[str, Any], *pieces: Piece) -> chat_prompt.ChatPrefix:
    if route == "chat":
        return run_virtual(chat_prompt.continuation(worker, CHAT | fields, pieces, THINK, None))
    return run_virtual(RawChat(worker, CHAT | fields, OutputFormat("", "<think>", "</think>"), pieces, {}).prefix())


@pytest.mark.parametrize("route", ["chat", "generate"])
def test_a_chat_continues_its_reasoning_with_the_rest_of_the_budget(route: str) -> None:
    prefix = chat_prefix(route, ScriptedWorker(**STRICT), budget(20), Piece(REASONING, "abc"))
    assert prefix.body.get("sampling_params", prefix.body)["custom_params"] == {"thinking_budget": 10}
    assert (prefix.text, prefix.inexact) == ("<think>abc", "")


@pytest.mark.parametrize("route", ["chat", "generate"])
@pytest.mark.parametrize("field", ["presence_penalty", "custom_logit_processor", "new"])
def test_a_chat_names_what_does_not_carry_over(route: str, field: str) -> None:
    prefix = chat_prefix(route, ScriptedWorker(), {field: 1}, Piece(CONTENT, "abc"))
    assert prefix.inexact.startswith(f"{field}: ")


def test_strict_thinking_does_not_begin_again_in_the_content_of_a_chat() -> None:
    pieces = Piece(REASONING, "abc"), Piece(CONTENT, "d")
    assert not chat_prefix("chat", ScriptedWorker(**STRICT), {}, *pieces).body["chat_template_kwargs"]["thinking"]
    always_thinking = ScriptedWorker(("", "", ""), **STRICT)
    with pytest.raises(CannotResumeError, match="--enable-strict-thinking"):
        chat_prefix("chat", always_thinking, {}, *pieces)
    assert not chat_prefix("generate", always_thinking, {}, *pieces).body["require_reasoning"]


def test_an_ollama_stream_carries_the_workers_preferred_parameters_over_and_names_a_penalty() -> None:
    worker = ScriptedWorker(preferred_sampling_params={"min_new_tokens": 5, "repetition_penalty": 1.1})
    stream = opened("/api/generate", {"prompt": "Q"}, worker)
    stream.forward(b'{"response": "ab", "done": false}\n')
    run_virtual(stream.resume(worker, worker))
    assert worker.bodies[0]["sampling_params"]["min_new_tokens"] == 3
    assert "; repetition_penalty: " in worker.approximate[0]


def test_a_response_keeps_the_workers_preferred_budget_when_it_resumes_as_a_chat() -> None:
    worker = ScriptedWorker(preferred_sampling_params=budget(9))
    chat = next(opened("/v1/responses", {"input": "Q"}, worker).chat_requests(worker.facts))
    assert chat["custom_params"] == {"thinking_budget": 9}


# ---- Anthropic's ``thinking``


def ending_of_equivalent_chat(worker: ScriptedWorker, true_ending: str) -> str | None:
    """How the prompt of the chat ends as which a message with thinking resumes; None if the message is replayed."""
    delivered = DeliveredMessage()
    delivered.add({"type": "message_start", "message": {"usage": {"input_tokens": len("Q:" + true_ending)}}})
    stream = opened("/v1/messages", CHAT | {"thinking": {"type": "enabled", "budget_tokens": 1024}}, worker)
    chat = run_virtual(stream._equivalent_chat(worker, delivered))
    return chat and worker.endings[(chat.get("chat_template_kwargs") or {}).get("enable_thinking")]


@pytest.mark.parametrize(
    ("endings", "refusal", "true_ending", "chosen"),
    [
        (("off", "on!", "off"), None, "on!", "on!"),
        (("off", "on!", "off"), 400, "off", "off"),
        (("off", "on!", "off"), 503, "off", None),
        (("off", "longer", "off"), 400, "off", "off"),
        (("off", "longer", "off"), None, "longer", "longer"),
    ],
    ids=["obeyed", "ignored", "unknown", "ignored, other length", "obeyed, other length"],
)
def test_a_message_with_thinking_keeps_its_prompt(endings, refusal, true_ending, chosen) -> None:
    worker = ScriptedWorker(endings)
    worker.refusal = refusal
    assert ending_of_equivalent_chat(worker, true_ending) == chosen


def test_a_message_is_replayed_if_two_different_prompts_have_its_length() -> None:
    class EffortWorker(ScriptedWorker):
        async def ask(self, path: str, body: Any) -> Any:
            if path == "/v1/tokenize":
                return {"tokens": list(f"Q:{body.get('reasoning_effort', 'low')[0]}".encode())}
            return await super().ask(path, body)

    assert ending_of_equivalent_chat(EffortWorker(reasoning_parser="hunyuan"), "h") is None
