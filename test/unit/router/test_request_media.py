"""The router finds a request's media, and knows which of them each worker would load anew."""

from __future__ import annotations

from typing import Any

import pytest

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
