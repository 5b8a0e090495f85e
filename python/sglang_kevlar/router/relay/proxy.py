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
from sglang_kevlar.server.middleware import BUSY_RETRY_AFTER
from sglang_kevlar.server.midstream_errors import RelayedResponses, StartedResponse
from sglang_kevlar.server.routing_hints import routing_key
from sglang_kevlar.streams.peers.forward import until_left

#: the header that marks a response without failover; its value is the reason
UNPROTECTED = b"x-kevlar-unprotected"
#: how often to retry while no worker is reachable
RETRY = 0.5
#: each worker's timeout for a request that is broadcast to all
ALL_TIMEOUT = 30.0
_ERROR_EVENT = b'data: {"error"'


class Relay:
    def __init__(
        self, servers: RelayTargets, hold_timeout: float, hold_queue: int, deaths: int, metrics: NoMetrics
    ) -> None:
        """``hold_timeout``, ``hold_queue``: how many seconds, and how many requests, may wait while no worker is up.

        ``max_crashes``: a request is not retried after this many workers have crashed while serving it.
        """
        self.servers = servers
        self.under_way = RelayedResponses()
        self._hold_timeout = hold_timeout
        self._hold_queue = hold_queue
        self._deaths = deaths
        self._metrics = metrics
        #: how many requests were relayed without failover, by reason
        self.passed: Counter[Unprotected] = Counter()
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

        def pass_on(answer: StartedResponse) -> Awaitable[None]:
            return until_left(self._answer(scope, body, answer, why, chosen), receive)

        await self.under_way.run(scope, receive, send, pass_on)

    def _count(self, why: Unprotected) -> None:
        self.passed[why] += 1
        self._metrics.unprotected(why)

    async def _answer(
        self, scope: Scope, body: bytes, answer: StartedResponse, why: Unprotected | None, chosen: Sequence[RelayTarget]
    ) -> None:
        deaths, loop = 0, asyncio.get_running_loop()
        until = loop.time() + (0.0 if why is None else self._hold_timeout)
        while True:
            servers, chosen = chosen or self.servers.in_order(routing_key.get()), ()
            for server in servers:
                passed_over = () if server is servers[-1] else _ask_next_after(scope, why)
                try:
                    return await self._from(server, scope, body, answer, why, passed_over)
                except NotReachedError:
                    continue
                except RefusedError as refused:
                    return await answer.fail(refused.failure)
                except ConnectionLostError as died:
                    deaths += 1
                    if deaths >= self._deaths or (why == "route" and scope["method"] not in ("GET", "HEAD")):
                        # An unknown route may not be idempotent, so its request is not sent twice.
                        text = f"{deaths} server(s) died or broke the connection under this request: {died}"
                        return await answer.fail(Failure(502, text, "poison"))
            if loop.time() >= until or self._waiting >= self._hold_queue:
                return await answer.fail(Failure(503, "no server can be reached", "no_group", BUSY_RETRY_AFTER))
            self._waiting += 1
            try:
                await asyncio.sleep(RETRY)
            finally:
                self._waiting -= 1

    async def _from(
        self,
        server: RelayTarget,
        scope: Scope,
        body: bytes,
        answer: StartedResponse,
        why: Unprotected | None,
        passed_over: Collection[int],
    ) -> None:
        """Relay this worker's response.

        Raises NotReachedError or ConnectionLostError only while the client has received nothing. ``retry_statuses``:
        the statuses after which the next worker is tried.
        """
        try:
            async with (
                self.servers.while_living(server),
                self.servers.paired(server, scope, body, lambda: answer.start is None) as asked,
                await self.servers.ask(server, scope, asked) as response,
            ):
                if response.status in BAD_GATEWAY:
                    raise ConnectionLostError(f"a proxy answers with status {response.status}")
                if response.status in passed_over:
                    raise NotReachedError(f"status {response.status}")
                piece = await response.content.readany()
                headers = list(headers_of(response, server.url))
                if why == "refused" and (response.status >= 400 or piece.startswith(_ERROR_EVENT)):
                    why = None  # the worker refuses it too
                elif why == "refused":
                    self._count(why)
                if why is not None:
                    headers.append((UNPROTECTED, why.encode()))
                await answer.send({"type": "http.response.start", "status": response.status, "headers": headers})
                while piece:
                    await answer.send({"type": "http.response.body", "body": piece, "more_body": True})
                    piece = await response.content.readany()
        except (aiohttp.ClientError, TimeoutError) as error:  # another OSError would be the client's
            problem = str(error) or "it is silent"
            if answer.start is None:
                raise ConnectionLostError(problem) from error
            # The client must not mistake a truncated response for a complete one.
            text = "the answer is cut off, because it was passed through unprotected and its server is lost"
            text += f" ({server.url}: {problem})"
            await answer.fail(Failure(502, text, "not_continuable", BUSY_RETRY_AFTER))
        else:
            await answer.send({"type": "http.response.body", "body": b"", "more_body": False})

    async def to_all(self, scope: Scope, body: bytes) -> Mapping[str, str]:
        """Broadcast a request to all workers. Returns the errors, by URL."""

        async def ask(server: RelayTarget) -> str:
            try:
                async with asyncio.timeout(ALL_TIMEOUT):
                    response = await self.servers.ask(server, scope, body)
                    async with response:
                        text = (await response.read()).decode(errors="replace")
                return "" if response.status < 400 else f"status {response.status}: {text[:200].strip()}"
            except (NotReachedError, ConnectionLostError, aiohttp.ClientError, OSError) as error:
                return str(error) or type(error).__name__

        servers = self.servers.all
        answers = await asyncio.gather(*map(ask, servers))
        return {server.url: problem for server, problem in zip(servers, answers, strict=True) if problem}

    async def close(self) -> None:
        with contextlib.suppress(aiohttp.ClientError):
            await self.servers.close()


def _ask_next_after(scope: Scope, why: Unprotected | None) -> Collection[int]:
    """The statuses with which one worker refuses a request that another worker may serve."""
    if "/v1/responses" in scope["path"]:
        return 404, 503  # only one worker has a stored response
    return () if why == "route" else (503,)  # its queue is full
