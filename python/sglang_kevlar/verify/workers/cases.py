"""Where streams are cut, and the requests that make a model write each part of a response."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, NamedTuple

from sglang_kevlar.router.workers.server_info import ServerFacts

CHAT, MESSAGES, RESPONSES = CHAT_APIS = ("/v1/chat/completions", "/v1/messages", "/v1/responses")
COMPLETIONS, GENERATE = "/v1/completions", "/generate"
OLLAMA_CHAT, OLLAMA_GENERATE = OLLAMA_APIS = ("/api/chat", "/api/generate")
APIS = (*CHAT_APIS, COMPLETIONS, GENERATE, *OLLAMA_APIS)

DEFAULT_PROMPT = "Write two sentences about the sea."
TOOL_NAME = "save_note"
TEXT_TOKENS, TOOL_CALL_TOKENS = 64, 256
#: Some models cannot turn reasoning off, and must finish it before they reach the text or the tool call.
REASONING_TOKENS = 1024
#: Sampled without a seed, so that a resume which needs repeatable output does not pass by luck.
_SAMPLING = {"temperature": 0.7}
_TOOL = {"name": TOOL_NAME, "description": "Saves a note."}
_SCHEMA = {"type": "object", "properties": {"text": {"type": "string"}}, "required": ["text"]}


class Part(StrEnum):
    REASONING = "reasoning"
    TEXT = "text"
    TOOL_CALL = "tool call"


INSTRUCTIONS = {
    Part.REASONING: "Think briefly before you reply.",
    Part.TEXT: "Reply in plain text.",
    Part.TOOL_CALL: f"Reply only by calling {TOOL_NAME}.",
}


class Case(NamedTuple):
    api: str
    part: Part


CASES = tuple(Case(api, part) for api in APIS for part in Part if api in CHAT_APIS or part is Part.TEXT)


def missing_parser(case: Case, info: Mapping[str, Any]) -> str | None:
    """The flag without which a worker never streams this part; None if it has it. ``info``: its ``/server_info``."""
    setting = {Part.REASONING: "reasoning_parser", Part.TOOL_CALL: "tool_call_parser"}.get(case.part)
    return f"--{setting.replace('_', '-')}" if setting and not info.get(setting) else None


def requests_for(case: Case, facts: ServerFacts, prompt: str) -> list[dict[str, Any]]:
    """The requests to send in turn, until the model writes the part.

    Only the first turns reasoning on or off, which some models refuse. Only the last forces a tool call, because most
    clients do not, and a forced call resumes by another method.
    """
    common = {"model": facts.served_name, "stream": True}
    if case.api not in CHAT_APIS:
        return [common | _text_request(case.api, prompt)] * 2
    has_reasoning, has_tool = bool(facts.info.get("reasoning_parser")), case.part is Part.TOOL_CALL
    tokens = REASONING_TOKENS if has_reasoning else TOOL_CALL_TOKENS if has_tool else TEXT_TOKENS
    turns = [{"role": "user", "content": f"{INSTRUCTIONS[case.part]} {prompt}"}]
    request: dict[str, Any] = common | _SAMPLING
    if case.api == RESPONSES:
        request |= {"input": turns, "max_output_tokens": tokens, "store": False}
    else:
        request |= {"messages": turns, "max_tokens": tokens}
    if has_tool:
        request["tools"] = [_tool(case.api)]
    requests = [request | _reasoning_switch(case), request] if has_reasoning else [request]
    if has_tool:
        # Without ``strict``, SGLang lets a forced call have any JSON value as its arguments.
        choice = {"type": "any"} if case.api == MESSAGES else "required"
        return [*requests, request | {"tools": [_tool(case.api, strict=True)], "tool_choice": choice}]
    return requests if has_reasoning else requests * 2


def _text_request(api: str, prompt: str) -> dict[str, Any]:
    begun = f"{prompt}\n\nThe"  # without a chat template, a model may end at once after a complete sentence
    if api == GENERATE:
        return {"text": begun, "sampling_params": _SAMPLING | {"max_new_tokens": TEXT_TOKENS}}
    if api == COMPLETIONS:
        return {"prompt": begun, "max_tokens": TEXT_TOKENS, **_SAMPLING}
    options = _SAMPLING | {"num_predict": TEXT_TOKENS}
    if api == OLLAMA_CHAT:
        return {"messages": [{"role": "user", "content": prompt}], "options": options}
    return {"prompt": begun, "options": options}


def _tool(api: str, **fields: Any) -> dict[str, Any]:
    if api == MESSAGES:
        return {**_TOOL, "input_schema": _SCHEMA, **fields}
    function = {**_TOOL, "parameters": _SCHEMA, **fields}
    return {"type": "function", "function": function} if api == CHAT else {"type": "function", **function}


def _reasoning_switch(case: Case) -> dict[str, Any]:
    is_on = case.part is Part.REASONING
    if case.api == MESSAGES:
        return {"thinking": {"type": "adaptive" if is_on else "disabled"}}
    return {"chat_template_kwargs": {"thinking": is_on, "enable_thinking": is_on}}  # templates use either name
