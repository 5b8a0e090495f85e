"""The id of a resumable stream: a secret that only the stream's client gets, because it opens the stream.

Everything else knows a stream by its ``rid``, a one-way digest of that id. So logs, errors and listings may show a
``rid``, and a lookup by id needs no separate check.
"""

from __future__ import annotations

import hashlib
import secrets


def new_stream_id() -> str:
    return secrets.token_hex(16)


def rid_of(stream_id: str) -> str:
    """The public name of a stream. It is also the id of its generation request, unless the client chose one."""
    return hashlib.sha256(stream_id.encode()).hexdigest()[:32]
