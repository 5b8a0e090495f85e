"""The server's side of `pod_protocol.handover`: the router's call, and how long a stopping server stays for it."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from sglang_kevlar.core import clock
from sglang_kevlar.pod_protocol.handover import SEND_TIMEOUT_S
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER

#: A router that has polled within this time before SIGTERM gets as long to notice it. It polls each second.
NOTICE_S = 3.0
#: After SIGTERM, calls keep the server for at most this long.
MAX_STAY_S = 60.0
#: A router may call again, because the holder has changed.
NEXT_CALL_S = 0.5
POLL_INTERVAL_S = 0.1


class ServerHandover:
    def __init__(self, send_backlog: Callable[[float], Awaitable[bool]], count_requests: Callable[[], int]) -> None:
        """``send_backlog``: `ConnectedGroups.send_backlog`. ``count_requests``: returns how many are in flight."""
        self._send_backlog = send_backlog
        self._count_requests = count_requests
        #: monotonic times: of a router's last poll, and until when a router's call is expected
        self._polled_at = -math.inf
        self._expected_until = -math.inf
        #: when all calls end (monotonic time); infinite before SIGTERM
        self._closes_at = math.inf
        self._calls = 0
        self._staying: asyncio.Task[None] | None = None

    def on_router_poll(self) -> None:
        self._polled_at = clock.monotonic()

    async def respond(self, request: Request) -> Response:
        """The route. It responds when the holder has all KV, and the body ends when this server waits no longer."""
        if clock.monotonic() >= self._closes_at:
            return Response(status_code=HTTPStatus.SERVICE_UNAVAILABLE)
        with self._counting_call():
            await self._send_backlog(SEND_TIMEOUT_S)
        return StreamingResponse(self._open_body(request), media_type="text/plain")

    async def _open_body(self, request: Request) -> AsyncIterator[bytes]:
        ends_at = clock.monotonic() + MAX_STAY_S
        with self._counting_call():
            yield b"\n"  # a proxy may hold the headers back until the body begins
            while clock.monotonic() < min(ends_at, self._closes_at):
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        if (await request.receive())["type"] == "http.disconnect":
                            return

    @contextmanager
    def _counting_call(self) -> Iterator[None]:
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1
            self._expected_until = max(self._expected_until, clock.monotonic() + NEXT_CALL_S)

    # ---- after SIGTERM ---------------------------------------------------------------------------------------------

    def begin_shutdown(self) -> None:
        """Behind other routers nothing follows: they would not send a request to the holder."""
        now = clock.monotonic()
        self._closes_at = now + MAX_STAY_S
        if now - self._polled_at < NOTICE_S or self._calls:
            self._expected_until = now + NOTICE_S
            self._staying = asyncio.ensure_future(self._stay())

    def admits(self, headers: Sequence[tuple[bytes, bytes]]) -> bool:
        """Whether a request with these headers is served although the server shuts down."""
        return self._expects_router and any(name == ROUTER_HEADER for name, _ in headers)

    @property
    def _expects_router(self) -> bool:
        """Whether a router may not know of the shutdown yet, or may have to return a stream."""
        now = clock.monotonic()
        return now < self._closes_at and (self._calls > 0 or now < self._expected_until)

    @property
    def delays_exit(self) -> bool:
        """False while requests are in flight, which the drain waits for anyway."""
        return self._staying is not None and not self._staying.done() and not self._count_requests()

    async def _stay(self) -> None:
        while self._expects_router or self._count_requests():
            await asyncio.sleep(POLL_INTERVAL_S)
        await self._send_backlog(SEND_TIMEOUT_S)  # for the next turns of the responses that have ended here

    def close(self) -> None:
        """The drain is over. The HTTP server would wait for open calls."""
        self._closes_at = -math.inf
        if self._staying is not None:
            self._staying.cancel()
