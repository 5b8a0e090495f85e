"""A request that names a token outside the vocabulary is refused before a scheduler sees it."""

from __future__ import annotations

from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.server.request_validation import check_vocabulary

# isort: split
from sglang.srt.sampling.sampling_params import SamplingParams

VOCABULARY = 2048


@pytest.mark.parametrize(
    ("tokens", "fields", "said"),
    [
        ([5, -100], {}, "the prompt has a token -100"),
        ([5, VOCABULARY], {}, "the prompt has a token 2048, but the model's vocabulary has the tokens 0 to 2047"),
        ([], {}, "the prompt has no tokens"),
        ([5], {"top_logprobs_num": VOCABULARY + 1}, "log-probs of 2049 tokens"),
        ([5], {"sampling_params": SamplingParams(stop_token_ids=[128009], min_new_tokens=1)}, "a token 128009, which"),
        ([5], {"sampling_params": SamplingParams(stop_token_ids=[-3], min_new_tokens=1)}, "a token -3, which"),
    ],
)
def test_a_token_outside_the_vocabulary_is_refused_by_name(
    tokens: list[int], fields: dict[str, Any], said: str
) -> None:
    with pytest.raises(InvalidRequestError) as refused:
        check_vocabulary(tokenized("mine", tokens, **fields), VOCABULARY)
    assert str(refused.value).startswith("request mine: ") and said in str(refused.value)


def test_the_last_token_and_log_probs_of_all_tokens_are_accepted() -> None:
    check_vocabulary(tokenized("mine", [0, VOCABULARY - 1], top_logprobs_num=VOCABULARY), VOCABULARY)


def test_a_negative_number_of_log_probs_counts_as_zero() -> None:
    message = tokenized("mine", [5], top_logprobs_num=-1)
    check_vocabulary(message, VOCABULARY)
    assert message.top_logprobs_num == 0


def test_a_stop_token_of_another_model_never_reaches_a_scheduler() -> None:
    # In a batch with a request that has min_new_tokens, this request's stop tokens would be looked up too.
    sampling = SamplingParams(stop_token_ids=[7, 128009])
    message = tokenized("mine", [1], sampling_params=sampling)
    check_vocabulary(message, VOCABULARY)
    assert set(message.sampling_params.stop_token_ids) == {7}
    assert set(sampling.stop_token_ids) == {7, 128009}
