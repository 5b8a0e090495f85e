"""Seeds and stops of a relayed request. `router.shared.carry_over` adjusts its other sampling parameters.

``params`` is a request of an OpenAI API, or the ``sampling_params`` of ``/generate``, as the client sent it. Only
`is_greedy`, `is_repeatable` and `accepts_seed` tolerate values that a worker would refuse.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from sglang_kevlar.router.shared.carry_over import is_greedy as is_greedy
from sglang_kevlar.router.shared.stop_patterns import StopPatterns
from sglang_kevlar.router.shared.text import REGEX_WINDOW_CHARACTERS, overlap, stop_span
from sglang_kevlar.router.workers.server_info import ServerFacts

#: From 1.0 on, the seeds of a request's ``n`` samples are this far apart.
_SAMPLE_SEED_STRIDE = 0x9E3779B97F4A7C15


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


class Stops:
    """A request's stop strings and ``stop_regex``. A worker misses a match that begins in its prompt."""

    def __init__(
        self, params: Mapping[str, Any], facts: ServerFacts | None = None, trims_patterns: bool = True
    ) -> None:
        """``facts``: of the worker. ``trims_patterns``: False for the Rust server before 1.0.2; see `trim`."""
        self._trims_matches = facts is not None and not facts.is_before_1_0_2
        self.skips_reasoning = self._trims_matches and bool(params.get("ignore_stop_in_reasoning"))
        self._trims_patterns = trims_patterns
        self.strings = _as_list(params.get("stop"))
        self.regexes = StopPatterns(_as_list(params.get("stop_regex")))
        self.keeps_match = bool(params.get("no_stop_trim"))

    def __bool__(self) -> bool:
        return bool(self.strings or self.regexes)

    def partial_length(self, text: str) -> int:
        """How many characters at the end of ``text`` may be the beginning of a stop string."""
        return max((overlap(text, string) for string in self.strings), default=0)

    def match(self, text: str, checked: int) -> str | None:
        """The stop string or pattern that ends ``text``, whose first ``checked`` characters did not stop it."""
        for string in self.strings:
            if string in text[max(0, checked - len(string) + 1) :]:
                return string
        return self.regexes.first_match(text, max(0, checked - REGEX_WINDOW_CHARACTERS), ends_after=checked)

    def trim(self, text: str, matched: str, checked: int = 0) -> str:
        """The final text. Before 1.0.2, SGLang looks for a pattern literally, so the match of a regex usually stays."""
        if self._trims_matches:
            start, end = stop_span(text, checked, matched, matched not in self.strings) or (len(text), len(text))
            return text[:end] if self.keeps_match else text[:start]
        if not self._trims_patterns and matched not in self.strings:
            return text
        before, found, _ = text.partition(matched)
        return before + found if self.keeps_match else before


def _as_list(value: str | Sequence[str] | None) -> list[str]:
    return [one for one in ([value] if isinstance(value, str) else value or ()) if one]
