"""Carries a request's sampling parameters over to a worker that gets the delivered tokens as part of its prompt.

A worker counts only the tokens that it has generated itself: for limits, for penalties and for a thinking budget.
`core.request_fields` says what each field counts. `carry_over` adjusts those fields, and names the ones for which that
is not exact. Both router modes call it, on every route.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.request_fields import THINKING_BUDGET, Counts
from sglang_kevlar.router.shared import penalties

#: SGLang samples greedily below this temperature.
_GREEDY_TEMPERATURE = 1e-6
#: A worker's thinking budget for requests without their own.
_DEFAULT_BUDGET = "SGLANG_MAX_THINK_TOKENS"
#: With these reasoning parsers, a worker counts reasoning only from a start marker that it has generated itself.
_OPTIONAL_REASONING = ("mistral",)


class WorkerFacts(Protocol):
    """The part of `router.workers.server_info.ServerFacts` that decides what a worker counts."""

    @property
    def info(self) -> Mapping[str, Any]: ...

    @property
    def environment(self) -> Mapping[str, str] | None: ...

    @property
    def counts_late(self) -> bool: ...

    @property
    def caches(self) -> bool: ...


class History(NamedTuple):
    """The prompt of the next request: that of the client, and then the first tokens of the response."""

    prompt: Sequence[int]
    tokens: Sequence[int]
    #: whether all of `tokens` are reasoning, which the next request continues
    is_reasoning: bool = False
    #: how many tokens the worker makes of them, if it gets their text
    token_count: int | None = None


class CarriedOver(NamedTuple):
    params: dict[str, Any]
    #: the names of the fields that are not carried over exactly; empty if all are
    inexact: str
    #: after how many tokens the caller should carry the parameters over again; None for never
    refresh_after: int | None

    @property
    def why_approximate(self) -> str:
        """A clause for the client; empty if the parameters are exact."""
        return self.inexact and f"{self.inexact}: tokens from before the failover count only approximately"


def carry_over(
    params: Mapping[str, Any],
    history: History,
    facts: WorkerFacts,
    request: Mapping[str, Any] = {},
    *,
    unlisted: str = "",
    can_refresh: bool = False,
    in_token_mode: bool = False,
) -> CarriedOver:
    """The parameters with which the worker of ``facts`` generates what follows ``history``.

    ``params``: a request of an OpenAI API, or the ``sampling_params`` of ``/generate``, that a worker has accepted. The
    caller must fill in a default limit. A maximum may become 0, which the OpenAI APIs refuse: the response is complete.
    ``request``: the other fields of a request to ``/generate``. ``unlisted``: see `request_fields.first_unlisted`.
    ``can_refresh``: whether the caller can split the rest into several requests, which approximates a presence penalty
    better.
    """
    rest, fields = dict(params), {**request, **params}
    generated = len(history.tokens) if history.token_count is None else history.token_count
    for name in request_fields.counting(Counts.OUTPUT_TOKENS):
        if params.get(name) is not None:
            rest[name] = max(0, int(params[name]) - generated)

    occurrences = penalties.counted(history.prompt, history.tokens, facts.counts_late)
    for name in request_fields.counting(Counts.OCCURRENCES):
        penalties.add_frequency_bias(rest, float(params.get(name) or 0), occurrences)
    refresh_after = penalties.near(rest, occurrences, can_refresh and facts.caches)

    if history.is_reasoning and (budget := thinking_budget(fields, facts)) is not None:
        remaining = max(0, budget - generated)
        rest["custom_params"] = {**(params.get("custom_params") or {}), THINKING_BUDGET: remaining}

    inexact = inexact_fields(fields, facts, history.is_reasoning, in_token_mode)
    return CarriedOver(rest, ", ".join(filter(None, (inexact, unlisted))), refresh_after)


def inexact_fields(
    fields: Mapping[str, Any], facts: WorkerFacts, is_reasoning: bool = False, in_token_mode: bool = False
) -> str:
    """The fields and worker flags with which only a replay is exact, or an empty string. Tolerates invalid values.

    ``fields``: those of a request and of its sampling parameters. ``is_reasoning``: see `History`.
    """
    names = request_fields.needing_history(fields.get, facts.info, is_greedy(fields), in_token_mode)
    if facts.info.get("enable_decoder_swa_bounded_replay"):  # a prefill then approximates what was decoded
        names.append("--enable-decoder-swa-bounded-replay")
    is_clover = facts.info.get("speculative_algorithm") == "CLOVER"
    if is_clover and facts.info.get("speculative_clover_accept_rule") != "exact":  # the tokens depend on the drafts
        names.append("--speculative-algorithm CLOVER")
    if is_reasoning and facts.info.get("enable_strict_thinking"):
        if _own_budget(fields) is None and facts.environment is None:
            names.append(f"{_DEFAULT_BUDGET} (if the worker has it)")
        elif facts.info.get("reasoning_parser") in _OPTIONAL_REASONING and thinking_budget(fields, facts) is not None:
            names.append(THINKING_BUDGET)
    return ", ".join(names)


def thinking_budget(fields: Mapping[str, Any], facts: WorkerFacts) -> int | None:
    """After how many generated tokens the worker ends the reasoning; None if it has no such limit, or hides it."""
    is_strict = facts.info.get("enable_strict_thinking")
    if fields.get("custom_logit_processor") and not is_strict:
        return None  # SGLang's processors for a budget count the reasoning in the prompt too
    budget = _own_budget(fields)
    if budget is None and is_strict:
        budget = int((facts.environment or {}).get(_DEFAULT_BUDGET, -1))
    return None if budget is None or budget < 0 else budget


def all_reasons(*clauses: str) -> str:
    """One reason for a response that is approximate for each of these. Empty ones are left out."""
    return "; ".join(filter(None, clauses))


def is_greedy(params: Mapping[str, Any]) -> bool:
    """Tolerates invalid values."""
    temperature = params.get("temperature")
    return params.get("top_k") == 1 or (isinstance(temperature, int | float) and temperature < _GREEDY_TEMPERATURE)


def _own_budget(fields: Mapping[str, Any]) -> int | None:
    """Negative if the request turns the worker's default off."""
    custom_params = fields.get("custom_params")
    budget = custom_params.get(THINKING_BUDGET) if isinstance(custom_params, dict) else None
    return budget if isinstance(budget, int) else None
