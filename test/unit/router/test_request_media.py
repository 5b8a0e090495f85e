"""The router finds a request's media, and knows which of them each worker would load anew."""

from __future__ import annotations

from typing import Any

import pytest

from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.router.relay.prompt_estimate import estimate
from sglang_kevlar.router.shared.media import has_linked_media

URL = "https://images.example/a"


def chat(*parts: dict[str, Any]) -> dict[str, Any]:
    return {"messages": [{"role": "user", "content": [*parts]}]}


@pytest.mark.parametrize(
    ("request_", "is_linked"),
    [
        ({"image_data": URL}, True),
        ({"image_data": [None, ["AAAA", "/data/frame.jpg"]]}, True),
        ({"video_data": [{"url": "file:///data/clip"}]}, True),
        (chat({"image_url": {"url": URL, "detail": "auto"}}), True),
        (chat({"type": "tool_result", "content": [{"source": {"type": "url", "url": URL}}]}), True),
        ({"input": [{"content": [{"type": "input_image", "image_url": URL}]}]}, True),
        ({"image_data": "/9j/4AAQ+A=="}, False),
        ({"image_data": {"format": "processor_output", "data": [1]}}, False),
        (chat({"image_url": {"url": "data:image/png;base64,AAAA"}}), False),
        (chat({"source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}), False),
        (chat({"type": "document", "source": {"type": "text", "data": "A sentence."}}), False),
        (chat({"type": "search_result", "source": URL}, {"text": URL}), False),
    ],
)
def test_only_urls_and_paths_are_links(request_: dict[str, Any], is_linked: bool) -> None:
    assert has_linked_media(request_) is is_linked


@pytest.mark.parametrize(
    "request_",
    [
        {"input": [{"output": [{"type": "input_image", "image_url": "x" * 100_000}]}]},
        chat({"image_url": {"url": "x" * 100_000}}),
        chat({"image_url": {"url": "\ud800"}}),
    ],
)
def test_a_picture_counts_as_a_small_one_whatever_its_bytes(request_: dict[str, Any]) -> None:
    assert 120 < estimate(request_).tokens < 140


def about(picture: str, *later: str) -> dict[str, Any]:
    question = chat({"image_url": {"url": picture}}, {"text": "What is it?"})
    return {"messages": [*question["messages"], *({"content": text} for text in later)]}


@pytest.mark.parametrize(
    ("first", "again", "other"),
    [("AAAA", "AAAA", "AAAB"), (f"{URL}?signed=1", f"{URL}?signed=2", f"{URL}b?signed=1")],
    ids=["inline", "URL"],
)
def test_the_next_turn_finds_the_prefix_of_its_own_picture(first: str, again: str, other: str) -> None:
    index = PrefixIndex()
    index.remember(estimate(about(first)).blocks)
    assert index.matched(estimate(about(again, "A cat.", "Which kind?")).blocks)
    assert not index.matched(estimate(about(other, "A cat.", "Which kind?")).blocks)


@pytest.mark.parametrize("request_", [{"text": "a" * 1000}, {"input_ids": [1] * 200}])
def test_native_prompts_share_a_prefix_only_with_the_same_first_picture(request_: dict[str, Any]) -> None:
    pictures = ("AAAA", ["AAAA", "of the next turn"], "AAAB", None)
    first_blocks = [estimate(request_ | {"image_data": each}).blocks[0] for each in pictures]
    assert first_blocks[0] == first_blocks[1] and len({*first_blocks}) == 3


@pytest.mark.parametrize("request_", [{"text": "a" * 1000}, {"input_ids": [1] * 200}])
def test_prompts_share_a_prefix_only_with_the_same_adapter(request_: dict[str, Any]) -> None:
    first_blocks = [estimate(request_, adapter).blocks[0] for adapter in ("a", "a", "b", None)]
    assert first_blocks[0] == first_blocks[1] and len({*first_blocks}) == 3
