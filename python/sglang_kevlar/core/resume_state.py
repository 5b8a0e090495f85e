"""The state that travels with a request that resumes on another group."""

from __future__ import annotations

from array import array

import msgspec

from sglang_kevlar.core.version_spans import VersionStarts

#: the suffix of a wire id if another group had accepted the request before, or the frontend has held it
MIGRATED_SUFFIX = "+;"
#: ``err_type`` with which a group reports that a request crashes the scheduler (`worker.poison_bisect`)
POISON_ERR_TYPE = "culprit"
#: ``err_type`` of a request that a scheduler has ended because its logits were NaN or infinite
NON_FINITE_LOGITS = "NonFiniteLogits"


class ResumeState(msgspec.Struct, frozen=True, kw_only=True):
    """What another group needs to resume a request after its last token. A request without a token starts again."""

    #: All tokens that the client has, as an array("q"). A list would take 30 times as long to send. The type has no
    #: parameter, because array takes none before Python 3.12.
    output_ids: array  # type: ignore[type-arg]
    #: the cached tokens that were reported to the client; recomputed tokens count neither as cached nor as uncached
    cached_tokens: int = 0
    #: whether the client has the log-probabilities of the prompt, so that they must not be computed or sent again
    input_logprobs_sent: bool = False
    #: with speculative decoding, the histogram of accepted draft tokens per step
    correct_drafts: list[int] = []
    #: the weight versions that have generated ``output_ids``
    versions: VersionStarts = ()
