"""Lets the HTTP server listen at sockets that it shares with other frontends, or has inherited from the launcher."""

from __future__ import annotations

import socket

import uvicorn

from sglang_kevlar.runtime.processes.held_ports import shared_sockets


def share_port(inherited: list[socket.socket]) -> None:
    """Make uvicorn listen at the ``inherited`` sockets, or else at the port that all frontends of this launch share."""
    serve = uvicorn.Server.serve

    async def shared(self: uvicorn.Server, sockets: list[socket.socket] | None = None) -> None:
        if sockets is None and self.config.uds is None:
            sockets = inherited or shared_sockets(self.config.host, self.config.port)
        await serve(self, sockets)

    uvicorn.Server.serve = shared  # type: ignore[method-assign]
