"""Requests that would crash a scheduler, or that cannot be serialized, are refused before they are sent."""

from __future__ import annotations

import bisect
import pickle
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.server.message_validation import check_message, check_request

# isort: split
from sglang.srt.managers import io_struct
from sglang.srt.managers.io_struct import LoadLoRAAdapterReqInput
from sglang.srt.sampling.sampling_params import SamplingParams


@pytest.fixture(autouse=True, params=["pickle", "msgpack"])
def codec(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """SGLang has two IPC codecs, chosen by SGLANG_USE_PICKLE_IPC."""
    monkeypatch.setattr(io_struct, "_USE_PICKLE_IPC", request.param == "pickle")
    return request.param


#: From Python 3.12 on, code in C has a recursion limit of its own, of up to 10,000.
TOO_DEEP = 20_000


def deep(levels: int) -> Any:
    value: Any = 1
    for _ in range(levels):
        value = {"a": value}
    return value


@pytest.mark.parametrize(
    ("sampling", "said"),
    [
        ({"max_new_tokens": 5.5}, "sampling_params.max_new_tokens: Expected `int | null`"),
        ({"regex": 5}, "sampling_params.regex"),
        ({"logit_bias": {"1": "much"}}, "sampling_params.logit_bias"),
        ({"custom_params": deep(TOO_DEEP)}, "nested too deeply"),
        ({"max_new_tokens": None, "min_new_tokens": 2**40}, "sampling_params.min_new_tokens"),
        ({"stop": "\ud800"}, "surrogate"),
    ],
)
def test_a_value_that_a_scheduler_could_not_accept_is_refused_by_field_name(
    sampling: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidRequestError) as refused:
        check_request(tokenized("mine", [1], sampling_params=SamplingParams(**sampling)))
    assert str(refused.value).startswith("request mine: ") and said in str(refused.value)


@pytest.mark.parametrize("codec", ["pickle"], indirect=True)
def test_an_accepted_request_can_be_sent_from_a_deeper_call_stack(codec: str) -> None:
    def send(deeper: int) -> None:
        send(deeper - 1) if deeper else pickle.dumps(message, pickle.HIGHEST_PROTOCOL)

    def nested(levels: int) -> Any:
        return tokenized("mine", [1], sampling_params=SamplingParams(custom_params=deep(levels)))

    def is_refused(levels: int) -> bool:
        try:
            check_request(nested(levels))
        except InvalidRequestError:
            return True
        return False

    deepest = bisect.bisect_left(range(TOO_DEEP), True, key=is_refused) - 1
    assert 300 <= deepest < TOO_DEEP - 1
    message = nested(deepest)
    send(deeper=20)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"token_ids_logprob": "x"}, "token_ids_logprob"),
        ({"return_logprob": "yes"}, "return_logprob"),
        ({"input_text": "a\udfff"}, "surrogate"),
        ({"extra_key": 7}, "extra_key"),
        ({"priority": 2**63}, "priority: it is out of range"),
        ({"return_logprob": True, "logprob_start_len": -5}, "logprob_start_len: it must be at least -1, got -5"),
        ({"token_indices_to_pool": [0, 1]}, "token_indices_to_pool: a position is outside the prompt"),
        ({"multi_item_delimiter_indices": [-1]}, "multi_item_delimiter_indices: a position is outside the prompt"),
    ],
)
def test_fields_outside_sampling_params_are_checked_too(fields: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidRequestError, match=said):
        check_request(tokenized("mine", [1], **fields))


@pytest.mark.parametrize("given", [[True], [False], []])
def test_a_return_logprob_list_for_one_prompt_is_read_as_in_sglang(given: list[bool]) -> None:
    message = tokenized("mine", [1], return_logprob=given)
    check_request(message)
    assert message.return_logprob is bool(given)


def test_error_message_for_an_id_with_a_surrogate_can_be_encoded() -> None:
    with pytest.raises(InvalidRequestError) as refused:
        check_request(tokenized("a\ud800", [1]))
    str(refused.value).encode()


def test_sglangs_health_check_ids_are_refused() -> None:
    with pytest.raises(InvalidRequestError, match="HEALTH_CHECK"):
        check_request(tokenized("HEALTH_CHECK_mine", [1]))


def test_valid_requests_pass() -> None:
    check_request(tokenized("mine", [1], sampling_params=SamplingParams(stop=["é"], top_k=-1, stop_token_ids=[2, 3])))
    check_request(tokenized("mine", []))
    # Without return_logprob, SGLang does not read logprob_start_len.
    check_request(tokenized("mine", [1], logprob_start_len=-5))
    check_message(LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p"))


@pytest.mark.parametrize("sampling", [{"max_new_tokens": 16.0}, {"custom_params": deep(3)}])
def test_values_that_need_pickle_are_refused_only_with_msgpack(codec: str, sampling: dict[str, Any]) -> None:
    request = tokenized("mine", [1], sampling_params=SamplingParams(**sampling))
    if codec == "pickle":
        check_request(request)
    else:
        with pytest.raises(InvalidRequestError, match="sampling_params"):
            check_request(request)


@pytest.mark.parametrize("codec", ["pickle"], indirect=True)
def test_values_get_the_type_that_sglang_declares(codec: str) -> None:
    request = tokenized("mine", [1], sampling_params=SamplingParams(skip_special_tokens=0, max_new_tokens=16.0))
    check_request(request)
    assert request.sampling_params.skip_special_tokens is False
    assert type(request.sampling_params.max_new_tokens) is int


def test_control_requests_are_validated_too(codec: str) -> None:
    wrong = LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p", pinned="sometimes")
    if codec == "msgpack":
        with pytest.raises(InvalidRequestError, match="pinned: Expected `bool"):
            check_message(wrong)
    with pytest.raises(InvalidRequestError, match="nested too deeply"):
        check_message(LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p", pinned=deep(TOO_DEEP)))
