"""The rid of a request whose client knows it only by the header ``x-request-id``.

Clients may send one value twice, and SGLang gives some beginnings of a rid a meaning. So the rid has a random prefix.
Log events show it without.
"""

from __future__ import annotations

import os
import re

#: how much of a client's id goes into the rid
MAX_CLIENT_ID_BYTES = 100
_PREFIX = re.compile(r"\Atraced-[0-9a-f]{12}\.")


def new_rid(client_id: bytes) -> str:
    return f"traced-{os.urandom(6).hex()}.{client_id[:MAX_CLIENT_ID_BYTES].decode('latin-1')}"


def as_client_knows_it(rid: str) -> str:
    """Any other rid is the ``id`` of its response, and stays as it is."""
    return _PREFIX.sub("", rid)
