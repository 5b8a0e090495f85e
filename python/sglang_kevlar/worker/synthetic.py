"""Requests that the server makes up itself, to see whether a scheduler works."""

from __future__ import annotations

from array import array
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams

#: enough for a prefill and a few decode steps
OUTPUT_TOKENS = 4


def request_like(message: Any, rid: str, prompt: array[int], output_tokens: int = OUTPUT_TOKENS) -> Any:
    """A `synthetic_request` of the same type as ``message``."""
    made = synthetic_request(type(message), rid, prompt, output_tokens)
    made.time_stats = message.time_stats
    if not isinstance(message, TokenizedGenerateReqInput):
        made.sampling_params = message.sampling_params
    return made


def synthetic_request(kind: type[Any], rid: str, prompt: array[int], output_tokens: int = OUTPUT_TOKENS) -> Any:
    """A minimal request. ``kind``: the message type, for generation or for an embedding."""
    fields: dict[str, Any] = {field.name: None for field in msgspec.structs.fields(kind) if field.required}
    fields |= {"rid": rid, "input_ids": prompt}
    if not issubclass(kind, TokenizedGenerateReqInput):
        return kind(**fields)
    sampling = SamplingParams(max_new_tokens=output_tokens, top_p=0.9, ignore_eos=True)
    sampling.normalize(None)
    fields |= {"sampling_params": sampling, "stream": True}
    fields |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0}
    return kind(**fields)
