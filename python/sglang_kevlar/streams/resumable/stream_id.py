"""The id of a resumable stream: a secret that only the stream's client gets, because it opens the stream.

Everything else knows a stream by its ``rid``, a one-way digest of that id. So logs, errors and listings may show a
``rid``, and a lookup by id needs no separate check.
"""

from __future__ import annotations

import hashlib
import logging
import re
import secrets

#: The id in a request's path, after the characters that the access log may show.
_ID_IN_PATH = re.compile(r"(/kevlar/requests/+[^/?]{6})[^/?]+")


def new_stream_id() -> str:
    return secrets.token_hex(16)


def rid_of(stream_id: str) -> str:
    """The public name of a stream. It is also the id of its generation request, unless the client chose one."""
    return hashlib.sha256(stream_id.encode()).hexdigest()[:32]


def shorten_in_access_log() -> None:
    logging.getLogger("uvicorn.access").addFilter(_shorten)


def _shorten(record: logging.LogRecord) -> bool:
    if isinstance(record.args, tuple):
        record.args = tuple(_ID_IN_PATH.sub(r"\1...", arg) if isinstance(arg, str) else arg for arg in record.args)
    return True
