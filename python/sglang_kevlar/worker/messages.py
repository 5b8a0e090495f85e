"""Messages about requests that a frontend and a scheduler send each other, in addition to SGLang's own."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter
from typing import Any

from sglang.srt.managers import io_struct
from sglang.srt.managers.io_struct import BaseReq, TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.core.recovery import RESET
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX, ResumeState
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport

#: A scheduler queues these requests and runs them in forward passes; it handles all other messages at once. A frontend
#: sends the requests of a batch one by one.
REQUESTS = (TokenizedGenerateReqInput, TokenizedEmbeddingReqInput)
#: SGLang's requests that update the weights
WEIGHT_UPDATES = (
    io_struct.BeginWeightUpdateReqInput,
    io_struct.EndWeightUpdateReqInput,
    io_struct.UpdateWeightsFromDistributedReqInput,
    io_struct.UpdateWeightsFromIPCReqInput,
    io_struct.UpdateWeightsFromTensorReqInput,
    io_struct.UpdateWeightFromDiskReqInput,
)
#: SGLang's requests that release the model's memory, and allocate it again
MEMORY_REQUESTS = (io_struct.ReleaseMemoryOccupationReqInput, io_struct.ResumeMemoryOccupationReqInput)
#: SGLang's requests that may write to the weights; `CheckWeightsReqInput` does with some actions
WEIGHT_WRITERS = (*WEIGHT_UPDATES, *MEMORY_REQUESTS, io_struct.CheckWeightsReqInput)

#: The end of the id of an audit's probe. A client cannot choose the end of its request's wire id.
PROBE_SUFFIX = ".audit;"
#: the start of the id of a health probe; its wire id may have a frontend's mark in front
HEALTH_PROBE_PREFIX = "kevlar-probe-"
#: The id of a scheduler's own probe (`worker.stuck_watch`). The suffix exempts it from --max-queued-requests.
ADMISSION_PROBE_RID = f"{HEALTH_PROBE_PREFIX}admission{MIGRATED_SUFFIX}"
#: the start of the ids of the canary's requests, when they run among those of clients (`rank_reuse.canary_recorder`)
CANARY_RID_PREFIX = f"{HEALTH_PROBE_PREFIX}canary-"

#: ``err_type`` with which a group rejects a request whose LoRA adapter it could not restore
MISSING_ADAPTER = "MissingAdapter"

_FIELDS = TokenizedGenerateReqInput.__struct_fields__
#: reads all fields in one call, because this runs for every request of a failed group
_values = attrgetter(*_FIELDS)


class ResumedGenerateReqInput(TokenizedGenerateReqInput, kw_only=True):  # type: ignore[call-arg, misc]
    """A tokenized request, with the part of the response that was already delivered to its client."""

    # This must be the last field: SGLang encodes a message by the positions of its fields.
    resume: ResumeState | None = None


class StartedReqOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: the request ``rid`` is about to run here.

    Until then the request is only queued, and is not a suspect if the group crashes. The report is repeated when the
    weight version changes under the request.

    The report goes straight to the frontend, to arrive before a crash. Outputs go through the detokenizer, and may
    overtake it. The frontend needs a resumed request's report before its first output, so a copy goes through the
    detokenizer too.
    """

    #: how many tokens of prompt and delivered output are recomputed; 0 for a new request
    recomputed_tokens: int
    #: of the output tokens from index ``first_token`` on; None from an external worker
    weight_version: str | None = None
    first_token: int = 0
    is_repeated: bool = False


class QueueReportOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Scheduler to all frontends: the state of its queue (`worker.queue_reporter`)."""

    dp_rank: int
    rank: RankReport
    #: the ids that have entered the queue since the last report, and those that have left it
    added: list[str]
    removed: list[str]


class RefusedReqOutput(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Scheduler to frontend: a control request raised an exception there."""

    #: the name of that request's type
    request: str
    message: str
    success: bool = False


class CloseSessionsReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Frontend to a group of its host: close all sessions of clients. They belong to an earlier frontend."""


class SwitchFeaturesReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Frontend to group: set these switches, by feature. There is no reply."""

    switches: dict[str, Switch]


class ReportCorruptionReq(BaseReq, kw_only=True):  # type: ignore[call-arg, misc]
    """Primary frontend to the gateway of a remote group: tell all frontends this. There is no reply."""

    report: CorruptionReport | None


def register_wire_types(*feature_types: type) -> None:
    """Let SGLang's sockets carry the messages above and ``feature_types``. Both ends call this; calls add up."""
    base = (ResumedGenerateReqInput, StartedReqOutput, RefusedReqOutput, CloseSessionsReq, SwitchFeaturesReq)
    io_struct.hook_custom_types(*base, QueueReportOutput, *feature_types)


def resume_of(message: object) -> ResumeState | None:
    """What was already delivered of this request's response; None for a new request."""
    return message.resume if isinstance(message, ResumedGenerateReqInput) else None


def is_audit_probe(request: Any) -> bool:
    """``request``: a tokenized request, or the scheduler's `Req`."""
    return bool(request.rid and request.rid.endswith(PROBE_SUFFIX))


def audit_feature(decode_steps: int) -> str:
    """The optional feature that an audit's probe belongs to."""
    return "known-answer-audit" if decode_steps else "kv-audit"


def feature_of_suspects(suspects: Sequence[Any]) -> str | None:
    """The optional feature that takes the blame for a crash with these requests, if any."""
    if (probe := next(filter(is_audit_probe, suspects), None)) is not None:
        return audit_feature(probe.sampling_params.max_new_tokens)
    is_canary_alone = bool(suspects) and all(each.rid.startswith(CANARY_RID_PREFIX) for each in suspects)
    return RESET if is_canary_alone else None


def is_probe(request: Any) -> bool:
    """Whether the request is a health probe or an audit's probe. A client may imitate the former."""
    return is_audit_probe(request) or HEALTH_PROBE_PREFIX in request.rid


def of_clients(requests: Iterable[Any]) -> list[Any]:
    """Without `is_probe`'s calls, because a scheduler asks this of its whole batch."""
    return [each for each in requests if not (each.rid.endswith(PROBE_SUFFIX) or HEALTH_PROBE_PREFIX in each.rid)]


def intake_s(messages: Collection[Any], usual_s: float) -> float:
    """`Heartbeat.expected_s` of a scheduler that got these messages. ``usual_s``: that for requests of text."""
    if not all(isinstance(each, (*REQUESTS, io_struct.AbortReq)) for each in messages):
        return math.inf  # ranks on other nodes may still be busy with a control request
    has_media = any(isinstance(each, REQUESTS) and each.mm_inputs is not None for each in messages)
    return 0.0 if has_media else usual_s


def as_resumed(tokenized: TokenizedGenerateReqInput, resume: ResumeState | None) -> ResumedGenerateReqInput:
    """Combine ``tokenized`` and ``resume`` in a copy. The input is unchanged: the request may migrate again."""
    return ResumedGenerateReqInput(**dict(zip(_FIELDS, _values(tokenized), strict=True)), resume=resume)
