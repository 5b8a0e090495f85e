"""The port that the frontends of a launch share, and the socket at which each gets what another one passes on."""

from __future__ import annotations

import socket

import uvicorn
from starlette.types import ASGIApp

from sglang_kevlar.runtime.processes.held_ports import shared_sockets
from sglang_kevlar.server.admin_port import MARK, ExtraPort
from sglang_kevlar.streams.peers.forward import UNIX


def share_port(inherited: list[socket.socket]) -> None:
    """Let upstream's HTTP server, which uvicorn runs, listen where the other frontends of this launch listen, too, or
    at sockets that it has ``inherited``."""
    serve = uvicorn.Server.serve

    async def shared(self: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
        if sockets is None and self.config.uds is None:
            sockets = inherited or shared_sockets(self.config.host, self.config.port)
        await serve(self, sockets)

    uvicorn.Server.serve = shared  # type: ignore[method-assign]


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
