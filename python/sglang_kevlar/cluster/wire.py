"""Encodes SGLang's messages for other hosts, as typed msgpack and never as pickle.

Within a host SGLang pickles messages or parts of them. Between hosts that would allow remote code execution. So only
the types listed below cross hosts. Each is decoded as its declared type, and a message that could only be pickled is
rejected with an error that names it.
"""

from __future__ import annotations

import copy
from array import array
from typing import Any, Union

import msgspec
import numpy as np
import torch
from sglang.srt.managers import io_struct
from sglang.srt.utils.msgpack_utils import dec_hook, enc_hook, ext_hook

from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, ShadowPlanReq, TransferKvReq
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights.messages import (
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.worker.messages import (
    QueueReportOutput,
    RefusedReqOutput,
    ReportCorruptionReq,
    ResumedGenerateReqInput,
    StartedReqOutput,
    SwitchFeaturesReq,
)

#: Read-only control requests, which any frontend may send, each with its reply type.
READS: dict[type, type] = {
    io_struct.GetInternalStateReq: io_struct.GetInternalStateReqOutput,
    io_struct.GetWeightsByNameReqInput: io_struct.GetWeightsByNameReqOutput,
    io_struct.CheckWeightsReqInput: io_struct.CheckWeightsReqOutput,
}

#: Control requests that change the group, so that it would behave differently after a restart.
CHANGES: tuple[type, ...] = (
    io_struct.UpdateWeightFromDiskReqInput,
    io_struct.UpdateWeightVersionReqInput,
    io_struct.UpdateWeightsFromDistributedReqInput,
    io_struct.BeginWeightUpdateReqInput,
    io_struct.EndWeightUpdateReqInput,
    io_struct.LoadLoRAAdapterReqInput,
    io_struct.UnloadLoRAAdapterReqInput,
    io_struct.SetInternalStateReq,
    FetchWeightsReq,
)

#: Messages that may be sent to a group. Weight updates and adapters from tensors, and updates over IPC, are excluded
#: because they contain pickles or host-local handles. So are messages only for the launcher or a single scheduler.
_TO_GROUP: tuple[type, ...] = (
    io_struct.TokenizedGenerateReqInput,
    io_struct.TokenizedEmbeddingReqInput,
    ResumedGenerateReqInput,
    io_struct.AbortReq,
    ShadowPlanReq,
    SwitchFeaturesReq,
    ReportCorruptionReq,
    CopyKvEarlyReq,
    TransferKvReq,
    *READS,
    *CHANGES,
    ServeWeightsReq,
    io_struct.FlushCacheReqInput,
    io_struct.PauseGenerationReqInput,
    io_struct.ContinueGenerationReqInput,
    io_struct.InitWeightsUpdateGroupReqInput,
    io_struct.DestroyWeightsUpdateGroupReqInput,
    io_struct.ReleaseMemoryOccupationReqInput,
    io_struct.ResumeMemoryOccupationReqInput,
    io_struct.ProfileReq,
    io_struct.ExpertDistributionReq,
    io_struct.SlowDownReqInput,
    io_struct.FreezeGCReq,
    io_struct.ConfigureLoggingReq,
)
_FROM_GROUP: tuple[type, ...] = (
    io_struct.BatchStrOutput,
    io_struct.BatchTokenIDOutput,
    io_struct.BatchEmbeddingOutput,
    io_struct.AbortReq,
    StartedReqOutput,
    QueueReportOutput,
    CopiedKvOutput,
    RefusedReqOutput,
    *READS.values(),
    io_struct.FlushCacheReqOutput,
    io_struct.UpdateWeightFromDiskReqOutput,
    io_struct.UpdateWeightVersionReqOutput,
    io_struct.UpdateWeightsFromDistributedReqOutput,
    io_struct.InitWeightsUpdateGroupReqOutput,
    io_struct.DestroyWeightsUpdateGroupReqOutput,
    io_struct.BeginWeightUpdateReqOutput,
    io_struct.EndWeightUpdateReqOutput,
    io_struct.ReleaseMemoryOccupationReqOutput,
    io_struct.ResumeMemoryOccupationReqOutput,
    io_struct.LoRAUpdateOutput,
    io_struct.SetInternalStateReqOutput,
    io_struct.ProfileReqOutput,
    io_struct.ExpertDistributionReqOutput,
    io_struct.SlowDownReqOutput,
    ServeWeightsReqOutput,
    FetchWeightsReqOutput,
)

#: SGLang's msgpack extension codes that hold plain values, not host-local handles.
_ARRAY, _TENSOR, _NUMPY = 1, 2, 3


class NotEncodableError(ValueError):
    """The message cannot cross hosts. The error text says why."""


def reads(message: Any) -> bool:
    return type(message) in READS


def expected_reply_type(reply: Any) -> type | None:
    """If ``reply`` belongs to a read-only control request, the reply type that its sender awaits; else None."""
    if isinstance(reply, RefusedReqOutput):
        return next((expected for request, expected in READS.items() if request.__name__ == reply.request), None)
    return type(reply) if type(reply) in READS.values() else None


def encode(message: Any) -> bytes:
    """Encode a message for another host. Raises NotEncodableError."""
    kind = type(message)
    if kind not in _TO_GROUP and kind not in _FROM_GROUP:
        raise NotEncodableError(f"{kind.__name__} is not sent to groups on other hosts")
    # SGLang pickles `customized_info` and `time_stats`, and no pickle crosses a network.
    if messages_api.has_customized_info(message):
        raise NotEncodableError(f"{kind.__name__}.customized_info is not sent to other hosts")
    if messages_api.has_time_stats(message):  # the scheduler creates its own; the frontend reports no timings
        message = copy.copy(message)
        message.time_stats = None
    if isinstance(message, io_struct.TokenizedGenerateReqInput | io_struct.TokenizedEmbeddingReqInput):
        message = _with_text_keys(message)
    try:
        return _encoder.encode(message)
    except (msgspec.MsgspecError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise NotEncodableError(f"{kind.__name__}: {error}"[:300]) from error


def decode_request(payload: bytes) -> Any:
    """Decode what a frontend sent to a group. Raises NotEncodableError."""
    return _decode(_request_decoder, payload)


def decode_output(payload: bytes) -> Any:
    """Decode what a group sent to a frontend. Raises NotEncodableError."""
    return _decode(_output_decoder, payload)


def _decode(decoder: msgspec.msgpack.Decoder[Any], payload: bytes) -> Any:
    try:
        message = decoder.decode(payload)
    except Exception as error:  # SGLang's hooks raise various exceptions on invalid bytes
        raise NotEncodableError(f"cannot decode the message: {error}"[:300]) from error
    if messages_api.has_time_stats(message):
        raise NotEncodableError(f"{type(message).__name__}.time_stats came from another host")
    if messages_api.has_customized_info(message):
        raise NotEncodableError(f"{type(message).__name__}.customized_info came from another host")
    return message


def _with_text_keys(request: Any) -> Any:
    """The request, or a copy whose ``logit_bias`` has strings as keys."""
    sampling = request.sampling_params
    if sampling is not None and isinstance(sampling.logit_bias, dict):
        request = copy.copy(request)
        request.sampling_params = sampling = copy.copy(sampling)
        sampling.logit_bias = {str(token): bias for token, bias in sampling.logit_bias.items()}
    return request


def _enc_hook(value: object) -> object:
    if isinstance(value, array | torch.Tensor | np.ndarray | np.floating | np.integer | np.bool_):
        return enc_hook(value)
    raise TypeError(f"a {type(value).__name__} is not sent to other hosts")


def _ext_hook(code: int, data: memoryview) -> object:
    if code not in (_ARRAY, _TENSOR, _NUMPY):
        raise NotEncodableError(f"extension type {code} is not accepted from other hosts")
    return ext_hook(code, data)


def _decoder_of(kinds: tuple[type, ...]) -> msgspec.msgpack.Decoder[Any]:
    # Not strict, because SGLang's pickles are not either: `16.0` may arrive where an integer is declared.
    return msgspec.msgpack.Decoder(Union[kinds], strict=False, dec_hook=dec_hook, ext_hook=_ext_hook)  # noqa: UP007


_encoder = msgspec.msgpack.Encoder(enc_hook=_enc_hook)
_request_decoder = _decoder_of(_TO_GROUP)
_output_decoder = _decoder_of(_FROM_GROUP)
