"""Decides what a plain SGLang server is asked for next, so that an answer goes on.

An answer may take several requests: one to each server that it lives to see, and sometimes more to the same one. Each
begins behind the tokens that are there already, or at the start, and then gives them again. docs/plain-servers.md has
the table of what becomes of each kind of request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.core.resumability import NOT_RESUMABLE_ON_EXTERNAL_WORKER
from sglang_kevlar.router.external import grammar, penalties, reasoning
from sglang_kevlar.router.external.body import sampling, without_media
from sglang_kevlar.router.external.model import Model
from sglang_kevlar.router.external.server_info import ServerFacts

#: the sampling parameters with a grammar
GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
#: A token with this ``logit_bias`` comes only where nothing else may. Minus infinity there ends a plain server.
_LAST_RESORT = -1e4


class CannotResumeError(Exception):
    """No plain server can go on with an answer. The text says why, as half a sentence."""


@dataclass(frozen=True)
class Segment:
    """One request to a server, for a part of an answer."""

    body: Mapping[str, Any]
    #: behind how many tokens of the answer it begins; what is there already behind them comes again
    behind: int = 0
    #: how many of those tokens were thinking
    thought: int = 0
    #: why the answer is not exactly what it would have been, as half a sentence; empty if it is
    approximate: str = ""
    #: whether the answer is complete when this part has reached its length
    last: bool = True


def resumes_exactly(message: Any) -> bool:
    """Whether this request would go on in a plain server as it would have."""
    if not isinstance(message, TokenizedGenerateReqInput):
        return True
    lost = any(getattr(message, name) for name in NOT_RESUMABLE_ON_EXTERNAL_WORKER)
    return not lost and (message.sampling_params.top_k == 1 or not _counted_once(message))


def next_segment(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    tokens: Sequence[int],
    model: Model,
    server: ServerFacts,
    not_again: str = "",
) -> Segment:
    """``asked``: the body without tokens and sampling parameters (`body.asked`). ``tokens``: what is there already.

    ``not_again``: why it must not run from its start, if it must not. Raises CannotResumeError.
    """
    if tokens and (message.sampling_params.beam_width or 1) > 1:
        raise CannotResumeError("beam search keeps answers in the server that it has not sent")
    if tokens and (lost := next((name for name in NOT_RESUMABLE_ON_EXTERNAL_WORKER if getattr(message, name)), None)):
        raise CannotResumeError(f"{lost}: what belongs to the delivered tokens was in the lost server")
    params = message.sampling_params
    repeats = not not_again and (params.top_k == 1 or (server.obeys_seeds and params.sampling_seed is not None))
    if not tokens or (repeats and _counted_once(message)):
        return _from_the_start(message, asked, model, server)
    try:
        return _behind(message, asked, tokens, model, server, not_again)
    except grammar.NotExpressibleError as why:
        if not repeats:
            raise CannotResumeError(str(why)) from why
        return _from_the_start(message, asked, model, server)


def _counted_once(message: TokenizedGenerateReqInput) -> str:
    """What counts a token once however often it comes, or in a way of its own; empty if nothing does.

    For it the tokens before a move and those behind it do not add up.
    """
    params = message.sampling_params
    if params.presence_penalty:
        return "presence_penalty"
    if params.repetition_penalty != 1.0:
        return "repetition_penalty"
    return "custom_logit_processor" if message.custom_logit_processor else ""


def _from_the_start(
    message: TokenizedGenerateReqInput, asked: Mapping[str, Any], model: Model, server: ServerFacts
) -> Segment:
    given = sampling(message.sampling_params)
    last = _let_grammar_end(message, given, 0, model, server)
    # A prompt with images is in ``asked`` as its client gave it.
    prompt = {} if message.mm_inputs is not None else {"input_ids": list(message.input_ids or ())}
    return Segment({**asked, **prompt, "sampling_params": given}, last=last)


def _behind(
    message: TokenizedGenerateReqInput,
    asked: Mapping[str, Any],
    tokens: Sequence[int],
    model: Model,
    server: ServerFacts,
    not_again: str,
) -> Segment:
    params, prompt = message.sampling_params, list(message.input_ids or ())
    given, body = sampling(params), dict(asked)
    body.pop("logprob_start_len", None)  # the client has them
    if message.mm_inputs is not None:
        prompt = without_media(message)
        body.pop("text", None)
    thought = None
    if message.require_reasoning:
        end = reasoning.end_of(params.custom_params, model.think_end)
        thought = reasoning.thinking_in(tokens, end)
        if thought.ended:
            del body["require_reasoning"]
        elif not not_again:
            # The server counts the tokens that end the thinking only if it makes all of them.
            tokens = tokens[: len(tokens) - reasoning.begun_end(tokens, end)]
        if not thought.ended and params.custom_params:
            given["custom_params"] = reasoning.with_less_to_think(params.custom_params, thought.tokens)
    _shorten_grammar(message, tokens, thought, given, model, server)
    if params.max_new_tokens is not None:
        given["max_new_tokens"] = params.max_new_tokens - len(tokens)
    counts = penalties.counted(prompt, tokens, server.counts_late)
    if params.frequency_penalty:
        penalties.with_bias(given, ((token, -params.frequency_penalty * n) for token, n in counts.items()))
    approximate, renewed = "", None
    if once := _counted_once(message):
        renewed = penalties.near(given, params, counts, server.caches)
        approximate = f"{once}: {not_again or 'what came before the move counts nearly and not exactly'}"
    last = _let_grammar_end(message, given, len(tokens), model, server)
    if renewed is not None and (given["max_new_tokens"] is None or renewed < given["max_new_tokens"]):
        given["max_new_tokens"], last = renewed, False
    body |= {"input_ids": [*prompt, *tokens], "sampling_params": given}
    return Segment(body, len(tokens), 0 if thought is None else thought.tokens, approximate, last)


def _shorten_grammar(
    message: TokenizedGenerateReqInput,
    tokens: Sequence[int],
    thought: reasoning.ReasoningState | None,
    given: dict[str, Any],
    model: Model,
    server: ServerFacts,
) -> None:
    """Raises NotExpressibleError."""
    params = message.sampling_params
    if not any(name in given for name in GRAMMARS):
        return
    if thought is not None and not reasoning.is_in_grammar(params.custom_params):
        if not thought.ended:
            return  # the grammar has not begun
        tokens = tokens[thought.tokens :]
    if not server.reads_ebnf or params.ebnf_full_assistant:
        raise grammar.NotExpressibleError("its server does not read what is left of its grammar")
    rest = grammar.rest_of(params, model.decode(tokens), dict(server.json_flags))
    for name in GRAMMARS:
        given.pop(name, None)
    given["ebnf"] = rest


def _let_grammar_end(
    message: TokenizedGenerateReqInput, given: dict[str, Any], have: int, model: Model, server: ServerFacts
) -> bool:
    """Put in what is left of ``min_new_tokens``. Returns whether this part goes to the end of the answer.

    A grammar may be complete before, and then allow nothing but the end. A plain server forbids that, too, and ends
    with all its requests. So here the end is only made so unlikely that it comes where nothing else may, and the answer
    needs another part behind ``min_new_tokens``. A server that does not read what is left of a grammar has to make the
    answer in one part, so it is asked as SGLang would be.
    """
    params = message.sampling_params
    least = max(0, params.min_new_tokens - have)
    given.pop("min_new_tokens", None)
    if least and not (server.reads_ebnf and any(name in given for name in GRAMMARS)):
        given["min_new_tokens"] = least
    elif least:
        penalties.with_bias(given, ((end, _LAST_RESORT) for end in (*model.ends, *(params.stop_token_ids or ()))))
        if given["max_new_tokens"] is None or least < given["max_new_tokens"]:
            given["max_new_tokens"] = least
            return False
    return True
