"""Chooses the external worker for a relayed request, and sends the request to it."""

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

#: how often to check for lost workers
POLL_INTERVAL_S = 0.5
#: Headers that the frontend's HTTP server writes itself, including those for CORS (--cors-allowed-origins).
_OWN_HEADERS = frozenset(
    b"connection keep-alive transfer-encoding trailer date server access-control-allow-origin "
    b"access-control-allow-credentials access-control-expose-headers".split()
)
#: headers that aiohttp would add if the client sent none
_NOT_ADDED = ("Accept", "Accept-Encoding", "User-Agent", "Content-Type")


class NotReachedError(Exception):
    """The worker accepted no connection, so it has not seen the request."""


class ConnectionLostError(Exception):
    """The connection to the worker broke. The worker may have started the request."""


class RelayTarget:
    def __init__(self, server: ExternalWorker, load: Callable[[int], int]) -> None:
        """``load`` returns how many journaled requests a group has."""
        self.server = server
        self.url = server.url
        self._load = load
        #: relayed requests in flight
        self.running = 0

    @property
    def is_reachable(self) -> bool:
        return self.server.unreachable_since is None and not self.server.lifecycle.is_over

    @property
    def order(self) -> tuple[bool, int]:
        """The sort key: the lowest value is the first choice."""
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
        """``known``: the current workers. ``load``: see `RelayTarget`. ``choose`` picks a worker for a routing key, see
        `RequestRouter.for_unparsed`. ``pairs`` runs the prefill for decode workers (PD disaggregation)."""
        self._known = known
        self._load = load
        self._choose = choose
        self._pairs = pairs
        self._targets: dict[ExternalWorker, RelayTarget] = {}
        self._session: aiohttp.ClientSession | None = None
        self._round_robin = 0
        #: the timeout of each request in flight, with the lifecycle of its worker
        self._timeouts: dict[asyncio.Timeout, GroupLifecycle] = {}
        self._watching: asyncio.Task[None] | None = None

    @property
    def all(self) -> list[RelayTarget]:
        before = self._targets
        self._targets = {
            server: before.get(server) or RelayTarget(server, self._load) for server in self._known.values()
        }
        return [*self._targets.values()]

    def running(self, server: ExternalWorker) -> int:
        """How many relayed requests are in flight on this worker."""
        target = self._targets.get(server)
        return 0 if target is None else target.running

    def in_order(self, key: str | None = None) -> list[RelayTarget]:
        """The candidates: first the worker that ``key`` selects, then the healthy ones, least loaded first.

        Workers that do not listen are left out. All waiting requests would keep trying to connect, and one of these
        connections could occupy the port that the worker needs (`runtime.processes.port_probe`). Lost workers are left
        out until they serve again.
        """
        chosen = self._choose(key)
        self._round_robin += 1
        servers = [one for one in self.all if one.server.half != "prefill" and one.is_reachable]
        start = self._round_robin % max(1, len(servers))
        return sorted([*servers[start:], *servers[:start]], key=lambda one: (one.server.id != chosen, *one.order))

    @asynccontextmanager
    async def while_alive(self, server: RelayTarget) -> AsyncIterator[None]:
        """Raises TimeoutError once the worker is known to be lost, because a hung worker keeps its connections open."""
        server.running += 1
        try:
            async with asyncio.timeout(None) as limit:
                self._timeouts[limit] = server.server.lifecycle
                if self._watching is None:
                    self._watching = asyncio.ensure_future(self._watch())
                try:
                    yield
                finally:
                    self._timeouts.pop(limit, None)
        finally:
            server.running -= 1

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for limit, lifecycle in list(self._timeouts.items()):
                if lifecycle.is_over:
                    del self._timeouts[limit]
                    limit.reschedule(0.0)

    @asynccontextmanager
    async def paired(
        self, server: RelayTarget, scope: Scope, body: bytes, waits: Callable[[], bool]
    ) -> AsyncIterator[bytes]:
        """Yield the body to send to this worker. For a decode worker, a prefill worker runs the prompt meanwhile.

        ``waits`` returns whether the response has yet to begin. Raises NotReachedError, ConnectionLostError or
        RefusedError.
        """
        request = parsed(body) if server.server.half and scope["method"] == "POST" else None
        if not isinstance(request, dict) or self._pairs is None:
            yield body
            return
        if _wants_several(request):
            raise RefusedError(
                400, "n: must be 1 in a relayed request, or the prefill and decode workers wait for each other"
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
        """Send the client's request to this worker. Raises NotReachedError or ConnectionLostError."""
        path = path_of(scope)
        if not path.startswith("/"):  # else its beginning could be parsed as part of the host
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
            # No keep-alive: the worker may close an idle connection just as it is reused, which would look like a
            # crash.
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
    """The headers of the worker at ``url`` that the client gets. Redirects to that worker point to the router."""
    for name, value in response.raw_headers:
        name = name.lower()
        if name == b"location":
            value = _without_server(value.decode("latin-1"), url).encode("latin-1")
        if name not in _OWN_HEADERS and (name, value) != (b"vary", b"Origin"):
            yield name, value


def _without_server(location: str, url: str) -> str:
    server, target = urlsplit(url), urlsplit(location)
    if target.netloc != server.netloc:
        return location
    path = "/" + target.path.removeprefix(server.path).lstrip("/")
    return urlunsplit(("", "", path, target.query, target.fragment))
