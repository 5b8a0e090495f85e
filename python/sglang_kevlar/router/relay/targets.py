"""Which plain server gets a request that passes through, and how it is asked."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import aiohttp
import msgspec
from starlette.types import Scope
from yarl import URL

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.router.external import tls
from sglang_kevlar.router.external.client_request import HOP_BY_HOP_HEADERS
from sglang_kevlar.router.external.http import CONNECT_TIMEOUT_S, parsed
from sglang_kevlar.router.external.pd_pairs import (
    BusyError,
    KVTransferUnreachableError,
    PdPairs,
    PrefillFailedError,
    PrefillRefusedError,
)
from sglang_kevlar.router.external.table import ExternalWorker
from sglang_kevlar.streams.peers.forward import path_of

#: seconds between two looks for servers that are lost
LOOK = 0.5
#: Our own HTTP server writes these into each answer, or says itself whose pages may read it (--cors-allowed-origins).
_OF_SERVER = frozenset(
    b"connection keep-alive transfer-encoding trailer date server access-control-allow-origin "
    b"access-control-allow-credentials access-control-expose-headers".split()
)
#: what the HTTP client would add where a client of ours sent none
_NOT_ADDED = ("Accept", "Accept-Encoding", "User-Agent", "Content-Type")


class NotReachedError(Exception):
    """The server took no connection, so it has not seen the request."""


class ConnectionLostError(Exception):
    """The connection to the server broke off. It may have begun with the request."""


class RelayTarget:
    def __init__(self, server: ExternalWorker, load: Callable[[int], int]) -> None:
        """``load``: how many requests a group has."""
        self.server = server
        self.url = server.url
        self._load = load
        #: requests that passed through and have not ended
        self.running = 0

    @property
    def is_there(self) -> bool:
        return self.server.unreachable_since is None and not self.server.lifecycle.is_over

    @property
    def order(self) -> tuple[bool, int]:
        """The lowest is the first choice."""
        lifecycle = self.server.lifecycle
        serves = lifecycle.is_ready and not lifecycle.is_emptied and not lifecycle.suspicions
        return not serves, self.load

    @property
    def load(self) -> int:
        return self.running + self._load(self.server.id)


class RelayTargets:
    def __init__(
        self,
        known: Mapping[int, ExternalWorker],
        load: Callable[[int], int],
        choose: Callable[[str | None], int | None] = lambda key: None,
        pairs: PdPairs | None = None,
    ) -> None:
        """``known``: the servers that there are now. ``load``: see `RelayTarget`. ``choose``: by a routing key, see
        `RequestRouter.for_unread`. ``pairs``: where prompts are computed for servers that do not do that."""
        self._known = known
        self._load = load
        self._choose = choose
        self._pairs = pairs
        self._targets: dict[ExternalWorker, RelayTarget] = {}
        self._session: aiohttp.ClientSession | None = None
        self._turn = 0
        #: the limits of what is under way, each with the life of the server that it needs
        self._under_way: dict[asyncio.Timeout, GroupLifecycle] = {}
        self._watching: asyncio.Task[None] | None = None

    @property
    def all(self) -> list[RelayTarget]:
        before = self._targets
        self._targets = {
            server: before.get(server) or RelayTarget(server, self._load) for server in self._known.values()
        }
        return [*self._targets.values()]

    def running(self, server: ExternalWorker) -> int:
        """How many requests passed through to this server and have not ended."""
        target = self._targets.get(server)
        return 0 if target is None else target.running

    def in_order(self, key: str | None = None) -> list[RelayTarget]:
        """The chosen one first. Then those that probably live, and of these the one with the fewest requests.

        Those where nobody listens are left out. All requests that wait would try to connect again and again, and one
        of these connections could keep the port from its server (`runtime.processes.port_probe`). Those that were lost
        are left out until they serve again.
        """
        chosen = self._choose(key)
        self._turn += 1
        servers = [one for one in self.all if one.server.half != "prefill" and one.is_there]
        start = self._turn % max(1, len(servers))
        return sorted([*servers[start:], *servers[:start]], key=lambda one: (one.server.id != chosen, *one.order))

    @asynccontextmanager
    async def while_living(self, server: RelayTarget) -> AsyncIterator[None]:
        """Raises TimeoutError when the server is known to be lost: one that hangs does not close its connections."""
        server.running += 1
        try:
            async with asyncio.timeout(None) as limit:
                self._under_way[limit] = server.server.lifecycle
                if self._watching is None:
                    self._watching = asyncio.ensure_future(self._watch())
                try:
                    yield
                finally:
                    self._under_way.pop(limit, None)
        finally:
            server.running -= 1

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(LOOK)
            for limit, lifecycle in list(self._under_way.items()):
                if lifecycle.is_over:
                    del self._under_way[limit]
                    limit.reschedule(0.0)

    @asynccontextmanager
    async def paired(
        self, server: RelayTarget, scope: Scope, body: bytes, waits: Callable[[], bool]
    ) -> AsyncIterator[bytes]:
        """What this server is to be asked. If it computes no prompts, another one does meanwhile.

        ``waits``: whether nothing of the answer has come. Raises NotReachedError, Died, Refused.
        """
        request = parsed(body) if server.server.half and scope["method"] == "POST" else None
        if not isinstance(request, dict) or self._pairs is None:
            yield body
            return
        if _wants_several(request):
            raise RefusedError(
                400, "n: the halves of a pair wait for each other then, unless the router reads the request"
            )
        try:
            async with self._pairs.prompt(server.server.lifecycle, request, waits, path_of(scope)) as prompt:
                yield msgspec.json.encode({**request, **prompt.meeting})
        except (BusyError, KVTransferUnreachableError) as full:
            raise NotReachedError(str(full)) from full
        except PrefillFailedError as error:
            raise ConnectionLostError(str(error)) from error
        except PrefillRefusedError as error:
            raise RefusedError(error.status, str(error)) from error

    async def ask(self, server: RelayTarget, scope: Scope, body: bytes) -> aiohttp.ClientResponse:
        """Send the client's request to this server. Raises NotReachedError, Died."""
        path = path_of(scope)
        if not path.startswith("/"):  # or a part of it could be read as another host
            path = f"/{path}"
        query = scope.get("query_string", b"").decode("latin-1")
        target = URL(f"{server.url}{path}{'?' if query else ''}{query}", encoded=True)
        headers = [(name, value) for name, value in scope["headers"] if name not in HOP_BY_HOP_HEADERS]
        if (key := server.server.named.key) is not None:
            headers = [each for each in headers if each[0] != b"authorization"]
            headers.append((b"authorization", f"Bearer {key}".encode()))
        try:
            return await self._http().request(
                scope["method"],
                target,
                data=body or None,
                headers=[(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers],
                skip_auto_headers=_NOT_ADDED,
                allow_redirects=False,
            )
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            raise NotReachedError(str(error)) from error
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise ConnectionLostError(str(error) or type(error).__name__) from error

    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
            # A connection that is used again may be closed by the server just then, which would look like its death.
            connector = aiohttp.TCPConnector(limit=0, force_close=True, ssl=tls.context())
            self._session = aiohttp.ClientSession(
                timeout=timeout, connector=connector, cookie_jar=aiohttp.DummyCookieJar(), auto_decompress=False
            )
        return self._session

    async def close(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
        if self._session is not None:
            await self._session.close()


def _wants_several(request: Mapping[str, Any]) -> bool:
    sampling = request.get("sampling_params")
    given = [request, *(sampling if isinstance(sampling, list) else [sampling])]
    return any(isinstance(one, dict) and isinstance(one.get("n"), int) and one["n"] > 1 for one in given)


def headers_of(response: aiohttp.ClientResponse, url: str) -> Iterable[tuple[bytes, bytes]]:
    """What the client gets of the headers of the server at ``url``. A redirect to that server leads to the router."""
    for name, value in response.raw_headers:
        name = name.lower()
        if name == b"location":
            value = _without_server(value.decode("latin-1"), url).encode("latin-1")
        if name not in _OF_SERVER and (name, value) != (b"vary", b"Origin"):
            yield name, value


def _without_server(location: str, url: str) -> str:
    server, target = urlsplit(url), urlsplit(location)
    if target.netloc != server.netloc:
        return location
    path = "/" + target.path.removeprefix(server.path).lstrip("/")
    return urlunsplit(("", "", path, target.query, target.fragment))
