"""Which differences keep two launches from serving together."""

from __future__ import annotations

import msgspec
import pytest

from kevlar_testing.fakes.cluster_world import SAME
from sglang_kevlar.config.configuration import Configuration, Flags


def launch(given: dict[str, str] | None = None, agreed: dict[str, str] | None = None, **decided: str) -> Configuration:
    given, agreed = given or {}, agreed or {}
    flags = Flags(given=given, agreed=agreed, decided={"page_size": 64})
    return msgspec.structs.replace(SAME, other=given | agreed | decided, flags=flags)


@pytest.mark.parametrize(
    ("frontend", "group", "differing"),
    [
        pytest.param(launch(attention_backend="fa3"), launch(attention_backend="fa4"), [], id="kernels by hardware"),
        pytest.param(launch(attention_backend="fa3"), launch({"attention_backend": "fa4"}), [], id="own kernels"),
        pytest.param(launch({"attention_backend": "fa3"}), launch(), ["attention_backend"], id="given kernels"),
        pytest.param(launch(random_seed="1"), launch({"random_seed": "2"}), [], id="another frontend's drawn seed"),
        pytest.param(launch({"random_seed": "1"}), launch({"random_seed": "2"}), ["random_seed"], id="given seed"),
        pytest.param(launch(), launch({"enable_lora": "True"}), ["enable_lora"], id="flag of the group alone"),
        pytest.param(launch(load_format="gguf"), launch({"load_format": "gguf"}), [], id="given as it is resolved"),
        pytest.param(launch(agreed={"device": "cuda"}), launch(agreed={"device": "cpu"}), ["device"], id="agreed"),
        pytest.param(launch(watermark_key="1"), launch(watermark_key="2"), ["watermark_key"], id="secret"),
    ],
)
def test_only_given_and_agreed_values_must_be_equal(frontend, group, differing) -> None:
    assert [text.partition(":")[0] for text in frontend.differences(group)] == differing


@pytest.mark.parametrize("name", ["watermark_key", "watermark_config", "hicache_storage_backend_extra_config"])
def test_a_difference_shows_no_secret(name: str) -> None:
    (text,) = launch({name: "hunter1"}).differences(launch({name: "hunter2"}))
    assert text.startswith(name) and "hunter" not in text


@pytest.mark.parametrize("kind", ["given", "agreed"])
def test_the_order_of_a_dictionary_makes_no_difference(kind: str) -> None:
    texts = (
        "{'b': [{'d': 1, 'c': 2}], 'a': 0}",
        "{'a': 0, 'b': [{'c': 2, 'd': 1}]}",
        "{'a': 0, 'b': [{'c': 1, 'd': 2}]}",
    )
    one, reordered, other = (launch(**{kind: {"mm_process_config": text}}) for text in texts)
    assert one.differences(reordered) == [] and one.tensor_format == reordered.tensor_format
    assert len(one.differences(other)) == 1 and one.tensor_format != other.tensor_format


@pytest.mark.parametrize("text", ["{'a': 0, 'b': [2, 1]}", "{'clipped': ", "[Config(a=1)]", "{{}}", "[" * 4000])
def test_sorted_and_unreadable_texts_are_compared_as_by_the_previous_version(text: str) -> None:
    assert launch({"mm_process_config": text}).values()["mm_process_config"] == text


def test_every_resolved_value_counts_for_a_node() -> None:
    node = msgspec.structs.replace(launch(attention_backend="fa4"), flags=None)
    assert launch(attention_backend="fa3").differences(node) == ["attention_backend: 'fa3' here, 'fa4' there"]


def test_tensors_are_copied_only_between_groups_with_the_same_kernels() -> None:
    first = launch(moe_runner_backend="triton", random_seed="1")
    assert first.tensor_format == launch(random_seed="2", moe_runner_backend="triton").tensor_format
    assert first.tensor_format != launch(moe_runner_backend="flashinfer_trtllm", random_seed="1").tensor_format
