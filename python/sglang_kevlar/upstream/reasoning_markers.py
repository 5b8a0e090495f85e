"""Reads from SGLang's reasoning parser which tokens start and end a response's reasoning."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.upstream.releases import SUPPORTED, tested_version


@dataclass(frozen=True)
class Markers:
    """The token sequences beside the end marker by which SGLang follows reasoning. Empty before SGLang 1.0.2."""

    #: With this a model opens its reasoning itself.
    start: Sequence[int] = ()
    #: Whether SGLang looks for `start` in a request that says nothing about reasoning.
    opens_unasked: bool = False
    #: These end the reasoning, and are no part of it.
    early_ends: Sequence[Sequence[int]] = ()
    #: These do so only in a request that ignores its stops during reasoning.
    implicit_ends: Sequence[Sequence[int]] = ()

    @classmethod
    def of(cls, detector: Any, tokenizer: Any) -> Markers:
        """``detector``: that of SGLang's reasoning parser."""
        if SUPPORTED.index(tested_version()) < SUPPORTED.index("1.0.2"):
            return cls()
        own_start = detector.get_self_opened_think_start_token_ids(tokenizer)
        lookahead = detector.get_think_end_lookahead_id(tokenizer)
        if hasattr(detector, "get_think_implicit_end_tokens"):
            optional = detector.get_optional_think_start_token_id(tokenizer)
            start = () if optional is None else [optional]
            implicit = [marker for marker, _ in detector.get_think_implicit_end_tokens()]
        else:  # the detector of a response template
            start = detector.get_think_start_token_ids(tokenizer) or ()
            implicit = [detector.tool_start_token]
        return cls(
            start=own_start or start,
            opens_unasked=bool(own_start),
            early_ends=() if lookahead is None else [[lookahead]],
            implicit_ends=[tokenizer.encode(marker, add_special_tokens=False) for marker in implicit if marker],
        )
