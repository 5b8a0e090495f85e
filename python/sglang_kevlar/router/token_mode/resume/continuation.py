"""Builds the next request to an external worker, so that a response resumes where it stopped.

A response may consist of several segments: one on each worker that it runs on, and sometimes more on the same worker. A
segment either resumes after the existing tokens, or replays the request from its start and reproduces them.
docs/reference/router.md lists what happens to each request type.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import GRAMMARS, Effect
from sglang_kevlar.router.shared import penalties
from sglang_kevlar.router.shared.carry_over import History, all_reasons, carry_over
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.shared.media import UNCHECKED_MEDIA, has_linked_media
from sglang_kevlar.router.token_mode.resume import grammar, reasoning
from sglang_kevlar.router.token_mode.resume.body import sampling, with_media_placeholders
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.workers.server_info import ServerFacts

#: A token with this ``logit_bias`` is sampled only if no other token is allowed. Minus infinity would crash the worker
#: in that case.
_LAST_RESORT_BIAS = -1e4
_IGNORE_STOP = "ignore_stop_in_reasoning"
_INITIAL_STATE = "initial_reasoning_state"


@dataclass(frozen=True)
class Segment:
    """One request to a worker, which generates a segment of a response."""

    body: Mapping[str, Any]
    #: The offset in the response at which the segment starts. Existing tokens after that offset are generated again.
    offset: int = 0
    #: How many of the tokens before that offset are reasoning.
    reasoning_tokens: int = 0
    #: A clause that says why the response may differ from a failure-free run; empty if it is exact.
    approximate: str = ""
    #: Whether the response is complete when this segment reaches its length limit.
    last: bool = True
    #: The first of the tokens before `offset` at which a stop may begin.
    stops_start: int = 0


def next_segment(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    tokens: Sequence[int],
    model: Model,
    server: ServerFacts,
    no_replay_reason: str = "",
) -> Segment:
    """The next segment of a response that already has ``tokens``. Raises CannotResumeError.

    ``asked``: the body without tokens and sampling parameters (`body.asked`). ``no_replay_reason``: if not empty, why
    the request must not be replayed from its start.
    """
    segment = _next_segment(message, asked, tokens, model, server, no_replay_reason)
    if tokens and has_linked_media(asked):
        segment = replace(segment, approximate=all_reasons(segment.approximate, UNCHECKED_MEDIA))
    given = segment.body["sampling_params"]
    if _IGNORE_STOP not in given or not server.is_before_1_0_2:
        return segment
    # The worker would refuse the field, and with it every request of the Messages API that has stop sequences.
    del given[_IGNORE_STOP]
    if not model.think_end or request_fields.lookup_in(message)(_INITIAL_STATE) == "closed":
        return segment
    why = f"{_IGNORE_STOP}: SGLang {server.version} does not support it"
    return replace(segment, approximate=all_reasons(segment.approximate, why))


def _next_segment(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    tokens: Sequence[int],
    model: Model,
    server: ServerFacts,
    no_replay_reason: str,
) -> Segment:
    if tokens and (lost := _lost_field(message)):
        raise CannotResumeError(f"{lost}: the data for the delivered tokens was lost with the worker")
    params = message.sampling_params
    deterministic = not no_replay_reason and (
        params.top_k == 1 or (server.obeys_seeds and params.sampling_seed is not None)
    )
    if not tokens:
        return _from_the_start(message, asked, model, server)
    try:
        segment = _after_tokens(message, asked, tokens, model, server, no_replay_reason)
    except grammar.NotExpressibleError as why:
        if not deterministic:
            raise CannotResumeError(str(why)) from why
        return _from_the_start(message, asked, model, server)
    return _from_the_start(message, asked, model, server) if segment.approximate and deterministic else segment


def within_limit(segment: Segment, max_new_tokens: int) -> Segment:
    """``max_new_tokens``: what is left of the worker's context. A segment that reaches its end is the last one."""
    params = segment.body["sampling_params"]
    if params.get("max_new_tokens") is None or params["max_new_tokens"] < max_new_tokens:
        return segment
    params = {**params, "max_new_tokens": max_new_tokens}
    if params.get("min_new_tokens"):
        params["min_new_tokens"] = min(params["min_new_tokens"], max_new_tokens)
    return replace(segment, body={**segment.body, "sampling_params": params}, last=True)


def _lost_field(message: TokenizedGenerateReqInput) -> str:
    value_of = request_fields.lookup_in(message)
    return request_fields.first_used(value_of, Effect.LOST_STATE, Effect.LOST_DATA, in_token_mode=True)


def _from_the_start(
    message: TokenizedGenerateReqInput, asked: Mapping[str, Any], model: Model, server: ServerFacts
) -> Segment:
    given = sampling(message.sampling_params)
    last = _apply_min_new_tokens(message, given, model, server)
    # A multimodal prompt is already in ``asked``, as the client sent it.
    prompt = {} if message.mm_inputs is not None else {"input_ids": list(message.input_ids or ())}
    return Segment({**asked, **prompt, "sampling_params": given}, last=last)


