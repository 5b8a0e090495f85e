"""Ends a request that keeps the scheduler from the others for too long, by its grammar or its ``stop_regex``.

After each token, the scheduler moves the grammar on and asks which tokens may come next. If a text can be read in many
ways, as with ``(a*)*(a*)*b``, the time for that grows with the length of the text, from nothing to seconds. The
scheduler also looks for stop expressions in the whole answer. For some of them the time doubles with each character:
``(\\w+\\s*)+:`` takes minutes for a sentence without a colon.

The time differs from rank to rank, but all ranks of a group have to end a request after the same token.
"""

from __future__ import annotations

import math
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

import torch.distributed as dist
from sglang.srt.constrained.reasoner_grammar_backend import ReasonerGrammarObject
from sglang.srt.managers.schedule_batch import FINISH_ABORT, Req

#: how many comparisons are kept for ranks that come later
_KEPT = 1000
_comparisons: deque[str] = deque()


class Limit(NamedTuple):
    """Seconds of CPU time that a request may take for one purpose."""

    #: after one token; more than a tenth of that is compared with other ranks, of which none is ten times as fast
    at_once: float
    #: after all tokens that took more than a third of `at_once`
    in_all: float


def is_too_slow(req: Req, purpose: str, took: float, limit: Limit, cut_off: bool = False) -> bool:
    """Whether to end the request, which ``took`` so long for its last token, on all ranks.

    ``cut_off``: it would have taken longer.
    """
    if took <= limit.at_once / 10:
        return False
    too_slow = cut_off
    if took > limit.at_once / 3:
        seconds: dict[str, float] = req.__dict__.setdefault("kevlar_slow_seconds", {})
        seconds[purpose] = seconds.get(purpose, 0.0) + took
        too_slow |= seconds[purpose] > limit.in_all
    if dist.is_initialized() and dist.get_world_size() > 1:
        too_slow = _first_to_say(f"kevlar/{purpose}/{req.rid}/{len(req.output_ids)}", too_slow)
    return too_slow


def reason(message: str) -> FINISH_ABORT:
    """Why a request has ended that was too slow: the client has asked for it."""
    return FINISH_ABORT(message, HTTPStatus.BAD_REQUEST, "BadRequestError")


def _first_to_say(key: str, too_slow: bool) -> bool:
    """What the first rank that asked for this ``key`` has said."""
    store = dist.distributed_c10d._get_default_store()
    said: bytes = store.compare_set(key, "", "too slow" if too_slow else "in time")
    _comparisons.append(key)
    if len(_comparisons) > _KEPT:
        store.delete_key(_comparisons.popleft())
    return said == b"too slow"


# --- grammars

#: A large grammar may take a tenth of a second for a token. So a request is ended for what it takes in all.
OF_GRAMMAR = Limit(at_once=0.15, in_all=10.0)

_PARAMETERS = ("json_schema", "regex", "ebnf", "structural_tag")


def measure_grammar(original: Callable[..., Any], grammar: Any, *args: Any, **options: Any) -> Any:
    """The hook that runs in place of ``XGrammarGrammar.accept_token`` and ``fill_vocab_mask``."""
    began = time.thread_time()
    try:
        return original(grammar, *args, **options)
    finally:
        grammar.kevlar_took = grammar.__dict__.get("kevlar_took", 0.0) + time.thread_time() - began


def end_slow_grammar(_: Any, _processor: Any, req: Req, _tokens: Any) -> None:
    """The hook that runs after ``SchedulerBatchResultProcessor._accept_grammar_tokens``."""
    grammar = req.grammar
    if isinstance(grammar, ReasonerGrammarObject):  # waits for the end of reasoning, and may wrap another grammar
        grammar = grammar.grammar or grammar
    took = grammar.__dict__.pop("kevlar_took", 0.0)
    if is_too_slow(req, "grammar", took, OF_GRAMMAR) and req.to_finish is None:
        req.to_finish = reason(
            f"The {grammar_of(req)} of this request takes too much time: its text can be read in too many ways."
        )


def grammar_of(req: Req) -> str:
    """The grammar of a request, with the name of the parameter that it came in. Reasoning has one without."""
    names = [name for name in _PARAMETERS if getattr(req.sampling_params, name)]
    return f"grammar ({names[0]})" if names else "grammar"


# --- stop expressions

#: An ordinary expression takes less than a thousandth of that for a long answer.
OF_STOP_REGEX = Limit(at_once=0.05, in_all=0.5)

_until = math.inf


class _TooSlowError(Exception):
    """The timer has interrupted what ran."""


def check_stop_regex(original: Callable[[Req, int], bool], req: Req, new_accepted_len: int = 1) -> bool:
    """The hook that runs in place of ``Req._check_str_based_finish``. Returns whether the request has ended."""
    if not req.sampling_params.stop_regex_strs:
        return original(req, new_accepted_len)
    found = None
    for _ in range(2):  # something else may have taken the time, such as Python's collection of garbage
        began = time.thread_time()
        found = _within(OF_STOP_REGEX.at_once, lambda: original(req, new_accepted_len))
        took = time.thread_time() - began
        if found is not None:
            break
        req.finished_reason = req.finished_len = None
    if is_too_slow(req, "stop_regex", took, OF_STOP_REGEX, cut_off=found is None):
        expressions = ", ".join(map(repr, req.sampling_params.stop_regex_strs))[:300]
        req.finished_reason = reason(f"It takes too long to look for the stop_regex of this request: {expressions}.")
        req.finished_len = len(req.output_ids)
        return True
    return original(req, new_accepted_len) if found is None else found


def _within(seconds: float, call: Callable[[], bool]) -> bool | None:
    """What ``call`` returns, or None if it takes more CPU time than that.

    Python's ``re`` cannot be asked to stop, but it lets handlers of signals run, and ends if one of them raises an
    error. So there is a timer, whose signal does that. It costs some microseconds.
    """
    global _until
    if threading.current_thread() is not threading.main_thread():
        return call()  # no signal arrives here
    if signal.getsignal(signal.SIGALRM) is not _interrupt:
        signal.signal(signal.SIGALRM, _interrupt)
    try:
        _until = time.thread_time() + seconds
        signal.setitimer(signal.ITIMER_REAL, seconds, seconds / 10)
        found = call()
        _until = math.inf
        return found
    except _TooSlowError:
        return None
    finally:
        _until = math.inf
        signal.setitimer(signal.ITIMER_REAL, 0)


def _interrupt(*_: object) -> None:
    # The signal may come late, and this process may have had no CPU since the timer began.
    if time.thread_time() > _until:
        raise _TooSlowError
