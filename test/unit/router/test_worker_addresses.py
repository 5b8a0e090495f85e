"""A worker's host name may move, or fail to resolve. The test's own resolver maps it to loopback addresses."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from contextlib import closing
from typing import Any

import pytest
from aiohttp import web

from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import count_to, eventually, router
from sglang_kevlar.router.workers import addresses, monitor
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.runtime.host_name import HostName

pytestmark = pytest.mark.io


NO_SUCH_NAME = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class Resolver:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        #: None makes lookups fail
        self.address: str | None = "127.0.0.1"
        self.error = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        #: cleared to make lookups hang
        self.responds = asyncio.Event()
        self.responds.set()
        self.lookups = 0
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._look_up)
        monkeypatch.setattr(addresses, "RESOLVE_INTERVAL_S", 0.01)
        monkeypatch.setattr(addresses, "PROBE_INTERVAL_S", 0.01)

    async def _look_up(self, host: str, port: int | None, **_: Any) -> list[Any]:
        self.lookups += 1
        await self.responds.wait()
        if self.address is None:
            raise self.error
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (self.address, port or 0))]

    async def answers(self, address: str | None) -> None:
        self.address, before = address, self.lookups
        await eventually(lambda: self.lookups > before + 5)


@pytest.mark.parametrize(("model", "failovers"), [("m", 0), ("other", 1)])
async def test_server_to_which_a_name_has_moved_is_probed(monkeypatch, model: str, failovers: int) -> None:
    resolver, old = Resolver(monkeypatch), await StandIn().start()
    new = await StandIn(old.port, "127.0.0.2", info={"model_path": model}).start()
    async with router(f"http://worker.test:{old.port}") as ours:
        await ours.until_serving(1)
        await resolver.answers("127.0.0.2")
        assert len(ours.core.kevlar_status()["failovers"]) == failovers
    await asyncio.gather(old.die(), new.die())


async def test_rate_limit_at_the_new_address_of_a_name_is_no_other_server(monkeypatch) -> None:
    async def refuse(request: web.BaseRequest) -> web.Response:
        return web.Response(status=429)

    resolver, worker = Resolver(monkeypatch), await StandIn().start()
    await (proxy := web.ServerRunner(web.Server(refuse))).setup()
    await web.TCPSite(proxy, "127.0.0.2", worker.port).start()
    async with router(f"http://worker.test:{worker.port}") as ours:
        await ours.until_serving(1)
        await resolver.answers("127.0.0.2")
        assert not ours.core.kevlar_status()["failovers"]
    await asyncio.gather(worker.die(), proxy.cleanup())


async def test_failed_lookup_is_no_exit(monkeypatch) -> None:
    resolver, worker = Resolver(monkeypatch), await StandIn().start()
    async with router(f"http://worker.test:{worker.port}") as ours:
        await ours.until_serving(1)
        await resolver.answers(None)
        worker.break_connections()
        await resolver.answers(None)
        await resolver.answers("127.0.0.1")
        assert not ours.core.kevlar_status()["failovers"]
    await worker.die()


@pytest.mark.parametrize("trouble", ["fails", "hangs"])
async def test_address_is_kept_while_the_resolver_is_in_trouble(monkeypatch, trouble: str) -> None:
    resolver, worker = Resolver(monkeypatch), await StandIn().start()
    async with router(f"http://worker.test:{worker.port}") as ours:
        await ours.until_serving(1)
        resolver.address = None
        if trouble == "hangs":
            resolver.responds.clear()
        worker.break_connections()
        assert (await ours.ask("/generate", count_to(3))).status == 200
        assert not ours.core.kevlar_status()["failovers"]
        resolver.responds.set()
    await worker.die()


async def test_sibling_whose_name_is_gone_is_still_reached_for_its_handover(monkeypatch) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.02)
    resolver, worker, holder = Resolver(monkeypatch), await StandIn().start(), await StandIn().start()
    worker.become_sibling(holder)
    holder.become_sibling(None)
    async with router(f"http://worker.test:{worker.port}", holder) as ours:
        await ours.until_serving(2)
        await eventually(lambda: all(each.handover for each in ours.core.failover.groups.channels.values()))
        resolver.address, resolver.error = None, NO_SUCH_NAME
        worker.break_connections()
        await eventually(lambda: ours.core.kevlar_status()["failovers"])
        assert [each["kind"] for each in ours.core.kevlar_status()["failovers"]] == ["left"]
        assert worker.handovers
    await asyncio.gather(worker.die(), holder.die())


async def test_worker_whose_name_is_gone_finishes_its_requests_and_gets_no_more(monkeypatch) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.02)
    resolver, worker, other = Resolver(monkeypatch), await StandIn().start(), await StandIn().start()
    async with router(f"http://worker.test:{worker.port}") as ours:
        await ours.until_serving(1)
        worker.hangs = True
        running = ours.begin("/generate", {**count_to(3), "stream": False})
        await eventually(lambda: any(not body.get("stream") and body["input_ids"] == [0] for body in worker.asked))
        await ours.ask("/workers", {"url": other.url})
        await ours.until_serving(2)
        resolver.address, resolver.error = None, NO_SUCH_NAME
        await eventually(lambda: "no longer exists" in ours.core.kevlar_status()["groups"][0]["cause"])
        assert (await ours.ask("/generate", count_to(3))).status == 200
        assert not ours.core.kevlar_status()["failovers"]
        worker.hangs = False
        assert (await running.end()).status == 200
        await eventually(lambda: len(ours.relay.serving()) == 1)
        await resolver.answers("127.0.0.1")
        await ours.until_serving(2)
    await asyncio.gather(worker.die(), other.die())


async def test_name_is_not_gone_if_the_resolver_had_no_descriptor(monkeypatch) -> None:
    def none_is_free(*_: Any) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    resolver, host = Resolver(monkeypatch), HostName("worker.test")
    assert await host.addresses() == ["127.0.0.1"]
    resolver.address, resolver.error = None, NO_SUCH_NAME
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", none_is_free)
        assert await host.addresses() == ["127.0.0.1"] and not host.is_gone


async def test_only_a_host_that_neither_accepts_nor_refuses_connections_is_unreachable() -> None:
    with socket.socket() as listener, socket.socket() as queued:
        listener.bind(("127.0.0.1", 0))
        host, port = listener.getsockname()
        with closing(WorkerHttp(f"http://{host}:{port}", None)) as http:
            assert not await addresses.is_unreachable(http)  # refused: the worker has exited

            listener.listen(0)
            assert not await addresses.is_unreachable(http)  # accepted by the kernel of a worker that hangs
            listener.accept()[0].close()

            queued.connect((host, port))  # with a full backlog, the kernel drops packets as a broken network does
            assert await addresses.is_unreachable(http)
