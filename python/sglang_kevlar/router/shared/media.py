"""Finds the images, video and audio in a request's body, on any API. The body is not validated."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

#: The fields of a request, message or part that have media.
MEDIA_FIELDS = frozenset(
    {"image_data", "video_data", "audio_data", "images", "image_url", "video_url", "audio_url", "input_audio", "source"}
)
_CONTAINER_FIELDS = frozenset({"messages", "input", "content", "output"})
#: deep enough for the parts of a tool result in a message
MAX_DEPTH = 7
#: A URL, or the path of a file. Base64 has neither a colon nor a dot.
_LINK = re.compile(r"(?!data:)[^:.]{0,1024}[:.]")

#: the reason of the mark ``approximate``
UNCHECKED_MEDIA = "its media were loaded again from their URL or path, and may have changed"


def media_in(holder: Mapping[str, Any], depth: int = MAX_DEPTH) -> Iterator[str]:
    """The `items_of` all media. ``holder``: a request, a message or a part. This runs for each, so it calls little."""
    for name, value in holder.items():
        if name in MEDIA_FIELDS:
            yield from items_of(name, value)
        elif name in _CONTAINER_FIELDS and depth and not isinstance(value, str):
            for part in value if isinstance(value, list) else (value,):
                if not isinstance(part, dict):
                    break
                yield from media_in(part, depth - 1)


def items_of(name: str, value: Any, depth: int = MAX_DEPTH) -> Iterator[str]:
    """The link or the data of each item in one of the `MEDIA_FIELDS`. Empty for an item that has neither."""
    if not value:
        return
    if isinstance(value, list) and depth:
        for each in value:
            yield from items_of(name, each, depth - 1)
    elif isinstance(value, dict):
        if value.get("type") != "text":  # a document of the Messages API
            given = value.get("url") or value.get("data")
            yield given if isinstance(given, str) else ""
    elif isinstance(value, str) and name != "source":  # a search result names its source, which no worker loads
        yield value


def is_link(item: str) -> bool:
    """Whether each worker loads the item anew, and so may get other data, or none."""
    return _LINK.match(item) is not None


def has_linked_media(request: Mapping[str, Any]) -> bool:
    return any(map(is_link, media_in(request)))
