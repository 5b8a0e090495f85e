"""Takes a sample turn through the code that resumes tool calls, so that the router claims only what has worked.

The turn has reasoning, content and two calls, as far as the chat template writes those, and strings that parsers are
known to change. The worker's tokenizer, template and parsers are real. No model runs: the template's own rendering of
the turn takes its place.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sglang_kevlar.router.relay.resume import chat_request, sse
from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, DeliveredCall, Piece, calls_of, pieces_of
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.relay.resume.raw_chat import RawChat
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Worker, WorkerRefusedError
from sglang_kevlar.router.relay.resume.template_turns import ANY_CALL, STAND_INS, TOOL_RESULT, TemplateTurns
from sglang_kevlar.router.relay.resume.tool_parsers import Strings, tool_parser
from sglang_kevlar.router.workers.server_info import ServerFacts

logger = logging.getLogger(__name__)

_TEXTS = {REASONING: "Two files are missing.", CONTENT: "I will write both."}
_CODE = 'if a < b:\n    print("\N{LATIN SMALL LETTER E WITH ACUTE}")'
#: Routes read these as JSON, or trim them.
_HARD_STRINGS = ('{\n  "version": 1.10\n}\n', '"word"', "true")
#: The first call is cut after this many characters of its arguments, inside a string.
_CUT_AT = len('{"a": "if a < b')
#: How many places are tried for the end of the turn.
_MAX_ENDINGS = 6


async def resumes_calls(worker: Worker, options: Mapping[str, Any], output: OutputFormat) -> bool:
    """Whether the sample turn resumes with the right message, after a cut at its start and a cut inside a call.

    ``options``: see `template_turns.options_of`. Raises WorkerRefusedError if the worker is busy.
    """
    parser = worker.facts.info["tool_call_parser"]
    strings = ("plain",) * 3 if tool_parser(parser).strings is Strings.AS_PARSED else _HARD_STRINGS
    arguments = [{"a": _CODE, "b": strings[0]}, {"a": strings[1], "b": strings[2]}]
    calls = [ANY_CALL._replace(arguments=json.dumps(each, ensure_ascii=False)) for each in arguments]
    turns = TemplateTurns(worker, options)
    rendering = await turns.text_of(await turns.turn((), calls))
    if strings[2] not in rendering:  # the template allows only one call
        del calls[1:]
        rendering = await turns.text_of(await turns.turn((), calls))
    kinds = [REASONING] if output.before_reasoning is not None and output.after_reasoning else []
    with_content = await turns.text_of(await turns.turn([CONTENT], calls))
    kinds += [CONTENT] if STAND_INS[CONTENT] in with_content.partition(ANY_CALL.name)[0] else []
    schema = {"type": "object", "properties": {key: {"type": "string"} for key in "ab"}}
    function = {"name": ANY_CALL.name, "description": ".", "parameters": schema}
    request = {**options, "messages": chat_request.GREETING, "tools": [{"type": "function", "function": function}]}
    turn = _SampleTurn(worker, request, replace(output, resumes_calls=True), kinds, calls)
    failure = None
    for calls_text in _calls_texts(rendering, output):
        try:
            await turn.resume(calls_text)
            return True
        except CannotResumeError as error:
            if isinstance(error, WorkerRefusedError) and error.is_busy:
                raise
            failure = failure or error
    logger.log(
        logging.INFO if worker.facts.writes_records else logging.WARNING,
        "A sample tool call of %s (--tool-call-parser %s) did not resume: %s. Relayed tool calls resume only by "
        "replay, unless they have a record; consider --hold-tool-calls.",
        *(worker.facts.served_name, parser, failure),
    )
    return False


def _calls_texts(rendering: str, output: OutputFormat) -> list[str]:
    """Candidates for the text from the first name to the end of the turn, the longest first.

    The worker does not say which token ends a turn, but that is a control token before the first tool's result.
    """
    text = ANY_CALL.name + rendering.partition(ANY_CALL.name)[2].partition(TOOL_RESULT)[0]
    tokens = "|".join(map(re.escape, output.control_tokens))
    ends = [found.start() for found in re.finditer(tokens, text)] if tokens else []
    return [text[:end] for end in [*reversed(ends[-_MAX_ENDINGS:]), None]]


@dataclass(frozen=True)
class _SampleTurn:
    worker: Worker
    request: Mapping[str, Any]
    output: OutputFormat
    #: the texts before the calls
    kinds: Sequence[str]
    calls: Sequence[DeliveredCall]

    async def resume(self, calls_text: str) -> None:
        """Raises CannotResumeError."""
        texts = [Piece(kind, _TEXTS[kind]) for kind in self.kinds]
        cut_call = [Piece("name", ANY_CALL.name, 0), Piece("arguments", self.calls[0].arguments[:_CUT_AT], 0)]
        expected = _message([*texts, *self._pieces_of_calls()])
        written = "".join(self.output.for_preamble().written(texts, calls_text))
        for delivered in filter(None, ([piece._replace(text=piece.text[:3]) for piece in texts[:1]], texts + cut_call)):
            if _message([*delivered, *await self._rest(delivered, written)]) != expected:
                raise CannotResumeError("the resumed message differs from the sample")

    def _pieces_of_calls(self) -> Iterator[Piece]:
        for index, call in enumerate(self.calls):
            yield from (Piece("name", call.name, index), Piece("arguments", call.arguments, index))

    async def _rest(self, delivered: Sequence[Piece], written: str) -> list[Piece]:
        worker, events = _WorkerWithSampleOutput(self.worker, written), list[bytes]()
        chat = RawChat(worker, self.request, self.output, delivered, {})
        prefix = await chat.prefix()
        if not written.startswith(prefix.text):
            raise CannotResumeError("the chat template writes the beginning of a call in another way than a whole call")
        worker.text = written[len(prefix.text) :]
        await chat.run(prefix.body, events.append)
        choices = (choice for event in sse.decode(b"".join(events)) if event for choice in event["choices"])
        return [piece for choice in choices for piece in pieces_of(choice["delta"])]


def _message(pieces: Sequence[Piece]) -> tuple[object, ...]:
    texts = ("".join(piece.text for piece in pieces if piece.kind == kind).strip() for kind in (REASONING, CONTENT))
    return *texts, [(call.name, json.loads(call.arguments)) for call in calls_of(pieces)]


@dataclass
class _WorkerWithSampleOutput:
    """A `Worker` that generates `text`, whatever the prompt."""

    worker: Worker
    text: str

    @property
    def facts(self) -> ServerFacts:
        return self.worker.facts

    async def ask(self, path: str, body: Mapping[str, Any]) -> Any:
        return await self.worker.ask(path, body)

    async def stream(
        self, path: str, body: Mapping[str, Any], take: Callable[[bytes], bool | None], is_probe: bool = False
    ) -> None:
        take(sse.encode({"text": self.text, "meta_info": {"finish_reason": {"type": "stop"}}}))
