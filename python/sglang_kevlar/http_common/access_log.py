"""Keeps the ids of resumable streams, which are secrets, out of uvicorn's access log."""

from __future__ import annotations

import logging
import re

#: Each matches an id, after the characters that the log may show.
_ID_IN_PATH = re.compile(r"(/kevlar/requests/+[^/?]{6})[^/?]+")
#: SSE clients that cannot set headers send an event's id in the query, each under a name of its own.
_ID_IN_QUERY = re.compile(r"([0-9a-f]{6})[0-9a-f]{26,}")


def shorten_stream_ids() -> None:
    """Calling it again changes nothing."""
    logging.getLogger("uvicorn.access").addFilter(_shorten)


def _shorten(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(_shortened(arg) if isinstance(arg, str) else arg for arg in record.args)
    return True


def _shortened(target: str) -> str:
    path, separator, query = target.partition("?")
    return _ID_IN_PATH.sub(r"\1...", path) + separator + _ID_IN_QUERY.sub(r"\1...", query)