def _after_tokens(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    tokens: Sequence[int],
    model: Model,
    server: ServerFacts,
    no_replay_reason: str,
) -> Segment:
    params, prompt = message.sampling_params, list(message.input_ids or ())
    body = dict(asked)
    body.pop("logprob_start_len", None)  # the client already has the input logprobs
    if message.mm_inputs is not None:
        prompt = with_media_placeholders(message)
        body.pop("text", None)
    tokens = _within_context(len(message.input_ids or ()), tokens, server, no_replay_reason)
    given = sampling(params)
    tracking = _tracking(message, asked, given, model, server)
    if tracking is not None and not no_replay_reason:
        tokens = tokens[: len(tokens) - tracking.partial_marker_length(tokens)]
    reasoning_state = None
    if message.require_reasoning:
        end = reasoning.end_of(params.custom_params, model.think_end)
        reasoning_state = reasoning.reasoning_state_of(tokens, end)
        if reasoning_state.ended:
            del body["require_reasoning"]
        elif not no_replay_reason:
            # The worker recognizes the end of reasoning only if it generates all tokens of the end marker itself.
            tokens = tokens[: len(tokens) - reasoning.partial_end_length(tokens, end)]
    is_reasoning = reasoning_state is not None and not reasoning_state.ended
    history = History(prompt, tokens, is_reasoning)
    rest = carry_over(given, history, server, asked, can_refresh=True, in_token_mode=True)
    given, refresh_after = rest.params, rest.refresh_after
    _shorten_grammar(message, tokens, reasoning_state, given, model, server)
    approximate = f"{rest.inexact}: {no_replay_reason}" if rest.inexact and no_replay_reason else rest.why_approximate
    last = _apply_min_new_tokens(message, given, model, server)
    if refresh_after is not None and (given["max_new_tokens"] is None or refresh_after < given["max_new_tokens"]):
        given["max_new_tokens"], last = refresh_after, False
    body |= {"input_ids": [*prompt, *tokens], "sampling_params": given}
    reasoning_tokens = 0 if reasoning_state is None else min(reasoning_state.tokens, len(tokens))
    stops_start = 0
    if tracking is not None and tokens:
        tracked = tracking.state_of(tokens)
        body[_INITIAL_STATE] = "closed" if tracked.ended else "open"
        reasoning_tokens = tracked.tokens
        stops_start = tracked.tokens if _IGNORE_STOP in given else 0
    return Segment(body, len(tokens), reasoning_tokens, approximate, last, stops_start)


def _within_context(
    prompt_length: int, tokens: Sequence[int], server: ServerFacts, no_replay_reason: str
) -> Sequence[int]:
    """A prompt must end six tokens before the context. Later tokens are generated again and compared."""
    longest = server.info.get("max_req_input_len")
    if longest and 0 < (excess := prompt_length + len(tokens) - longest) <= len(tokens):
        if no_replay_reason:
            raise CannotResumeError("it is too close to the end of the context")
        return tokens[:-excess]
    return tokens


def _tracking(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    given: Mapping[str, Any],
    model: Model,
    server: ServerFacts,
) -> reasoning.Tracking | None:
    """None if ``require_reasoning`` says all that the worker needs."""
    initial, ignores_stops, markers = asked.get(_INITIAL_STATE), _IGNORE_STOP in given, model.think_markers
    if server.is_before_1_0_2 or not (initial or ignores_stops):
        return None
    if initial is None:
        initial = "open" if message.require_reasoning else "self_opened" if markers.opens_unasked else "closed"
    end = reasoning.end_of(message.sampling_params.custom_params, model.think_end)
    early_ends = [*markers.early_ends, *(markers.implicit_ends if ignores_stops else ())]
    return reasoning.Tracking(initial, markers.start, end, early_ends)


def _shorten_grammar(
    message: TokenizedGenerateReqInput,
    tokens: Sequence[int],
    reasoning_state: reasoning.ReasoningState | None,
    given: dict[str, Any],
    model: Model,
    server: ServerFacts,
) -> None:
    """Replace the grammar in ``given`` with what remains of it after ``tokens``. Raises NotExpressibleError."""
    params = message.sampling_params
    if not any(name in given for name in GRAMMARS):
        return
    if reasoning_state is not None and not reasoning.is_in_grammar(params.custom_params):
        if not reasoning_state.ended:
            return  # the grammar applies only after reasoning
        tokens = tokens[reasoning_state.tokens :]
    if not server.reads_ebnf or params.ebnf_full_assistant:
        raise grammar.NotExpressibleError("the worker cannot read the remaining grammar")
    rest = grammar.remaining_grammar(params, model.decode(tokens), dict(server.json_flags))
    for name in GRAMMARS:
        given.pop(name, None)
    given["ebnf"] = rest


def _apply_min_new_tokens(
    message: TokenizedGenerateReqInput, given: dict[str, Any], model: Model, server: ServerFacts
) -> bool:
    """Make the ``min_new_tokens`` in ``given`` safe. Returns whether this segment runs to the end of the response.

    A grammar may complete before ``min_new_tokens``, and then allows only a stop token. An unmodified SGLang server
    masks that token too, and crashes with all its requests. So stop tokens are only biased down, to be sampled when
    nothing else is allowed, and a second segment follows after ``min_new_tokens``. A worker that cannot read the
    remaining grammar must generate the response in one segment, so it gets ``min_new_tokens`` unchanged.
    """
    params, remaining = message.sampling_params, given.pop("min_new_tokens", 0)
    if remaining and not (server.reads_ebnf and any(name in given for name in GRAMMARS)):
        given["min_new_tokens"] = remaining
    elif remaining:
        ends = () if given.get("stop_token_ids_only") else model.ends
        penalties.add_bias(given, ((end, _LAST_RESORT_BIAS) for end in (*ends, *(params.stop_token_ids or ()))))
        if given["max_new_tokens"] is None or remaining < given["max_new_tokens"]:
            given["max_new_tokens"] = remaining
            return False
    return True
