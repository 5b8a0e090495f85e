"""Decides by which requests, and in which order, one choice of a chat is resumed.

`PLAN` lists the methods for each place in which a stream can be cut. `steps` reads one row after a cut, and
`needs_replay` reads every row that a request can reach before its stream begins.

A plain replay, which must sample the delivered part again by luck, is the last resort. Only under a grammar it comes
first if the client has asked for repeatable output, because it is exact when it succeeds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from sglang_kevlar.router.relay.resume import chat_request, pinned_schema, sampling
from sglang_kevlar.router.relay.resume.chat_history import DeliveredChoice
from sglang_kevlar.router.relay.resume.chat_request import Request
from sglang_kevlar.router.relay.resume.stream import ResumeSettings
from sglang_kevlar.router.workers.server_info import ServerFacts

#: How often a step is tried whose result depends on sampling without a seed.
UNSEEDED_TRIES = 3


class Route(Enum):
    #: `chat_prompt`
    CHAT = auto()
    #: `raw_chat`
    GENERATE = auto()


class Step(NamedTuple):
    route: Route
    #: how many delivered pieces go into the prompt; the others are generated again and compared
    kept: int
    #: whether the grammar is narrowed to what was delivered (`pinned_schema`)
    is_pinned: bool = False


class EarlierAttempts(NamedTuple):
    """What a plain replay of a choice has to know about the attempts before it."""

    #: `Step.kept` of the last attempt that wrote; a replay repeats only what was generated from there
    replay_start: int = 0
    #: whether the seed is the router's, so that the client expects no particular output
    has_routers_seed: bool = False


def may_continue(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    """Whether delivered text may go into a prompt."""
    markers = settings.reasoning_markers
    return (
        not settings.exact_only
        and chat_request.can_tokenize_chats(facts)
        and not chat_request.needs_whole_response(request, facts)
        # Such a grammar also constrains the reasoning, and a worker cannot enter it in its middle.
        and not (markers and chat_request.grammar_spells(request, markers.end.strip()))
    )


def continues_by_chat_route(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    knows_markers = settings.reasoning_markers is not None or not chat_request.separates_reasoning(request, facts)
    return knows_markers and may_continue(request, facts, settings)


class Place(Enum):
    """Where a stream is cut."""

    #: in reasoning or content
    TEXT = auto()
    #: in or after a tool call
    CALL = auto()
    #: in content under a grammar
    VALUE = auto()


@dataclass(frozen=True)
class _Chat:
    """What is known before a stream begins."""

    request: Request
    facts: ServerFacts
    settings: ResumeSettings

    def places(self) -> Iterator[Place]:
        """Where the client's stream can be cut. A part that the router holds back arrives whole or not at all."""
        request, settings = self.request, self.settings
        yield Place.TEXT
        # Without a parser, a call that is not forced is content.
        is_parsed = self.facts.info.get("tool_call_parser") or chat_request.requires_call(request)
        if chat_request.has_tools(request) and is_parsed and not settings.holds_tool_calls:
            yield Place.CALL
        if chat_request.has_value_grammar(request) and not settings.holds_structured_output:
            yield Place.VALUE

    def may_use_chat_route(self) -> bool:
        return continues_by_chat_route(self.request, self.facts, self.settings)

    def may_use_generate(self) -> bool:
        """That also takes an `OutputFormat`, which a resume learns if the probe has not."""
        request = self.request
        return (
            may_continue(request, self.facts, self.settings)
            and self.facts.info.get("frontend") != "rust"  # which has no routes for its parsers
            and chat_request.has_only_text(request)
            and not (request.get("logprobs") or request.get("continue_final_message"))
            and (chat_request.value_schema(request) is not None or not chat_request.has_response_format(request))
        )

    def may_pin(self) -> bool:
        needs_whole_response = chat_request.needs_whole_response(self.request, self.facts)
        return self.facts.reads_ebnf and not self.settings.exact_only and not needs_whole_response

    def may_pin_value(self) -> bool:
        return self.may_pin() and chat_request.value_schema(self.request) is not None

    def reads_calls(self) -> bool:
        output = self.settings.output_format
        return self.may_use_generate() and output is not None and output.resumes_calls

    def generate_finishes_text(self) -> bool:
        """The model may write a call after the text, which the router then has to read."""
        has_tools = chat_request.has_tools(self.request) and self.facts.info.get("tool_call_parser")
        return self.reads_calls() if has_tools else self.settings.output_format is not None

    def generate_finishes_call(self) -> bool:
        """``/generate`` has no grammar, and only a grammar guarantees a valid call."""
        return self.reads_calls() and not chat_request.enforced_schemas(self.request)

    def pin_finishes_call(self) -> bool:
        """A pinned replay ends the response with its call, which only a forced call is sure to do."""
        schemas = chat_request.enforced_schemas(self.request)
        is_sufficient = chat_request.requires_call(self.request) or self.reads_calls()
        return bool(schemas) and pinned_schema.is_pinnable(schemas) and is_sufficient

    def pin_finishes_value(self) -> bool:
        return pinned_schema.is_pinnable(chat_request.value_schema(self.request))


