"""The wire message of a resumed request."""

from __future__ import annotations

import pickle
from array import array
from typing import Any

import pytest

from kevlar_testing.fakes import frontend_fakes
from sglang_kevlar.core.resumability import ModelFacts, non_resumable_reason
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.worker.messages import ResumedGenerateReqInput, as_resumed, register_wire_types

# isort: split
from sglang.srt.managers import io_struct
from sglang.srt.sampling.sampling_params import SamplingParams


def tokenized(**changes: Any) -> Any:
    more = {
        "sampling_params": SamplingParams(max_new_tokens=9, frequency_penalty=0.5), "return_logprob": True,
        "logprob_start_len": 0, "top_logprobs_num": 2, "token_ids_logprob": [4], "lora_id": "adapter",
        "cache_salt": "tenant", "extra_key": "key", "priority": 7,
    }  # fmt: skip
    return frontend_fakes.tokenized("abc~3", [1, 2, 3], **(more | changes))


@pytest.mark.parametrize("pickled", [False, True])
def test_a_resumed_request_survives_encoding_and_decoding(pickled: bool) -> None:
    from sglang_kevlar.features.messages import wire_types

    register_wire_types(*wire_types())
    from sglang_kevlar.features.messages import wire_types

    register_wire_types(*wire_types())
    original = tokenized()
    resume = ResumeState(
        output_ids=array("q", [5, 6, 7]), cached_tokens=2, input_logprobs_sent=True, correct_drafts=[3, 0, 1]
    )
    sent = as_resumed(original, resume)
    if pickled:
        received = pickle.loads(pickle.dumps(sent, pickle.HIGHEST_PROTOCOL))
        received.sampling_params = original.sampling_params  # has no equality of its own
    else:
        received = io_struct.msgpack_decode(io_struct.msgpack_encode(sent))
    assert type(received) is ResumedGenerateReqInput
    assert received.resume == resume
    for name in original.__struct_fields__:
        assert getattr(received, name) == getattr(original, name), name
    # A new request keeps its original type.
    again = io_struct.msgpack_decode(io_struct.msgpack_encode(original))
    assert type(again) is io_struct.TokenizedGenerateReqInput


def test_resuming_does_not_modify_the_journalled_request() -> None:
    original = tokenized()
    before = io_struct.msgpack_encode(original)
    resumed = as_resumed(original, ResumeState(output_ids=array("q", [1])))
    resumed.rid = "abc~4"
    resumed.stream = False
    assert io_struct.msgpack_encode(original) == before


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, None),
        ({"session_params": io_struct.SessionParams(id="s")}, "session"),
        ({"input_embeds": [[0.5]]}, "input embeddings"),
        ({"mm_inputs": io_struct.MultimodalProcessorOutput(mm_items=[])}, None),
        ({"sampling_params": SamplingParams(beam_width=3)}, "beam search"),
        ({"return_hidden_states": True}, "hidden states"),
        ({"return_hidden_states": "last"}, None),
    ],
)
def test_a_non_resumable_request_has_a_reason(changes: dict[str, Any], reason: str | None) -> None:
    found = non_resumable_reason(tokenized(**changes))
    assert (found is None) if reason is None else (found is not None and reason in found)


def test_requests_of_some_models_cannot_be_resumed() -> None:
    with_image = tokenized(mm_inputs=io_struct.MultimodalProcessorOutput(mm_items=[]))
    has_encoder = ModelFacts(has_encoder=True)
    assert "encoder" in (non_resumable_reason(with_image, has_encoder) or "") and not non_resumable_reason(
        tokenized(), has_encoder
    )
    assert "diffusion" in (non_resumable_reason(tokenized(), ModelFacts(is_diffusion=True)) or "")
