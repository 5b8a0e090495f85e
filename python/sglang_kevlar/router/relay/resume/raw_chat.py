"""Continues a chat through ``/generate``, from any place: in reasoning, in content, in a tool call or between calls.

The chat route cannot continue a tool call, nor the reasoning of many models. So the router rebuilds the text that the
model has written (`output_format`, `template_turns`), lets the model continue that text, and reads the rest with the
worker's parsers (`raw_output`, `held_text`). The result is the events that the chat route would have sent.
"""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from sglang_kevlar.router.relay.resume import chat_prompt, chat_request, sampling, sse, template_turns, worker_text
from sglang_kevlar.router.relay.resume.call_check import InvalidCallError, ParsedCall
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredCall, Piece, calls_of
from sglang_kevlar.router.relay.resume.chat_prompt import ChatPrefix
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.held_text import HeldTextReader, Rest
from sglang_kevlar.router.relay.resume.output_format import START, OutputFormat
from sglang_kevlar.router.relay.resume.partial_json import JsonPrefix, JsonReplayFilter
from sglang_kevlar.router.relay.resume.raw_output import RawOutput
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Worker
from sglang_kevlar.router.relay.resume.template_turns import TemplateTurns
from sglang_kevlar.router.relay.resume.tool_parsers import Strings, tool_parser
from sglang_kevlar.router.shared.carry_over import History, carry_over
from sglang_kevlar.upstream.cpu_timeout import call_with_timeout

Event = dict[str, Any]

#: CPU time for checking one tool call against its schema
MAX_VALIDATION_S = 0.5

#: The chat route takes these from the model's generation config, which workers do not report.
_MODEL_DEFAULTS = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
_SAME_PARAMETERS = (
    *_MODEL_DEFAULTS,
    *("frequency_penalty", "presence_penalty", "logit_bias", "stop", "stop_regex", "stop_token_ids", "no_stop_trim"),
    *("ignore_eos", "regex", "ebnf", "custom_params", "watermark"),
)
_RENAMED_PARAMETERS = {"seed": "sampling_seed", "min_tokens": "min_new_tokens"}
_SAME_FIELDS = (
    *("lora_path", "priority", "extra_key", "cache_salt", "session_id", "routed_dp_rank", "custom_logit_processor"),
)
#: A marker has at most this many tokens.
_MARKER_TOKENS = 16
_WRITTEN_ID = re.compile(r"functions\.([\w.-]+):\d+")


def why_approximate(request: Request, worker: Worker) -> str:
    why = chat_prompt.WHY_APPROXIMATE
    omitted = [name for name in _MODEL_DEFAULTS if request.get(name) is None]
    if not omitted or sampling.is_greedy(request) or worker.facts.info.get("sampling_defaults") == "openai":
        return why
    return f"{why}, and without the model's own defaults for {', '.join(omitted)}"


