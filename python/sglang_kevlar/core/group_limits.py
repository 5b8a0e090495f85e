"""The limits on a request's length that a group reports."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

#: SGLang keeps this much of the context free of prompts.
PROMPT_MARGIN_TOKENS = 6


class GroupLimits(NamedTuple):
    """In tokens, under SGLang's names. They are ordered by the longest prompt."""

    max_req_input_len: int
    #: prompt and output together
    max_req_len: int
    max_total_num_tokens: int

    @classmethod
    def reported_in(cls, info: Mapping[str, Any]) -> GroupLimits:
        """``info``: a scheduler's ready message, or a worker's ``/server_info``."""
        if not isinstance(prompt := info.get("max_req_input_len"), int):
            return UNLIMITED
        # An external worker of SGLang 0.5 reports only the limit of prompts.
        total = info.get("max_req_len") or prompt + PROMPT_MARGIN_TOKENS
        return cls(prompt, total, info.get("max_total_num_tokens") or total)


#: of a group that has not reported any limits
UNLIMITED = GroupLimits(sys.maxsize, sys.maxsize, sys.maxsize)
