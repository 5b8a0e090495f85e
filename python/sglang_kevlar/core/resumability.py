"""What happens to a request when its group is lost: the one list of what can be resumed.

`Journal.recovery_mode` applies it to a running request, and docs/reference/limits.md tells users.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol


class RecoveryMode(StrEnum):
    #: The response equals a failure-free one: in float32, and in half precision if its KV is found.
    EXACT = "continued exactly"
    #: The request resumes after its last delivered token, and its KV is always recomputed, never copied from another
    #: group. In half precision a near-tie may fall the other way.
    RECOMPUTED = "continued by recomputation"
    #: The client has no output yet, so another group starts the request again.
    FROM_START = "run again from its start"
    #: The request ends as it would with SGLang, but with a message that says so.
    ERROR = "ends with a clear error"


@dataclass(frozen=True)
class ModelFacts:
    """The properties of a model that decide whether its requests can be resumed."""

    is_diffusion: bool = False
    #: whether an encoder's state lies beside the KV. Such a model might resume all the same; that is untested.
    has_encoder: bool = False


class SamplingParams(Protocol):
    beam_width: int | None


class GenerateRequest(Protocol):
    """The fields of SGLang's message that matter here."""

    session_params: object
    input_embeds: object
    positional_embed_overrides: object
    return_hidden_states: object
    sampling_params: SamplingParams
    mm_inputs: object


#: Requests that no other group can resume once their client has a token, and why.
_NOT_RESUMABLE: tuple[tuple[str, Callable[[GenerateRequest, ModelFacts], bool]], ...] = (
    ("it belongs to a session, whose state was in the lost group", lambda r, _: r.session_params is not None),
    (
        "input embeddings cannot be combined with generated tokens in one prefill",
        lambda r, _: r.input_embeds is not None,
    ),
    ("embedding overrides are not carried over", lambda r, _: r.positional_embed_overrides is not None),
    (
        "beam search keeps unsent hypotheses in the scheduler",
        lambda r, _: (r.sampling_params.beam_width or 1) > 1,
    ),
    (
        "hidden states of the delivered tokens were in the lost group",
        lambda r, _: r.return_hidden_states is True,
    ),
    ("a diffusion model cannot resume after delivered tokens", lambda _, model: model.is_diffusion),
    (
        "its encoder's state was in the lost group",
        lambda r, model: model.has_encoder and r.mm_inputs is not None,
    ),
)


#: Request fields that ask for state which an external worker does not share with another one. Such requests cannot
#: resume there either once their client has a token. `router.token_mode.resume.continuation` decides about all others.
NOT_RESUMABLE_ON_EXTERNAL_WORKER = (
    "return_hidden_states",
    "return_routed_experts",
    "return_indexer_topk",
    "return_sampling_mask",
)


def non_resumable_reason(request: GenerateRequest, model: ModelFacts = ModelFacts()) -> str | None:
    """Why no other group could resume this generation request, as a clause; None if one could."""
    return next((why for why, applies in _NOT_RESUMABLE if applies(request, model)), None)