class RawChat:
    """One request to ``/generate`` for one choice."""

    def __init__(
        self, worker: Worker, request: Request, output: OutputFormat, pieces: Sequence[Piece], ids: Mapping[int, str]
    ) -> None:
        """``pieces``: the part of the response that goes into the prompt. ``ids``: of its tool calls, by index."""
        self._worker, self._request, self._output = worker, request, output
        first_call = next((at for at, piece in enumerate(pieces) if piece.call is not None), len(pieces))
        if any(piece.call is None and piece.text.strip() for piece in pieces[first_call:]):
            raise CannotResumeError("it has text after a tool call")
        if chat_request.has_value_grammar(request) and any(piece.kind == CONTENT and piece.text for piece in pieces):
            raise CannotResumeError("a worker cannot enter its grammar in the middle of a value")
        #: reasoning and content, including what this request adds
        self._texts = list(pieces[:first_call])
        self._calls = calls_of(pieces, ids)
        self._ids = set(ids.values())
        #: what the model has written of `_calls`; None if there are none
        self._calls_text: str | None = None
        self._has_tools = chat_request.has_tools(request) and bool(worker.facts.info.get("tool_call_parser"))
        if self._calls and not output.resumes_calls:
            raise CannotResumeError("its worker's chat template and parser do not let the router continue a tool call")
        self._raw = RawOutput(output, None if self._calls else self._texts[-1].kind, self._has_tools)
        #: whether the response has ended with the delivered calls
        self._has_ended = False
        #: of the worker's last event
        self._meta: Event = {}
        self._text_length = 0

    async def prefix(self) -> ChatPrefix:
        """The request to ``/generate``. Raises CannotResumeError."""
        worker, request, output = self._worker, self._request, self._output
        if self._calls:
            turns = TemplateTurns(worker, template_turns.options_of(request))
            self._calls_text = await turns.calls_so_far(self._calls, output)
            if self._calls_text is None:  # then the text only has to count about as many tokens
                self._has_ended, self._calls_text = True, "".join(call.name + call.arguments for call in self._calls)
        prompt = request.get("input_ids") or await worker_text.tokenize_chat(worker, request)
        output = self._output = output.for_prompt(await chat_prompt.end_of_prompt(worker, prompt))
        reasoning = [piece for piece in self._texts if piece.kind == REASONING]
        try:
            if output.before_preamble and await self._is_preamble(prompt, reasoning):
                output = self._output = output.for_preamble()
            texts = output.written(self._texts, self._calls_text)
            reasoning_texts = output.written(reasoning)
        except LookupError as error:
            raise CannotResumeError(str(error)) from None
        tokens = await worker_text.tokens_by_piece(worker, texts, output.control_tokens)
        reasoning_tokens = None
        if self._raw.kind == CONTENT:  # with the end marker
            reasoning_tokens = len(await worker_text.tokens_by_piece(worker, reasoning_texts, output.control_tokens))
            reasoning_tokens += bool(reasoning)
        body, inexact = self._body(prompt, tokens)
        limit = chat_request.token_limit(request) or len(tokens)
        count = len(tokens)
        text, kind = "".join(texts), self._raw.kind
        prefix = ChatPrefix(body, text, count, min(count, limit), kind, reasoning_tokens, is_raw=True, inexact=inexact)
        content = chat_prompt.last_content(request, worker.facts, self._texts, None)
        return replace(prefix, content=content + (self._calls_text or ""))

    async def _is_preamble(self, prompt: list[int], reasoning: Sequence[Piece]) -> bool:
        """Whether the delivered content precedes tool calls. Until a call begins, the events do not show that.

        So the model is asked which marker follows its reasoning. That prefills what the resume needs anyway.
        """
        if self._calls or not self._has_tools or self._raw.kind != CONTENT:
            return bool(self._calls)
        output = self._output
        texts = output.written(reasoning)
        texts += [output.after_reasoning.removesuffix(output.before_content)] if reasoning else []
        body, _ = self._body(prompt, await worker_text.tokens_by_piece(self._worker, texts, output.control_tokens))
        return output.before_preamble.strip() in await worker_text.greedy_text(self._worker, body, _MARKER_TOKENS)

    def _body(self, prompt: list[int], tokens: list[int]) -> tuple[Event, str]:
        """The request, and its `ChatPrefix.inexact`."""
        request, facts = self._request, self._worker.facts
        params = {name: request[name] for name in _SAME_PARAMETERS if request.get(name) is not None}
        params |= {new: request[old] for old, new in _RENAMED_PARAMETERS.items() if request.get(old) is not None}
        params["max_new_tokens"] = request.get("max_completion_tokens") or request.get("max_tokens")
        params |= {"skip_special_tokens": False, "spaces_between_special_tokens": False}
        if sampling.Stops(request, facts).skips_reasoning:
            params["ignore_stop_in_reasoning"] = True
        # A response that has begun a tool call has chosen that in place of a value.
        if (schema := chat_request.value_schema(request)) is not None and not self._calls:
            params["json_schema"] = json.dumps(schema)
        is_reasoning, unlisted = self._raw.kind == REASONING, chat_prompt.unlisted_field(request, self._worker)
        rest = carry_over(params, History(prompt, tokens, is_reasoning), facts, request, unlisted=unlisted)
        params = rest.params
        if self._has_ended:  # the request then only counts the prompt
            params |= {"max_new_tokens": 0, "min_new_tokens": 0}
        body = {name: request[name] for name in _SAME_FIELDS if request.get(name) is not None}
        if facts.info.get("enable_lora") and (adapter := str(request.get("model")).partition(":")[2].strip()):
            body["lora_path"] = adapter
        body |= {"input_ids": prompt + tokens, "sampling_params": params, "require_reasoning": is_reasoning}
        return body | {"stream": True}, rest.why_approximate

    async def run(self, body: Event, take: Callable[[bytes], bool | None]) -> None:
        """Send the request of `prefix`, and pass chat events to ``take``, as `Worker.stream` does."""
        has_stopped = False

        def take_raw(events: bytes) -> bool:
            nonlocal has_stopped
            for event in filter(None, sse.decode(events)):
                if "error" in event:
                    raise CannotResumeError("the worker that resumed it sent an error event")
                self._meta, text = event["meta_info"], event["text"]
                new = text[self._text_length :] if self._worker.facts.repeats else text
                self._text_length = len(text)
                if chunks := b"".join(map(self._text_event, self._raw.add(new))):
                    has_stopped = has_stopped or bool(take(chunks))
            return has_stopped

        await self._worker.stream("/generate", body, take_raw)
        if (finish := self._meta.get("finish_reason")) and not has_stopped:
            take(b"".join(await self._last_events(finish)) + sse.DONE)

    async def _last_events(self, finish: Event) -> list[bytes]:
        """Raises InvalidCallError, before any of the held text is sent."""
        reason = "stop" if self._has_ended else finish["type"]
        events = list(map(self._text_event, self._raw.end()))
        calls: list[ParsedCall] = []
        if (self._raw.held or self._calls) and not self._has_ended:
            texts, calls = await self._read_held(is_cut_short=reason != "stop")
            events += map(self._text_event, texts)
        if reason != "stop":  # a parser may take a call that was cut short for a whole one, so none is sent
            if self._calls and chat_request.enforced_schemas(self._request):
                raise InvalidCallError("the model did not finish its tool call, which a grammar would have ended")
        elif not self._has_ended:
            self._check(calls)
            events += (self._event({"tool_calls": [call]}) for call in self._new_calls(calls))
        if reason == "stop" and (calls or self._calls):
            return [*events, self._event({}, "tool_calls")]
        return [*events, self._event({}, reason, finish.get("matched"))]

    async def _read_held(self, is_cut_short: bool) -> Rest:
        reader = HeldTextReader(self._worker, self._request, self._output, self._has_tools)
        if self._calls_text is None:
            return await reader.read(self._texts, self._raw.kind, self._raw.held, is_cut_short)
        written = self._calls_text + self._raw.held
        return Rest([], [] if is_cut_short else await reader.calls(self._output.before_call[START] + written, written))

    def _check(self, calls: list[ParsedCall]) -> None:
        """``/generate`` has applied no grammar to the calls, so the client's guarantees are checked here."""
        if len(calls) < max(len(self._calls), chat_request.requires_call(self._request)):
            raise InvalidCallError("the model did not finish its tool call")
        schemas = chat_request.enforced_schemas(self._request)
        for call in calls:
            if call.name in schemas:
                is_allowed = _is_valid(call.arguments, schemas[call.name])
            else:
                is_allowed = not chat_request.requires_call(self._request)
            if not is_allowed:
                raise InvalidCallError("the model finished a tool call that its schema does not allow")

    def _new_calls(self, calls: list[ParsedCall]) -> Iterator[Event]:
        for index, call in enumerate(calls):
            if index < len(self._calls):
                if rest := _rest_of(self._calls[index], call, self._worker.facts.info["tool_call_parser"]):
                    function = {"name": None, "arguments": rest}
                    yield {"id": None, "index": index, "type": "function", "function": function}
            elif index == 0 or self._request.get("parallel_tool_calls") is not False:
                function = {"name": call.name, "arguments": call.arguments}
                yield {"id": self._new_id(call), "index": index, "type": "function", "function": function}

    def _new_id(self, call: ParsedCall) -> str:
        """Some models write the ids of their calls, and expect them in the next turn."""
        written = (found[0] for found in _WRITTEN_ID.finditer(self._raw.held) if found[1] == call.name)
        new_id = next((each for each in written if each not in self._ids), f"call_{uuid.uuid4().hex[:24]}")
        self._ids.add(new_id)
        return new_id

    def _text_event(self, piece: Piece) -> bytes:
        self._texts.append(piece)
        return self._event({piece.kind: piece.text})

    def _event(self, delta: Event, finish_reason: str | None = None, matched: object = None) -> bytes:
        meta = self._meta
        usage = {name: meta.get(name) or 0 for name in ("prompt_tokens", "completion_tokens", "reasoning_tokens")}
        usage["total_tokens"] = usage["prompt_tokens"] + usage["completion_tokens"]
        is_reported = self._worker.facts.info.get("enable_cache_report") and meta.get("cached_tokens")
        usage["prompt_tokens_details"] = {"cached_tokens": meta["cached_tokens"]} if is_reported else None
        choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": finish_reason, "matched_stop": matched}
        return sse.encode({"choices": [choice], "usage": usage})


