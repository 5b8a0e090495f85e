"""Decides which paths may be relayed.

The router authorises a request by its decoded path, and then sends it with the worker's key. So a path is relayed only
if no worker and no proxy can take it for another route. Proxies merge slashes, resolve dot segments and drop
``;parameters``. Some pass the decoded path on, so that the worker decodes it again and splits it at ``?``.
"""

from __future__ import annotations

import re

#: Segments of characters that have no meaning to a proxy, none empty or only of dots, and an optional trailing slash.
_PLAIN = re.compile(r"(?:/(?!\.+(?:/|\Z))[\w.~:@+,=-]+)*/?", re.ASCII)
#: The rest of such a path is a name. A model's name is often a folder, such as /models/llama or ./llama.
_NAME_PREFIXES = ("/v1/models/", "/v1/responses/")
#: What could lead from a name to another route: a parent segment, or an escape or control character that may hide one.
_LEAVES_PREFIX = re.compile(r"[%\x00-\x1f\x7f]|[/\\]\.\.(?![\w.-])")


def is_unambiguous(path: str) -> bool:
    """``path``: decoded once, without --fastapi-root-path."""
    if path.startswith(_NAME_PREFIXES):
        return _LEAVES_PREFIX.search(path) is None
    return _PLAIN.fullmatch(path) is not None
