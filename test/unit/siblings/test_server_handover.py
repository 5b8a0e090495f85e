"""How long a server that shuts down stays for the router's handover, and which requests it still accepts."""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.requests import Request

from sglang_kevlar.core import clock
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER
from sglang_kevlar.siblings.handover import MAX_STAY_S, NOTICE_S, ServerHandover

FROM_ROUTER = [(ROUTER_HEADER, b"1")]
SEND_S = 2.0


class Pod:
    def __init__(self) -> None:
        self.requests = 0
        #: when each backlog had been sent
        self.sent_at: list[float] = []
        self.handover = ServerHandover(self._send_backlog, lambda: self.requests)

    async def _send_backlog(self, timeout_s: float) -> bool:
        await asyncio.sleep(SEND_S)
        self.sent_at.append(clock.monotonic())
        return True

    async def call(self, hangs_up: asyncio.Event) -> int:
        """The status of a router's call, once its body has ended."""

        async def receive() -> dict[str, Any]:
            await hangs_up.wait()
            return {"type": "http.disconnect"}

        response = await self.handover.respond(Request({"type": "http"}, receive))
        if response.status_code == 200:
            assert self.sent_at
            assert [chunk async for chunk in response.body_iterator]
        return response.status_code

    async def until_exit(self) -> None:
        while self.requests or self.handover.delays_exit:
            await asyncio.sleep(0.1)


async def test_behind_other_routers_nothing_changes() -> None:
    pod = Pod()
    pod.handover.begin_shutdown()
    assert not pod.handover.delays_exit
    assert not pod.handover.admits(FROM_ROUTER)


async def test_an_idle_server_stays_until_the_router_has_noticed_and_its_kv_is_sent() -> None:
    pod, began = Pod(), clock.monotonic()
    pod.handover.on_router_poll()
    pod.handover.begin_shutdown()
    assert pod.handover.admits(FROM_ROUTER) and not pod.handover.admits([])
    await pod.until_exit()
    assert pod.sent_at[-1] >= began + NOTICE_S
    assert not pod.handover.admits(FROM_ROUTER)


async def test_a_stream_may_return_until_the_router_hangs_up() -> None:
    pod, hangs_up = Pod(), asyncio.Event()
    pod.handover.on_router_poll()
    pod.handover.begin_shutdown()
    call = asyncio.ensure_future(pod.call(hangs_up))
    await asyncio.sleep(MAX_STAY_S / 2)
    assert pod.handover.delays_exit and pod.handover.admits(FROM_ROUTER)
    hangs_up.set()
    assert await call == 200
    await asyncio.wait_for(pod.until_exit(), SEND_S + 1)


async def test_the_kv_of_the_last_response_is_sent_before_the_exit() -> None:
    pod = Pod()
    pod.requests = 1
    pod.handover.on_router_poll()
    pod.handover.begin_shutdown()
    await asyncio.sleep(2 * MAX_STAY_S)
    assert not pod.handover.delays_exit
    pod.requests, ended = 0, clock.monotonic()
    await pod.until_exit()
    assert pod.sent_at[-1] > ended


async def test_calls_cannot_keep_a_server_for_ever() -> None:
    pod = Pod()
    pod.handover.on_router_poll()
    pod.handover.begin_shutdown()
    async with asyncio.timeout(MAX_STAY_S + SEND_S + 1):
        assert await pod.call(asyncio.Event()) == 200
        assert await pod.call(asyncio.Event()) == 503
        assert not pod.handover.admits(FROM_ROUTER)
        await pod.until_exit()
