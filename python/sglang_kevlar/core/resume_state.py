"""What travels with a request that continues on another group."""

from __future__ import annotations

from array import array

import msgspec

#: the wire id of a request ends like this if another group had accepted the request before
MOVED = "+;"
#: the type of the error with which a group tells that a request ends the scheduler that computes it
POISON_ERR_TYPE = "culprit"
#: ``err_type`` of a request that a scheduler has ended because its logits were NaN or infinite
NON_FINITE_LOGITS = "NonFiniteLogits"


class ResumeState(msgspec.Struct, frozen=True, kw_only=True):
    """What another group needs to continue a request behind its last token.
    A request without a token simply starts again."""

    #: All tokens that the client has, as an array("q"). A list would take 30 times as long to send. The type has no
    #: parameter, because array takes none before Python 3.12.
    output_ids: array  # type: ignore[type-arg]
    #: how many cached tokens were reported to the client;
    #: what is computed again counts neither as cached nor as uncached
    cached_tokens: int = 0
    #: whether the client has the log-probabilities of the prompt, so that they must not be computed or sent again
    input_logprobs_sent: bool = False
    #: with speculative decoding, in how many steps 0, 1, 2 and so on drafts were right
    correct_drafts: list[int] = []
