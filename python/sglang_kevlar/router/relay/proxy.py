"""Relays requests to external workers, and their responses back, byte for byte.

The client receives nothing before the first chunk of the response body. If the worker crashes before that chunk, the
request is retried on another worker.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Collection, Mapping, Sequence

import aiohttp
from starlette.types import Receive, Scope, Send

from sglang_kevlar.core.failure import Failure, RefusedError
from sglang_kevlar.observability.metrics import NoMetrics, Unprotected
from sglang_kevlar.router.external.http import BAD_GATEWAY
from sglang_kevlar.router.relay.targets import (
    ConnectionLostError,
    NotReachedError,
    RelayTarget,
    RelayTargets,
    headers_of,
)
from sglang_kevlar.server.middleware import BUSY_RETRY_AFTER_S
from sglang_kevlar.server.midstream_errors import RelayedResponses, StartedResponse
from sglang_kevlar.server.routing_hints import routing_key
from sglang_kevlar.streams.peers.forward import run_until_disconnect

#: the header that marks a response without failover; its value is the reason
UNPROTECTED = b"x-kevlar-unprotected"
#: how often to retry while no worker is reachable
RETRY_INTERVAL_S = 0.5
#: each worker's timeout for a request that is broadcast to all
BROADCAST_TIMEOUT_S = 30.0
_ERROR_EVENT = b'data: {"error"'


class Relay:
    def __init__(
        self, servers: RelayTargets, hold_timeout: float, hold_queue: int, max_crashes: int, metrics: NoMetrics
    ) -> None:
        """``hold_timeout``, ``hold_queue``: how many seconds, and how many requests, may wait while no worker is up.

        ``max_crashes``: a request is not retried after this many workers have crashed while serving it.
        """
        self.servers = servers
        self.under_way = RelayedResponses()
        self._hold_timeout = hold_timeout
        self._hold_queue = hold_queue
        self._max_crashes = max_crashes
        self._metrics = metrics
        #: how many requests were relayed without failover, by reason
        self.relayed: Counter[Unprotected] = Counter()
        self._waiting = 0

    async def to_one(
        self,
        scope: Scope,
        body: bytes,
        receive: Receive,
        send: Send,
        why: Unprotected | None,
        chosen: Sequence[RelayTarget] = (),
    ) -> None:
        """Relay a request to one worker.

        ``why``: the reason why the response has no failover; None for a request that only asks about the worker.
        ``chosen``: the result of `RelayTargets.in_order`, if the caller already has it.
        """
        if why is not None and why != "refused":
            self._count(why)

        def relay(downstream: StartedResponse) -> Awaitable[None]:
            return run_until_disconnect(self._relay_with_retries(scope, body, downstream, why, chosen), receive)

        await self.under_way.run(scope, receive, send, relay)

    def _count(self, why: Unprotected) -> None:
        self.relayed[why] += 1
        self._metrics.unprotected(why)

    async def _relay_with_retries(
        self,
        scope: Scope,
        body: bytes,
        downstream: StartedResponse,
        why: Unprotected | None,
        chosen: Sequence[RelayTarget],
    ) -> None:
        crashes, loop = 0, asyncio.get_running_loop()
        until = loop.time() + (0.0 if why is None else self._hold_timeout)
        while True:
            servers, chosen = chosen or self.servers.in_order(routing_key.get()), ()
            for server in servers:
                retry_statuses = () if server is servers[-1] else _retry_statuses(scope, why)
                try:
                    return await self._relay_from(server, scope, body, downstream, why, retry_statuses)
                except NotReachedError:
                    continue
                except RefusedError as refused:
                    return await downstream.fail(refused.failure)
                except ConnectionLostError as lost:
                    crashes += 1
                    if crashes >= self._max_crashes or (why == "route" and scope["method"] not in ("GET", "HEAD")):
                        # An unknown route may not be idempotent, so its request is not sent twice.
                        text = (
                            f"{crashes} worker(s) crashed or dropped the connection while serving this request: {lost}"
                        )
                        return await downstream.fail(Failure(502, text, "poison"))
            if loop.time() >= until or self._waiting >= self._hold_queue:
                return await downstream.fail(Failure(503, "no worker can be reached", "no_group", BUSY_RETRY_AFTER_S))
            self._waiting += 1
            try:
                await asyncio.sleep(RETRY_INTERVAL_S)
            finally:
                self._waiting -= 1

    async def _relay_from(
        self,
        server: RelayTarget,
        scope: Scope,
        body: bytes,
        downstream: StartedResponse,
        why: Unprotected | None,
        retry_statuses: Collection[int],
    ) -> None:
        """Relay this worker's response.

        Raises NotReachedError or ConnectionLostError only while the client has received nothing. ``retry_statuses``:
        the statuses after which the next worker is tried.
        """
        try:
            async with (
                self.servers.while_alive(server),
                self.servers.paired(server, scope, body, lambda: downstream.start is None) as worker_body,
                await self.servers.ask(server, scope, worker_body) as response,
            ):
                if response.status in BAD_GATEWAY:
                    raise ConnectionLostError(f"a proxy responded with status {response.status}")
                if response.status in retry_statuses:
                    raise NotReachedError(f"status {response.status}")
                chunk = await response.content.readany()
                headers = list(headers_of(response, server.url))
                if why == "refused" and (response.status >= 400 or chunk.startswith(_ERROR_EVENT)):
                    why = None  # the worker refuses it too
                elif why == "refused":
                    self._count(why)
                if why is not None:
                    headers.append((UNPROTECTED, why.encode()))
                await downstream.send({"type": "http.response.start", "status": response.status, "headers": headers})
                while chunk:
                    await downstream.send({"type": "http.response.body", "body": chunk, "more_body": True})
                    chunk = await response.content.readany()
        except (aiohttp.ClientError, TimeoutError) as error:  # another OSError would be the client's
            problem = str(error) or "the worker does not respond"
            if downstream.start is None:
                raise ConnectionLostError(problem) from error
            # The client must not mistake a truncated response for a complete one.
            text = "the response is cut off, because it was relayed without failover and its worker is lost"
            text += f" ({server.url}: {problem})"
            await downstream.fail(Failure(502, text, "not_continuable", BUSY_RETRY_AFTER_S))
        else:
            await downstream.send({"type": "http.response.body", "body": b"", "more_body": False})

    async def to_all(self, scope: Scope, body: bytes) -> Mapping[str, str]:
        """Broadcast a request to all workers. Returns the errors, by URL."""

        async def ask(server: RelayTarget) -> str:
            try:
                async with asyncio.timeout(BROADCAST_TIMEOUT_S):
                    response = await self.servers.ask(server, scope, body)
                    async with response:
                        text = (await response.read()).decode(errors="replace")
                return "" if response.status < 400 else f"status {response.status}: {text[:200].strip()}"
            except (NotReachedError, ConnectionLostError, aiohttp.ClientError, OSError) as error:
                return str(error) or type(error).__name__

        servers = self.servers.all
        problems = await asyncio.gather(*map(ask, servers))
        return {server.url: problem for server, problem in zip(servers, problems, strict=True) if problem}

    async def close(self) -> None:
        with contextlib.suppress(aiohttp.ClientError):
            await self.servers.close()


def _retry_statuses(scope: Scope, why: Unprotected | None) -> Collection[int]:
    """The statuses with which one worker refuses a request that another worker may serve."""
    if "/v1/responses" in scope["path"]:
        return 404, 503  # only one worker has a stored response
    return () if why == "route" else (503,)  # its queue is full
