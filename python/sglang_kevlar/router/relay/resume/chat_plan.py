"""Decides by which requests, and in which order, one choice of a chat is resumed.

| where the stream was cut | first | then |
| --- | --- | --- |
| in reasoning or content | the chat route, which keeps the model's sampling defaults | ``/generate`` |
| in or after a tool call | ``/generate`` | a replay of the call under a pinned schema |
| in a value under a JSON schema | a replay of the value under a pinned schema | |

A plain replay, which must sample the delivered part again by luck, is the last resort. Only under a grammar it comes
first if the client has asked for repeatable output, because it is exact when it succeeds.
"""

from __future__ import annotations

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


def may_continue_by_generate(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    """That also takes an `OutputFormat`, which a resume learns if the probe has not."""
    return (
        may_continue(request, facts, settings)
        and facts.info.get("frontend") != "rust"  # which has no routes for its parsers
        and chat_request.has_only_text(request)
        and not (request.get("logprobs") or request.get("continue_final_message"))
        and (chat_request.value_schema(request) is not None or not chat_request.has_response_format(request))
    )


def _may_pin(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    return facts.reads_ebnf and not settings.exact_only and not chat_request.needs_whole_response(request, facts)


def needs_luck(request: Request, facts: ServerFacts, settings: ResumeSettings) -> bool:
    """Whether the stream can be cut in a place from which it resumes only if the worker samples the same again."""
    output = settings.output_format if may_continue_by_generate(request, facts, settings) else None
    if output is None and not continues_by_chat_route(request, facts, settings):
        return True

    def is_pinned(schema: object) -> bool:
        return schema is not None and _may_pin(request, facts, settings) and pinned_schema.is_pinnable(schema)

    streams_value = chat_request.has_value_grammar(request) and not settings.holds_structured_output
    if streams_value and not is_pinned(chat_request.value_schema(request)):
        return True
    # Without a parser, a call that is not forced is content.
    is_parsed = facts.info.get("tool_call_parser") or chat_request.requires_call(request)
    if not (chat_request.has_tools(request) and is_parsed):
        return False
    if settings.holds_tool_calls:
        return False
    # Only a grammar guarantees a valid call.
    if (schemas := chat_request.enforced_schemas(request)) and not is_pinned(schemas):
        return True
    return not (chat_request.requires_call(request) or (output is not None and output.before_call))


def steps(
    request: Request, choice: DeliveredChoice, facts: ServerFacts, settings: ResumeSettings, earlier: EarlierAttempts
) -> list[Step]:
    """``request``: with the router's seed, if it has one."""
    is_repeatable = sampling.is_repeatable(request, facts) or facts.info.get("enable_deterministic_inference")
    tries = 1 if is_repeatable else UNSEEDED_TRIES
    by_chat = [Step(Route.CHAT, kept) for kept in _chat_starts(request, choice, facts, settings, bool(is_repeatable))]
    if is_repeatable:
        # The last attempt may have kept more than the chat route can continue.
        replay_start = min(earlier.replay_start, max(step.kept for step in by_chat))
        by_chat = list(dict.fromkeys([*by_chat, Step(Route.CHAT, replay_start)]))
    by_chat += by_chat[-1:] * (tries - 1)
    pieces = len(choice.pieces)
    if choice.has_unknown_fields or not pieces:
        return by_chat
    generate = [Step(Route.GENERATE, pieces)] * tries if may_continue_by_generate(request, facts, settings) else []
    is_in_value = chat_request.has_value_grammar(request) and choice.reasoning_pieces < choice.text_pieces
    if choice.text_pieces == pieces and not is_in_value:
        # The first steps continue the text, unless they begin at its start.
        count = next((at + 1 for at, step in enumerate(by_chat) if step.kept == pieces), 0)
        return [*by_chat[:count], *generate, *by_chat[count:]]
    pinned = []
    if _may_pin(request, facts, settings) and choice.text_pieces < pieces:
        pinned = [Step(Route.CHAT, max(step.kept for step in by_chat), True)]
    elif _may_pin(request, facts, settings) and chat_request.value_schema(request) is not None:
        pinned = [Step(Route.CHAT, by_chat[0].kept, True)]
        # After reasoning, the chat route's grammar may wait for an end marker that is in the prompt.
        pinned.insert(0 if choice.reasoning_pieces else 1, Step(Route.GENERATE, choice.reasoning_pieces, True))
        pinned = [step for step in pinned if generate or step.route is Route.CHAT]
    in_place = [*([] if is_in_value else generate), *pinned * tries]
    if chat_request.has_grammar(request) and is_repeatable and not earlier.has_routers_seed:
        return [*by_chat, *in_place]
    return [*in_place, *by_chat]


def _chat_starts(
    request: Request, choice: DeliveredChoice, facts: ServerFacts, settings: ResumeSettings, is_repeatable: bool
) -> list[int]:
    """`Step.kept` of the requests to the chat route, which cannot continue a tool call or a value under a grammar."""
    latest = 0
    if continues_by_chat_route(request, facts, settings) and not choice.has_unknown_fields:
        latest = choice.reasoning_pieces if chat_request.has_value_grammar(request) else choice.text_pieces
    starts = [latest]
    if latest and latest == len(choice.pieces):
        # The last token is generated again if its log-probs are missing, or a stop string may have cut it short.
        lacks_logprobs = request.get("logprobs") and not choice.logprob_ends[-1]
        if lacks_logprobs or (is_repeatable and request.get("stop")):
            starts.insert(0, latest - 1)
    if chat_request.has_grammar(request):
        starts.append(min(latest, choice.reasoning_pieces))
    return list(dict.fromkeys(starts))
