"""The lender's I/O: the route at which borrowers open their links.

It is outside the check of the API key, which a borrower proves without sending it (`siblings.handshake`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection
from ipaddress import IPv6Address, ip_address

import msgspec
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from sglang_kevlar.config.addresses import split_address
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.siblings import handshake
from sglang_kevlar.siblings.connection import Connection, LinkError
from sglang_kevlar.siblings.handshake import Identity
from sglang_kevlar.siblings.lender import Client, Lender
from sglang_kevlar.siblings.neighbours import Neighbours
from sglang_kevlar.siblings.protocol import PATH, DiscardKv, Hello, ToLender

logger = logging.getLogger(__name__)

#: Four neighbours with many frontends each, and those of a ring that is changing.
MAX_BORROWERS = 256
#: how long the last messages of a link may take to leave
FLUSH_TIMEOUT_S = 1.0
_HEADERS = [(b"content-type", b"application/octet-stream"), (b"connection", b"close")]

_decoder: msgspec.msgpack.Decoder[ToLender] = msgspec.msgpack.Decoder(ToLender)


class Links:
    """The links of all borrowers."""

    def __init__(
        self,
        lender: Lender,
        own: Identity,
        lease_s: float,
        neighbours: Neighbours,
        discard_kv: Callable[[str], None],
    ) -> None:
        """
        Args:
            lender: gets the borrowers and their messages.
            own: what this server proves to them.
            lease_s: --lease.
            neighbours: has the addresses that --siblings names now, and learns from which hosts siblings connect.
            discard_kv: is called with the name of a borrower whose KV is corrupt.
        """
        self._lender = lender
        self._own = own
        self._lease_s = lease_s
        self._neighbours = neighbours
        self._discard_kv = discard_kv
        self._connections: set[Connection] = set()
        self._is_closed = False
        self._log = RareLog(logger)

    def close(self) -> None:
        """The HTTP server would wait for these responses for ever."""
        self._is_closed = True
        for connection in self._connections:
            connection.close()

    async def serve(self, scope: Scope, receive: Receive, send: Send) -> None:
        if self._is_closed:
            await JSONResponse({"error": "this server is shutting down"}, 503)(scope, receive, send)
            return
        connection = Connection(self._lease_s)
        connection.chunks = _body(receive)
        writer: asyncio.Task[None] | None = None
        self._connections.add(connection)
        try:
            async with connection.running():
                hello = await handshake.receive_hello(connection)
                writer = asyncio.create_task(_respond(connection, send))
                await self._talk(connection, hello, (scope.get("client") or ("",))[0])
        except LinkError as error:
            logger.debug("The link of a borrower has ended: %s", error)
        finally:
            self._connections.discard(connection)
            if writer is not None:
                await asyncio.wait([writer], timeout=FLUSH_TIMEOUT_S)
                writer.cancel()
        if writer is None:
            refusal = {"error": f"{PATH} is only for other servers that have --siblings"}
            await JSONResponse(refusal, 400, {"connection": "close"})(scope, receive, send)

    async def _talk(self, connection: Connection, hello: Hello, host: str) -> None:
        name = await handshake.as_lender(connection, self._own, hello)
        self._make_place()
        self._neighbours.on_dialled_from(_at_host(host, self._neighbours.listed))
        client = self._client(connection, name, host)
        self._lender.attach(client)
        try:
            while True:
                message = await connection.receive(_decoder)
                if not isinstance(message, DiscardKv):
                    self._lender.on_client_message(client, message)
                elif self._own.key_kind == "cluster key":  # without it, this server has none of the borrower's KV
                    self._discard_kv(name)
        finally:
            self._lender.detach(client)

    def _make_place(self) -> None:
        """Strangers must not keep siblings out. Raises LinkError."""
        clients = self._lender.clients
        if len(clients) < MAX_BORROWERS:
            return
        if (stranger := next((each for each in clients if not each.is_member()), None)) is None:
            self._log("full", "A sibling is refused, because %d borrowers are connected.", MAX_BORROWERS)
            raise LinkError("too many borrowers are connected")
        stranger.link.close()

    def _client(self, connection: Connection, name: str, host: str) -> Client:
        has_key = self._own.key_kind != "no key"
        was_listed = self._own.key_kind == "cluster key"

        def is_member() -> bool:
            """A pod leaves its Service's name when it is unready, which is just when it borrows."""
            nonlocal was_listed
            was_listed = was_listed or bool(_at_host(host, self._neighbours.listed))
            return was_listed

        def refusal() -> str:
            is_served = is_member() or has_key
            return "" if is_served else f"without a key it lends only to what --siblings lists, which {host} is not"

        return Client(connection, name, has_key, refusal, is_member)


class LendingRoute:
    """An ASGI middleware."""

    def __init__(self, app: ASGIApp, links: Links) -> None:
        self._app = app
        self._links = links

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_link = scope["type"] == "http" and scope["path"].removeprefix(scope.get("root_path", "")) == PATH
        await (self._links.serve if is_link else self._app)(scope, receive, send)


async def _body(receive: Receive) -> AsyncIterator[bytes]:
    while (message := await receive())["type"] == "http.request":
        yield message.get("body", b"")
        if not message.get("more_body"):
            return


async def _respond(connection: Connection, send: Send) -> None:
    with contextlib.suppress(OSError, RuntimeError):  # the borrower has disconnected, which the reader notices
        await send({"type": "http.response.start", "status": 200, "headers": _HEADERS})
        async for data in connection.outgoing():
            await send({"type": "http.response.body", "body": data, "more_body": True})
        await send({"type": "http.response.body"})


def _at_host(host: str, addresses: Collection[str]) -> set[str]:
    """Those addresses that are on ``host``. A connection to any loopback address comes from the same one."""
    try:
        peer = ip_address(host)
        listed = {address: ip_address(split_address(address)[0]) for address in addresses}
    except ValueError:
        return set()
    if isinstance(peer, IPv6Address):
        peer = peer.ipv4_mapped or peer
    return {address for address, ip in listed.items() if ip == peer or (ip.is_loopback and peer.is_loopback)}
