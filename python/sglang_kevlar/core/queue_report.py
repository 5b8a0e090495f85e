"""What a scheduler knows about its queue and its KV pool. Ours report it; for an external worker the router polls."""

from __future__ import annotations

from typing import NamedTuple

#: SGLang's defaults. It admits a request if the pool has KV for its context and for its remaining output, of which at
#: most so many tokens count. The output of running requests counts with a ratio, which falls with each decode step.
MAX_RESERVED_TOKENS = 4096
FIRST_NEW_TOKEN_RATIO, LAST_NEW_TOKEN_RATIO, RATIO_DECAY_STEPS = 0.7, 0.098, 600


class RankReport(NamedTuple):
    """The scheduler of one DP rank, including the requests of other frontends and clients."""

    running: int
    queued: int
    #: the KV that no running request uses; None if that is unknown
    free_tokens: int | None
    new_token_ratio: float = FIRST_NEW_TOKEN_RATIO
    #: whether a chunked prefill keeps it from starting other requests
    is_prefilling: bool = False
    max_reserved_tokens: int = MAX_RESERVED_TOKENS


def new_token_ratio_after(decode_steps: float) -> float:
    """SGLang's ratio so many steps after the scheduler was idle, unless it has retracted a request since."""
    decay = (FIRST_NEW_TOKEN_RATIO - LAST_NEW_TOKEN_RATIO) * decode_steps / RATIO_DECAY_STEPS
    return max(LAST_NEW_TOKEN_RATIO, FIRST_NEW_TOKEN_RATIO - decay)