class _Cut:
    """One choice after a cut, and the steps of each method for that choice."""

    def __init__(self, chat: _Chat, choice: DeliveredChoice, earlier: EarlierAttempts) -> None:
        request, facts = chat.request, chat.facts
        self._chat, self._choice, self._pieces = chat, choice, len(choice.pieces)
        self._is_in_value = chat_request.has_value_grammar(request) and choice.reasoning_pieces < choice.text_pieces
        self.is_repeatable = sampling.is_repeatable(request, facts) or bool(
            facts.info.get("enable_deterministic_inference")
        )
        #: whether the last piece may stand for no tokens (`unclosed_reasoning`)
        self._may_have_ended = choice.repeats_reasoning and not facts.is_before_1_0_2
        self._tries = 1 if self.is_repeatable else UNSEEDED_TRIES
        starts = self._chat_starts()
        if self.is_repeatable:
            # The last attempt may have kept more than the chat route can continue.
            starts = list(dict.fromkeys([*starts, min(earlier.replay_start, max(starts))]))
        #: The requests to the chat route. Those that keep fewer pieces than the client has are plain replays.
        self.by_chat = [Step(Route.CHAT, kept) for kept in [*starts, *starts[-1:] * (self._tries - 1)]]

    @property
    def place(self) -> Place:
        if self._choice.text_pieces < self._pieces:
            return Place.CALL
        return Place.VALUE if self._is_in_value else Place.TEXT

    def continue_by_chat_route(self) -> list[Step]:
        return self.by_chat[: next((at + 1 for at, step in enumerate(self.by_chat) if step.kept == self._pieces), 0)]

    def continue_by_generate(self) -> list[Step]:
        if self._is_in_value:
            return []
        before_repeat = [Step(Route.GENERATE, self._pieces - 1)] if self._may_have_ended else []
        return before_repeat + [Step(Route.GENERATE, self._pieces)] * self._tries

    def pin_call(self) -> list[Step]:
        return [Step(Route.CHAT, max(step.kept for step in self.by_chat), is_pinned=True)] * self._tries

    def pin_value(self) -> list[Step]:
        by_chat = [self.by_chat[0]._replace(is_pinned=True)]
        reasoning = self._choice.reasoning_pieces
        by_generate = [Step(Route.GENERATE, reasoning, is_pinned=True)] if self._chat.may_use_generate() else []
        # After reasoning, the chat route's grammar may wait for an end marker that is in the prompt.
        return (by_generate + by_chat if reasoning else by_chat + by_generate) * self._tries

    def _chat_starts(self) -> list[int]:
        """`Step.kept` for the chat route, which cannot continue a tool call or a value under a grammar."""
        request, choice, latest = self._chat.request, self._choice, 0
        if self._chat.may_use_chat_route() and not choice.has_unknown_fields:
            latest = choice.reasoning_pieces if chat_request.has_value_grammar(request) else choice.text_pieces
        starts = [latest]
        if latest and latest == len(choice.pieces):
            # The last token is generated again if its log-probs are missing, or a stop string may have cut it short.
            lacks_logprobs = request.get("logprobs") and not choice.logprob_ends[-1]
            if lacks_logprobs or self._may_have_ended or (self.is_repeatable and request.get("stop")):
                starts.insert(0, latest - 1)
        if chat_request.has_grammar(request):
            starts.append(min(latest, choice.reasoning_pieces))
        return list(dict.fromkeys(starts))


class _Method(NamedTuple):
    #: whether the method is tried
    applies: Callable[[_Chat], bool]
    #: whether the method, where it applies, finishes the response whatever the worker samples
    is_reliable: Callable[[_Chat], bool]
    steps: Callable[[_Cut], list[Step]]


#: The methods for each place, in the order in which they are tried.
PLAN = {
    Place.TEXT: (
        # First, because only the chat route applies the model's own sampling defaults.
        _Method(_Chat.may_use_chat_route, lambda _: True, _Cut.continue_by_chat_route),
        _Method(_Chat.may_use_generate, _Chat.generate_finishes_text, _Cut.continue_by_generate),
    ),
    Place.CALL: (
        _Method(_Chat.may_use_generate, _Chat.generate_finishes_call, _Cut.continue_by_generate),
        _Method(_Chat.may_pin, _Chat.pin_finishes_call, _Cut.pin_call),
    ),
    Place.VALUE: (_Method(_Chat.may_pin_value, _Chat.pin_finishes_value, _Cut.pin_value),),
}


def needs_replay(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    """Whether the stream can be cut in a place from which it resumes only if the worker samples the same again."""
    chat = _Chat(request, facts, settings)
    return not all(
        any(method.applies(chat) and method.is_reliable(chat) for method in PLAN[place]) for place in chat.places()
    )


def steps(
    request: Request, choice: DeliveredChoice, facts: ServerFacts, settings: ResumeSettings, earlier: EarlierAttempts
) -> list[Step]:
    """``request``: with the router's seed, if it has one."""
    chat = _Chat(request, facts, settings)
    cut = _Cut(chat, choice, earlier)
    if choice.has_unknown_fields or not choice.pieces:
        return cut.by_chat
    in_place = [step for method in PLAN[cut.place] if method.applies(chat) for step in method.steps(cut)]
    replays = cut.by_chat[len(cut.continue_by_chat_route()) :]
    wants_exact = chat_request.has_grammar(request) and cut.is_repeatable and not earlier.has_routers_seed
    return replays + in_place if wants_exact and cut.place is not Place.TEXT else in_place + replays
