"""Hides a worker's keys in its ``/server_info``. SGLang 0.5 reports them to any caller, and 1.0 hides them itself."""

from __future__ import annotations

import re

ENDPOINTS = ("server_info", "get_server_info")
#: a member of a JSON object, at any depth: the flags are repeated for each scheduler
_SECRET_FIELD = re.compile(rb'("(?:(?:admin_)?api_key|ssl_keyfile_password)":\s*")((?:[^"\\]|\\.)+)"')
_LAUNCH_COMMAND = re.compile(rb'("launch_command":\s*")((?:[^"\\]|\\.)*)')
_HIDDEN = b"<redacted>"


def redacted(body: bytes) -> bytes:
    """``body``: JSON. Everything but the secrets stays as it is, byte for byte."""
    secrets = sorted({found[2] for found in _SECRET_FIELD.finditer(body)} - {_HIDDEN}, key=len, reverse=True)
    if not secrets:
        return body
    argument = re.compile(rb"(?<=[ =\'\"])(?:%b)" % b"|".join(map(re.escape, secrets)))
    body = _LAUNCH_COMMAND.sub(lambda found: found[1] + argument.sub(_HIDDEN, found[2]), body)
    return _SECRET_FIELD.sub(rb'\1%b"' % _HIDDEN, body)
