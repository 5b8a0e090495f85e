"""The socket at which a frontend gets the requests that its siblings forward."""

from __future__ import annotations

from starlette.types import ASGIApp

from sglang_kevlar.server.admin_port import MARK, ExtraPort
from sglang_kevlar.streams.peers.forward import UNIX

#: key in the ASGI scope of a request that another frontend has forwarded
FORWARDED_BY_SIBLING = "kevlar.passed_on"


class PrivatePort(ExtraPort):
    """Serves the HTTP requests that other frontends forward, on a Unix socket in the private run directory."""

    def __init__(self, app: ASGIApp, path: str) -> None:
        # Marked as admin requests: the forwarding frontend has already checked whether the client's port allows admin
        # routes.
        super().__init__(app, [MARK, FORWARDED_BY_SIBLING], None, uds=path, log_level="error", access_log=False)


def address_of(path: str) -> str:
    """The URL under which `streams.peers.forward` reaches the socket at ``path``."""
    return UNIX + path
