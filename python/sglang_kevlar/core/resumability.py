"""What happens to a request when its group is lost: what can be resumed, by its model and `request_fields`.

`Journal.is_migratable` applies that to a running request, and docs/reference/limits.md tells users.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Any

from sglang_kevlar.core import request_fields


class RecoveryMode(StrEnum):
    #: The response equals a failure-free one: in float32, and in half precision if its KV is found.
    EXACT = "continued exactly"
    #: The request resumes after its last delivered token, and its KV is always recomputed, never copied from another
    #: group. In half precision a near-tie may fall the other way.
    RECOMPUTED = "continued by recomputation"
    #: As `EXACT`, but SGLang computes the recomputed tokens in another way than it has decoded them.
    APPROXIMATE = "continued, marked approximate"
    #: The request ends as it would with SGLang, but with a message that says so.
    ERROR = "ends with a clear error"


class ResumeKind(IntEnum):
    """What a running request risks if it migrates now, the least first."""

    EXACT = 0
    #: The rest of the response may differ, and is then marked.
    APPROXIMATE = 1
    #: Its client has nothing yet, and its work is lost.
    RESTART = 2
    #: Its delivered tokens have to be generated again and match, or it cannot resume at all.
    UNSAFE = 3


@dataclass(frozen=True)
class ModelFacts:
    """The properties of a model that decide whether its requests can be resumed."""

    is_diffusion: bool = False
    #: whether an encoder's state lies beside the KV. Such a model might resume all the same; that is untested.
    has_encoder: bool = False


def non_resumable_reason(request: Any, model: ModelFacts = ModelFacts()) -> str | None:
    """Why no other group could resume this tokenized generation request, as a clause; None if one could."""
    if reason := request_fields.server_error(request_fields.lookup_in(request)):
        return reason
    if model.is_diffusion:
        return "a diffusion model cannot resume after delivered tokens"
    if model.has_encoder and request.mm_inputs is not None:
        return "its encoder's state was in the lost group"
    return None
