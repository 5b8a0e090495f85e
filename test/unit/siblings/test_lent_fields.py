"""Which fields of a borrower's request a lender passes on."""

from __future__ import annotations

from array import array
from typing import Any

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.cluster import wire  # noqa: E402
from sglang_kevlar.siblings.lent_requests import _listed_fields  # noqa: E402

pytestmark = needs_1_0_2("SGLang lacks these fields")


def passed_on(**fields: Any) -> dict[str, Any]:
    plain = dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob"))
    plain |= {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0, "stream": True}
    request = TokenizedGenerateReqInput(
        rid="a", input_ids=array("q", [5]), sampling_params=SamplingParams(), **plain, **fields
    )
    return _listed_fields(wire.decode_request(wire.encode(request)), TokenizedGenerateReqInput)


def test_a_chat_is_lent_with_its_reasoning_state_and_sampling_logprobs() -> None:
    fields = {"initial_reasoning_state": "open", "return_sampling_logprobs": True}
    assert passed_on(**fields).items() >= fields.items()


def test_an_unknown_reasoning_state_is_refused() -> None:
    with pytest.raises(wire.NotEncodableError):
        passed_on(initial_reasoning_state="other")


def test_a_request_for_activation_monitors_is_not_lent() -> None:
    with pytest.raises(ValueError, match="aux_output_keys"):
        passed_on(aux_output_keys=("activation_monitors",))