def _rest_of(delivered: DeliveredCall, call: ParsedCall, parser: str) -> str:
    """The text that completes the client's arguments to those of ``call``. Raises InvalidCallError."""
    if (prefix := JsonPrefix.of(delivered.arguments)).is_complete:
        return ""
    # The finished values have been through the template and the parser once more. Some templates leave out a null,
    # and some parsers trim or convert a value again.
    values, finished = json.loads(call.arguments), prefix.finished_members()
    if tool_parser(parser).strings is not Strings.AS_PARSED:
        finished = {key: values.get(key) for key in finished}
    restored = finished | {key: value for key, value in values.items() if key not in finished}
    arguments = call.arguments if restored == values else json.dumps(restored, ensure_ascii=False)
    try:
        rest = JsonReplayFilter(delivered.arguments).new_part(arguments)
    except ReplayDivergedError:
        rest = ""
    if call.name != delivered.name or not rest:
        raise InvalidCallError("the worker's parser read a tool call that differs from the part that was already sent")
    return rest


def _is_valid(arguments: str, schema: Event) -> bool:
    """False also if the check fails or takes too long: the schema is a client's, and all streams stall meanwhile."""
    import jsonschema  # here, because most routers never need it, and it would delay their start
    import referencing

    def check() -> bool:
        # An empty registry, so that a reference in the schema is never fetched.
        validator = jsonschema.Draft202012Validator(schema, registry=referencing.Registry())
        return bool(validator.is_valid(json.loads(arguments)))

    try:
        return bool(call_with_timeout(MAX_VALIDATION_S, check))
    except Exception:  # an invalid schema can raise anything
        return False
