"""Reads the text that `raw_output` has held back, with the worker's parsers, and checks the result (`call_check`)."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, TypeVar

from sglang_kevlar.router.relay.resume import call_check, chat_request, template_turns, worker_text
from sglang_kevlar.router.relay.resume.call_check import InvalidCallError, ParsedCall
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredCall, Piece
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.output_format import START, OutputFormat
from sglang_kevlar.router.relay.resume.stream import Worker, WorkerRefusedError
from sglang_kevlar.router.relay.resume.template_turns import STAND_INS, TemplateTurns
from sglang_kevlar.router.relay.resume.tool_parsers import tool_parser
from sglang_kevlar.upstream.cpu_timeout import call_with_timeout

#: CPU time for checking the calls of one response, during which all streams stall
MAX_CHECK_S = 1.0

T = TypeVar("T")


class Rest(NamedTuple):
    #: the reasoning and content that the client lacks
    texts: list[Piece]
    #: all calls of the response, also those that the client has
    calls: list[ParsedCall]


@dataclass(frozen=True)
class HeldTextReader:
    worker: Worker
    request: Request
    output: OutputFormat
    #: whether the worker looks for tool calls in the response
    has_tools: bool

    async def read(self, delivered: Sequence[Piece], kind: str, held: str, is_cut_short: bool) -> Rest:
        """The rest of a response whose client has no call yet. Raises InvalidCallError.

        ``delivered``: its reasoning and content so far. ``kind``: what ``held`` begins in.
        """
        # A reasoning parser may remove markers that the tool call parser needs, so it does not see the calls.
        names = [str(function["name"]) for function in chat_request.functions(self.request)]
        start = self.output.find_call(held, names) if self.has_tools else None
        before, calls_text = (held, "") if start is None else (held[:start], held[start:])
        texts = await self._separate(delivered, kind, before)
        if self.has_tools and texts[CONTENT].strip():
            texts[CONTENT], other_calls_text = await self._split_content(texts[CONTENT], kind, is_cut_short)
            calls_text = other_calls_text + calls_text
        # What follows a stand-in is new.
        new = [Piece(each, text) for each, whole in texts.items() if (text := whole.split(STAND_INS[each])[-1])]
        return Rest(new, await self.calls(calls_text, held, new) if calls_text and not is_cut_short else [])

    async def _split_content(self, text: str, kind: str, is_cut_short: bool) -> tuple[str, str]:
        """The content in ``text``, and the text of calls that begin in another way than in the template."""
        content, calls = await self._parse(text.lstrip())
        calls_text = text.replace(content.strip(), "", 1) if calls else ""
        if not calls:
            # Without the template's markers, only the parser can recognise a call, and only one that is complete.
            if not self.output.before_call and (is_cut_short or content.strip() != text.strip()):
                raise InvalidCallError("the router cannot tell whether the model has begun a tool call")
            content = self.output.before_call_head(text, kind) if is_cut_short else text
        if self.output.has_call_marker(content):
            raise InvalidCallError("the worker's parser took a tool call for content")
        return content, calls_text

    async def calls(self, calls_text: str, written: str, texts: Sequence[Piece] = ()) -> list[ParsedCall]:
        """The calls in ``calls_text``, as the worker's stream would have had them. Raises InvalidCallError.

        ``written``: the model's text of which those calls and ``texts`` must have everything.
        """
        if not self.output.resumes_calls:
            raise InvalidCallError("the model wrote a tool call, which this worker's parser cannot read reliably")
        parser = tool_parser(self.worker.facts.info["tool_call_parser"])
        _, calls = await self._parse(calls_text)
        if not calls:
            raise InvalidCallError("the model did not finish its tool call")
        schemas = {each["name"]: each.get("parameters") for each in chat_request.functions(self.request)}
        pattern, text = self.output.argument_pattern, self._rewritten(calls_text)
        calls = _in_time(partial(call_check.checked_calls, text, calls, schemas, pattern, parser))
        turns = TemplateTurns(self.worker, template_turns.options_of(self.request))
        rendering = await turns.text_of(await turns.turn((), [DeliveredCall("", *call) for call in calls]))
        if not rendering:
            raise InvalidCallError("the chat template refuses the tool calls that the model wrote")
        result = "\n".join([rendering, *(piece.text for piece in texts)])
        # The ids that the model has made up are not in the result.
        ids = len(calls) if template_turns.shows_ids(rendering, calls[0].name) else 0
        # Some templates leave out the arguments that are null.
        nulls = [key for call in calls for key, value in json.loads(call.arguments).items() if value is None]
        markup = self.output.markup_words.union(*map(call_check.words_of, nulls))
        if _in_time(partial(call_check.lost_words, self._rewritten(written), result, pattern, markup)) > ids:
            raise InvalidCallError("the worker's parser left out a part of what the model wrote in or beside a call")
        return calls

    async def _separate(self, delivered: Sequence[Piece], kind: str, held: str) -> dict[str, str]:
        """The reasoning and the content, in which stand-ins take the place of the delivered text."""
        if not held.strip():
            return {REASONING: "", CONTENT: ""}
        output, kinds = self.output, {piece.kind for piece in delivered if piece.text.strip()}
        context = [Piece(REASONING, STAND_INS[REASONING])] if REASONING in kinds or kind == REASONING else []
        if kind == CONTENT:
            context.append(Piece(CONTENT, STAND_INS[CONTENT] if CONTENT in kinds else ""))
        text = "".join(output.written(context)) + held
        if output.prompt_end is not None:
            reasoning, content = await worker_text.separate_reasoning(self.worker, output.prompt_end + text)
        elif kind == REASONING:
            reasoning, content = text, ""
        else:
            reasoning, content = "", output.end_of_reasoning.split(text, 1)[-1] if output.after_reasoning else text
        return {REASONING: reasoning if kind == REASONING else "", CONTENT: content}

    def _rewritten(self, text: str) -> str:
        facts = self.worker.facts
        for pattern, replacement in tool_parser(facts.info["tool_call_parser"], facts.is_before_1_0_2).rewrites:
            text = re.sub(pattern, replacement, text)
        return text

    async def _parse(self, text: str) -> tuple[str, list[ParsedCall]]:
        name, functions = self.worker.facts.info["tool_call_parser"], chat_request.functions(self.request)
        parser = tool_parser(name).substitute or name
        try:
            return await worker_text.parse_calls(self.worker, parser, self._rewritten(text), functions)
        except WorkerRefusedError as refused:
            # The route of a parser that cannot read calls may fail for any text. The template's markers still tell.
            if refused.is_busy or self.output.resumes_calls or START not in self.output.before_call:
                raise
            return text, []


def _in_time(check: Callable[[], T]) -> T:
    """Searching a text with many tags that are never closed takes quadratic time."""
    if (result := call_with_timeout(MAX_CHECK_S, check)) is None:
        raise InvalidCallError("the model wrote tool calls that take too long to check")
    return result
