"""What becomes of a request when its group is lost: the one list of what may go on elsewhere.

`Journal.fate` says it of a request that runs, and docs/limits.md tells users.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Protocol


class RecoveryMode(StrEnum):
    #: The moved answer is the one that the client would have got: in float32, and in half precision where its KV is
    #: found.
    EXACTLY = "continued exactly"
    #: The answer goes on behind the last delivered token, and its KV is always computed again, never copied from
    #: another group. In half precision a near-tie may fall the other way.
    AGAIN = "continued by computing again"
    #: The client has nothing of the answer yet, so another group begins it anew.
    FROM_START = "run again from its start"
    #: The request ends as it would with SGLang, but with a message that says so.
    ERROR = "ends with a clear error"


@dataclass(frozen=True)
class ModelFacts:
    """What of a model decides whether its answers go on."""

    is_diffusion: bool = False
    #: whether an encoder's state lies beside the KV. Such a model may go on all the same; nobody has tried.
    has_encoder: bool = False


class SamplingParams(Protocol):
    beam_width: int | None


class GenerateRequest(Protocol):
    """What counts of upstream's message."""

    session_params: object
    input_embeds: object
    positional_embed_overrides: object
    return_hidden_states: object
    sampling_params: SamplingParams
    mm_inputs: object


#: Requests with which no other group goes on once their client has a token, and why.
_LEFT_BEHIND: tuple[tuple[str, Callable[[GenerateRequest, ModelFacts], bool]], ...] = (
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
    ("a diffusion model does not go on behind delivered tokens", lambda _, model: model.is_diffusion),
    (
        "its encoder's state was in the lost group",
        lambda r, model: model.has_encoder and r.mm_inputs is not None,
    ),
)


#: What a plain SGLang server does not share with another one: fields of requests that ask for it. With these, too, no
#: other server goes on once their client has a token. `router.external.continuation` decides about all other requests
#: there.
NOT_RESUMABLE_ON_EXTERNAL_WORKER = (
    "return_hidden_states",
    "return_routed_experts",
    "return_indexer_topk",
    "return_sampling_mask",
)


def non_resumable_reason(request: GenerateRequest, model: ModelFacts = ModelFacts()) -> str | None:
    """Why no other group could go on with a request that generates, as half a sentence; None if one could."""
    return next((why for why, applies in _LEFT_BEHIND if applies(request, model)), None)
