"""Carries sampling parameters over to a worker that gets the delivered tokens as part of its prompt.

``params`` is a request of an OpenAI API, or the ``sampling_params`` of ``/generate``, as the client sent it. Only
`is_greedy`, `is_repeatable`, `accepts_seed` and `inexact_parameter` tolerate values that a worker would refuse.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from sglang_kevlar.core import request_fields
from sglang_kevlar.router.shared import penalties
from sglang_kevlar.router.shared.stop_patterns import StopPatterns
from sglang_kevlar.router.workers.server_info import ServerFacts

#: SGLang samples greedily below this temperature.
_GREEDY_TEMPERATURE = 1e-6
#: From 1.0 on, the seeds of a request's ``n`` samples are this far apart.
_SAMPLE_SEED_STRIDE = 0x9E3779B97F4A7C15
_MAX_TOKENS_FIELDS = ("max_new_tokens", "max_tokens", "max_completion_tokens")
_MIN_TOKENS_FIELDS = ("min_new_tokens", "min_tokens")


def is_greedy(params: Mapping[str, Any]) -> bool:
    temperature = params.get("temperature")
    return params.get("top_k") == 1 or (isinstance(temperature, int | float) and temperature < _GREEDY_TEMPERATURE)


def is_repeatable(params: Mapping[str, Any], facts: ServerFacts, seed_field: str = "seed") -> bool:
    """Whether a replay should sample the same tokens. With deterministic inference SGLang has a default seed."""
    has_seed = params.get(seed_field) is not None or bool(facts.info.get("enable_deterministic_inference"))
    return is_greedy(params) or (facts.obeys_seeds and has_seed)


def accepts_seed(params: Mapping[str, Any], facts: ServerFacts, seed_field: str = "seed") -> bool:
    """Whether the request is not repeatable, and a seed from the router would change that."""
    return facts.obeys_seeds and not is_repeatable(params, facts, seed_field)


def new_seed() -> int:
    return secrets.randbits(62)


def seed_of_sample(seed: int, sample: int, facts: ServerFacts) -> int:
    """The seed with which a request with ``n`` = 1 repeats one of the ``n`` samples of a request with ``seed``."""
    if facts.is_before_1_0:
        return seed
    return (seed + sample * _SAMPLE_SEED_STRIDE + 2**63) % 2**64 - 2**63


def inexact_parameter(params: Mapping[str, Any], facts: ServerFacts) -> str:
    """The name of a parameter that only a replay resumes exactly, or an empty string."""
    return request_fields.needing_history(params.get, facts.info, is_greedy(params))


def carry_penalties(
    params: dict[str, Any], prompt: Sequence[int], tokens: Sequence[int], facts: ServerFacts, can_refresh: bool = False
) -> int | None:
    """Add the penalties for the delivered ``tokens`` to ``params``, as ``logit_bias``.

    ``can_refresh``: whether the caller can split the rest of the response into several requests, which approximates a
    presence penalty better. Returns after how many tokens the next request is due, or None for never.
    """
    counts = penalties.counted(prompt, tokens, facts.counts_late)
    penalties.add_frequency_bias(params, float(params.get("frequency_penalty") or 0), counts)
    if not inexact_parameter(params, facts):
        return None
    values = SimpleNamespace(
        presence_penalty=float(params.get("presence_penalty") or 0),
        repetition_penalty=float(params.get("repetition_penalty") or 1),
    )
    return penalties.near(params, values, counts, can_refresh and facts.caches)


def reduce_token_limits(params: dict[str, Any], generated: int) -> None:
    """Subtract ``generated`` tokens from the limits in ``params``. The caller must fill in a default limit first.

    A maximum may become 0, which the OpenAI APIs refuse: the response is then complete.
    """
    for name in (*_MAX_TOKENS_FIELDS, *_MIN_TOKENS_FIELDS):
        if params.get(name) is not None:
            params[name] = max(0, int(params[name]) - generated)


class Stops:
    """A request's stop strings and ``stop_regex``. A worker misses a match that begins in its prompt."""

    #: A ``stop_regex`` match is searched within this many characters on either side of a failover.
    REGEX_WINDOW_CHARACTERS = 1024

    def __init__(self, params: Mapping[str, Any], trims_patterns: bool = True) -> None:
        """``trims_patterns``: False for the Rust server; see `trim`."""
        self._trims_patterns = trims_patterns
        self.strings = _as_list(params.get("stop"))
        self.regexes = StopPatterns(_as_list(params.get("stop_regex")))
        self.keeps_match = bool(params.get("no_stop_trim"))

    def __bool__(self) -> bool:
        return bool(self.strings or self.regexes)

    def partial_length(self, text: str) -> int:
        """How many characters at the end of ``text`` may be the beginning of a stop string."""
        return max((_overlap(text, string) for string in self.strings), default=0)

    def match(self, text: str, checked: int) -> str | None:
        """The stop string or pattern that ends ``text``, whose first ``checked`` characters did not stop it."""
        for string in self.strings:
            if string in text[max(0, checked - len(string) + 1) :]:
                return string
        return self.regexes.first_match(text, max(0, checked - self.REGEX_WINDOW_CHARACTERS), ends_after=checked)

    def trim(self, text: str, matched: str) -> str:
        """The final text. Like SGLang, this looks for a pattern literally, so the match of a regex usually stays."""
        if not self._trims_patterns and matched not in self.strings:
            return text
        before, found, _ = text.partition(matched)
        return before + found if self.keeps_match else before


def _as_list(value: str | Sequence[str] | None) -> list[str]:
    return [one for one in ([value] if isinstance(value, str) else value or ()) if one]


def _overlap(text: str, string: str) -> int:
    """The length of the longest end of ``text`` that is a proper prefix of ``string``."""
    tail = text[max(0, len(text) - len(string) + 1) :]
    at = tail.find(string[0])
    while at >= 0 and not string.startswith(tail[at:]):
        at = tail.find(string[0], at + 1)
    return 0 if at < 0 else len(tail) - at
