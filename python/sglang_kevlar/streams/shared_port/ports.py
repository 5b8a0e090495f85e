"""The socket at which a frontend gets the requests that its siblings forward."""

from __future__ import annotations

from starlette.types import ASGIApp

from sglang_kevlar.server.admin_port import MARK, ExtraPort
from sglang_kevlar.streams.peers.forward import UNIX

#: key in the ASGI scope of a request that another frontend has passed on
PASSED_ON = "kevlar.passed_on"


class PrivatePort(ExtraPort):
    """Answers HTTP requests that other frontends pass on, at a Unix socket in the private run directory."""

    def __init__(self, app: ASGIApp, path: str) -> None:
        # The frontend that passed it on has decided whether the client may ask for an operator's path at its port.
        super().__init__(app, [MARK, PASSED_ON], None, uds=path, log_level="error", access_log=False)


def address_of(path: str) -> str:
    """The URL under which `streams.peers.forward` reaches the socket at ``path``."""
    return UNIX + path
