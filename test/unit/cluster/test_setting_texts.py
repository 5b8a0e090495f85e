"""Equal settings have equal texts in every process, and those of the previous version wherever these were stable."""

from __future__ import annotations

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.cluster import configuration  # noqa: E402


def text_of(value: object) -> str:
    flags = configuration._flags(lambda name: value if name == "lora_target_modules" else None, frozenset())
    return flags["lora_target_modules"]


def test_the_text_of_a_set_does_not_depend_on_its_order() -> None:
    one, other = set(), set()
    one.update([0, 8])  # their hashes collide, so the first one stays first
    other.update([8, 0])
    assert repr(one) != repr(other)
    assert text_of(one) == text_of(other) and text_of({"a": [one]}) == text_of({"a": [other]})
    assert text_of({"v_proj", "q_proj", "o_proj", "k_proj"}) == "{'k_proj', 'o_proj', 'q_proj', 'v_proj'}"


@pytest.mark.parametrize("value", [{"all"}, ["b", "a"], {"b": {"d": 1.5, "c": [None, (1,)]}, "a": set()}, "it's", 3])
def test_siblings_of_the_previous_version_get_the_same_text_for_all_other_values(value: object) -> None:
    assert text_of(value) == repr(value)
