"""Which prompts a batch limit may split. test/e2e/test_limited_batches.py runs them under a limit."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any

import pytest
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.upstream import state
from sglang_kevlar.worker.messages import as_resumed
from sglang_kevlar.worker.poison_bisect import for_replay
from sglang_kevlar.worker.synthetic import synthetic_request
from sglang_kevlar.worker.whole_prompts import SplitRules

QWEN, GEMMA = "Qwen3_5ForConditionalGeneration", "Gemma4ForConditionalGeneration"


class NewerRequest(TokenizedGenerateReqInput, kw_only=True):
    return_attention_maps: bool = False


def message_with(kind: type = TokenizedGenerateReqInput, **fields: Any) -> Any:
    message = synthetic_request(kind, "r", array("q", [1, 2, 3]))
    for name, value in fields.items():
        setattr(message, name, value)
    return message


def may_split(message: Any, architecture: str = QWEN, is_generation: bool = True) -> bool:
    config = SimpleNamespace(hf_config=SimpleNamespace(architectures=[architecture]))
    rules = SplitRules.of(SimpleNamespace(is_generation=is_generation, model_config=config))
    return rules.may_split(SimpleNamespace(kevlar_message=for_replay(message), multimodal_inputs=message.mm_inputs))


def test_a_text_prompt_is_split_also_with_logprobs_and_after_a_failover() -> None:
    message = message_with(return_logprob=True, logprob_start_len=0, lora_id="a", priority=3)
    assert may_split(message, GEMMA)
    assert may_split(as_resumed(message, ResumeState(output_ids=array("q", [5]))), GEMMA)


@pytest.mark.parametrize(
    "fields",
    [
        {"return_hidden_states": True},
        {"token_indices_to_pool": [0]},
        {"multi_item_delimiter_indices": [1]},
        {"input_embeds": [[0.0]]},
        {"session_params": object()},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_prompt_whose_result_may_depend_on_its_chunks_stays_whole(fields: dict[str, Any]) -> None:
    assert not may_split(message_with(**fields))


def test_media_are_split_only_for_a_listed_model() -> None:
    assert may_split(message_with(mm_inputs=object()), QWEN)
    assert not may_split(message_with(mm_inputs=object()), GEMMA)
    assert not may_split(message_with(mm_inputs=object(), return_hidden_states=True), QWEN)


def test_no_prompt_of_an_embedding_model_is_split() -> None:
    assert not may_split(message_with(), is_generation=False)


def test_a_field_of_a_newer_release_keeps_the_prompts_whole_that_use_it() -> None:
    assert may_split(message_with(NewerRequest))
    assert not may_split(message_with(NewerRequest, return_attention_maps=True))


def test_unlisted_state_of_a_newer_release_keeps_all_prompts_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "unlisted_attributes", lambda: ["attention_maps"])
    assert not may_split(message_with())
