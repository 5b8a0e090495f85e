"""Asks a worker's chat template how a model writes an assistant turn.

The conversation is one short question, because the form of a turn does not depend on the turns before it. Digits stand
in for all texts: no template trims or escapes them.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from sglang_kevlar.router.relay.resume import worker_text
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredCall
from sglang_kevlar.router.relay.resume.output_format import START, OutputFormat
from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Worker, WorkerRefusedError
from sglang_kevlar.router.shared.text import common_start

STAND_INS = {REASONING: "4829105736", CONTENT: "6073519482"}
_QUESTION, TOOL_RESULT = "5917340268", "3160958472"
#: stands in for the part of a tool call that the model has not written yet
_UNWRITTEN = "9384061527"
ANY_CALL = DeliveredCall("", "f2750813946", '{"a": 1}')
_ANY_SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
ANY_TOOL = {"type": "function", "function": {"name": ANY_CALL.name, "description": ".", "parameters": _ANY_SCHEMA}}
_ID_START = "call"
_OPTIONS = ("chat_template_kwargs", "reasoning_effort", "thinking", "separate_reasoning")


def options_of(request: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of a chat request on which its `OutputFormat` depends."""
    return {name: request[name] for name in _OPTIONS if request.get(name) is not None}


def shows_ids(rendering: str, name: str) -> bool:
    """Whether the model writes an id for a call, because the template has that id before the tool's result."""
    return f"{_ID_START}00000" in rendering.partition(name)[2].partition(TOOL_RESULT)[0]


class TemplateTurns:
    """All texts begin after the question, so each begins with the generation prompt or the template's form of it."""

    def __init__(self, worker: Worker, options: Mapping[str, Any]) -> None:
        self._worker = worker
        self._request = {**options, "tools": [ANY_TOOL]} if worker.facts.info.get("tool_call_parser") else {**options}
        #: the tokens of all renderings so far
        self.tokens: set[int] = set()

    async def prompt(self) -> list[int]:
        try:
            return await self._render()
        except WorkerRefusedError as refused:
            if refused.is_busy or not self._request.pop("tools", None):
                raise
            return await self._render()  # this template takes no tools

    async def text_of(self, tokens: list[int]) -> str:
        return (await worker_text.detokenize(self._worker, tokens)).rpartition(_QUESTION)[2] if tokens else ""

    async def turn(self, kinds: Sequence[str], calls: Sequence[DeliveredCall] = ()) -> list[int]:
        """A turn with stand-ins for ``kinds``, and what follows it. Empty if the template refuses such a turn."""
        turn: dict[str, Any] = {"role": "assistant", REASONING: "", CONTENT: ""} | {
            kind: STAND_INS[kind] for kind in kinds
        }
        if not calls:
            with contextlib.suppress(WorkerRefusedError):
                return await self._render(turn, {"role": "user", "content": "."})
            return []
        # An id with the tool's name was written by the model. Templates are strict about others, or sort calls by them.
        ids = [call.id if call.name in call.id else f"{_ID_START}{at:05}" for at, call in enumerate(calls)]
        # Templates keep the reasoning of a turn only while tool results follow it.
        results = [{"role": "tool", "tool_call_id": call_id, "content": TOOL_RESULT} for call_id in ids]
        for form in (json.loads, str):  # some templates take arguments only as an object, others only as a text
            functions = [{"name": call.name, "arguments": form(call.arguments)} for call in calls]
            listed = [{"id": ids[at], "type": "function", "function": each} for at, each in enumerate(functions)]
            with contextlib.suppress(WorkerRefusedError):
                return await self._render(turn | {"tool_calls": listed}, *results)
        return []

    async def _render(self, *messages: Mapping[str, Any]) -> list[int]:
        question = {"role": "user", "content": _QUESTION}
        tokens = await worker_text.tokenize_chat(self._worker, self._request | {"messages": [question, *messages]})
        self.tokens.update(tokens)
        return tokens

    async def calls_so_far(self, calls: Sequence[DeliveredCall], output: OutputFormat) -> str | None:
        """What the model has written of ``calls``, from the first name on. The last call may be cut anywhere.

        The call is finished in each possible way, and all those renderings begin with that text. Returns None if the
        calls are complete and the template allows no further one. Raises CannotResumeError.
        """
        *finished, last = calls
        prefix, left_out = JsonPrefix.of(last.arguments), ""
        if prefix.is_complete:
            versions = [calls, [*calls, ANY_CALL]]
        else:
            completions, left_out = prefix.completions(_UNWRITTEN)
            versions = [[*finished, last._replace(arguments=arguments)] for arguments in completions]
        try:
            renderings = [tokens for version in versions if (tokens := await self.turn((), version))]
        except ValueError:  # an earlier call's arguments are not JSON
            renderings = []
        texts = [await self.text_of(tokens) for tokens in renderings] or [""]
        if prefix.is_complete and renderings and ANY_CALL.name not in texts[-1]:
            return None
        shared = common_start(texts).partition(_UNWRITTEN)[0]
        # A text that ends inside a token would decide how the model continues, unless the client has that end already.
        if len(texts) > 1 and _UNWRITTEN not in common_start(texts) and not shared.endswith(tuple('"]}')):
            shared = await self.text_of(common_start(renderings))
        start = output.before_call[START].strip() + calls[0].name
        _, found, rest = shared.partition(start if start in shared else calls[0].name)
        if not found:
            raise CannotResumeError("the chat template does not write its tool calls")
        return calls[0].name + rest + left_out
