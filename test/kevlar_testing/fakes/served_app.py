"""An ASGI app behind the frontend's HTTP server, on loopback."""

from __future__ import annotations

import asyncio
import contextlib

import uvicorn

from sglang_kevlar.http_common import connections


class Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self):
        yield


@contextlib.asynccontextmanager
async def serving(app, **options):
    server = Server(uvicorn.Config(app, port=0, http=connections.PacedConnection, lifespan="off", **options))
    task = asyncio.create_task(server.serve())
    while not server.started:
        await asyncio.sleep(0.01)
    yield server.servers[0].sockets[0].getsockname()[1]
    server.should_exit = True
    await task
