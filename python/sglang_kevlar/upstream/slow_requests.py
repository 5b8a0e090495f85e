"""Aborts a request whose grammar or ``stop_regex`` blocks the scheduler for too long.

After each token, the scheduler advances the grammar and computes the mask of allowed tokens. With an ambiguous grammar
such as ``(a*)*(a*)*b``, that time grows with the length of the text, up to seconds. The scheduler also searches the
whole output for stop expressions, and some backtrack exponentially: ``(\\w+\\s*)+:`` takes minutes for a sentence
without a colon.

The measured time differs between ranks, but all ranks of a group must abort a request after the same token.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

import torch.distributed as dist
from sglang.srt.constrained.reasoner_grammar_backend import ReasonerGrammarObject
from sglang.srt.managers.schedule_batch import FINISH_ABORT, Req

from sglang_kevlar.core import clock
from sglang_kevlar.upstream.cpu_timeout import call_with_timeout

#: Number of decisions that stay in the store for ranks that lag behind.
_MAX_DECISIONS = 1000
_decision_keys: deque[str] = deque()


class Limit(NamedTuple):
    """The CPU time, in seconds, that a request may use for one purpose."""

    #: For one token. Above a tenth of this, the ranks agree on a decision; no rank is assumed ten times as fast.
    per_token_s: float
    #: In total, over all tokens that took more than a third of `per_token_s`.
    total_s: float


def is_too_slow(req: Req, purpose: str, took: float, limit: Limit, cut_off: bool = False) -> bool:
    """Whether to abort the request, whose last token ``took`` this many seconds. All ranks get the same result.

    ``cut_off``: the work was interrupted, and would have taken longer.
    """
    if took <= limit.per_token_s / 10:
        return False
    too_slow = cut_off
    if took > limit.per_token_s / 3:
        seconds: dict[str, float] = req.__dict__.setdefault("kevlar_slow_seconds", {})
        seconds[purpose] = seconds.get(purpose, 0.0) + took
        too_slow |= seconds[purpose] > limit.total_s
    if dist.is_initialized() and dist.get_world_size() > 1:
        too_slow = _agree_across_ranks(f"kevlar/{purpose}/{req.rid}/{len(req.output_ids)}", too_slow)
    return too_slow


def reason(message: str) -> FINISH_ABORT:
    """The finish reason of a request that was too slow. It is a client error."""
    return FINISH_ABORT(message, HTTPStatus.BAD_REQUEST, "BadRequestError")


def _agree_across_ranks(key: str, too_slow: bool) -> bool:
    """Agree on a decision: the first rank to write this ``key`` to the distributed store wins."""
    store = dist.distributed_c10d._get_default_store()
    decision: bytes = store.compare_set(key, "", "too slow" if too_slow else "in time")
    _decision_keys.append(key)
    if len(_decision_keys) > _MAX_DECISIONS:
        store.delete_key(_decision_keys.popleft())
    return decision == b"too slow"


# --- grammars

#: A large grammar may take a tenth of a second for one token, so only the total time aborts a request.
GRAMMAR_LIMIT = Limit(per_token_s=0.15, total_s=10.0)

_PARAMETERS = ("json_schema", "regex", "ebnf", "structural_tag")


def measure_grammar(original: Callable[..., Any], grammar: Any, *args: Any, **options: Any) -> Any:
    """The hook around ``XGrammarGrammar.accept_token`` and ``fill_vocab_mask``."""
    began = time.thread_time()
    try:
        return original(grammar, *args, **options)
    finally:
        grammar.kevlar_took = grammar.__dict__.get("kevlar_took", 0.0) + time.thread_time() - began


def measure_grammars(original: Callable[..., None], first: Any, entries: list[Any], vocab_mask: Any) -> None:
    """The hook around ``XGrammarGrammar.fill_vocab_mask_batched``, which fills the masks of a large batch in threads.

    That does not tell which grammar is slow. So a slow batch is filled again one by one, in the same step, because
    every rank has to measure a token at which another rank may abort. It is filled that way until it is fast again.
    """
    slow_s = GRAMMAR_LIMIT.per_token_s / 10
    if not vars(first).get("kevlar_leads_slow_batch"):
        began = clock.monotonic()
        original(first, entries, vocab_mask)
        if clock.monotonic() - began <= slow_s:
            return
    began = time.thread_time()
    for entry in entries:
        entry.grammar.fill_vocab_mask(vocab_mask, entry.row)
    first.kevlar_leads_slow_batch = time.thread_time() - began > slow_s


def end_slow_grammar(_: Any, _processor: Any, req: Req, _tokens: Any) -> None:
    """The hook that runs after ``SchedulerBatchResultProcessor._accept_grammar_tokens``."""
    grammar = req.grammar
    if isinstance(grammar, ReasonerGrammarObject):  # waits for the end of reasoning, and may wrap another grammar
        grammar = grammar.grammar or grammar
    took = grammar.__dict__.pop("kevlar_took", 0.0)
    if is_too_slow(req, "grammar", took, GRAMMAR_LIMIT) and req.to_finish is None:
        req.to_finish = reason(
            f"The {grammar_of(req)} of this request takes too much time: it can parse its text in too many ways."
        )


def grammar_of(req: Req) -> str:
    """Describe a request's grammar, with the parameter that supplied it. A reasoning grammar has no parameter."""
    names = [name for name in _PARAMETERS if getattr(req.sampling_params, name)]
    return f"grammar ({names[0]})" if names else "grammar"


# --- stop expressions

#: An ordinary expression takes less than a thousandth of this for a long output.
STOP_REGEX_LIMIT = Limit(per_token_s=0.05, total_s=0.5)


def check_stop_regex(original: Callable[[Req, int], bool], req: Req, new_accepted_len: int = 1) -> bool:
    """The hook around ``Req._check_str_based_finish``. Returns whether the request has finished."""
    found = None
    for _ in range(2):  # retry once: something else, such as garbage collection, may have used the time
        began = time.thread_time()
        found = call_with_timeout(STOP_REGEX_LIMIT.per_token_s, lambda: original(req, new_accepted_len))
        took = time.thread_time() - began
        if found is not None:
            break
        req.finished_reason = req.finished_len = None
    if is_too_slow(req, "stop_regex", took, STOP_REGEX_LIMIT, cut_off=found is None):
        expressions = ", ".join(map(repr, req.sampling_params.stop_regex_strs))[:300]
        req.finished_reason = reason(f"Matching the stop_regex of this request takes too long: {expressions}.")
        req.finished_len = len(req.output_ids)
        return True
    return original(req, new_accepted_len) if found is None else found
