"""A worker's host name may move, or fail to resolve. The test's own resolver maps it to loopback addresses."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from typing import Any

import pytest

from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually, router
from sglang_kevlar.router.workers import addresses
from sglang_kevlar.router.workers.http import WorkerHttp

pytestmark = pytest.mark.io


class Resolver:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        #: None makes lookups fail
        self.address: str | None = "127.0.0.1"
        self.lookups = 0
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._look_up)
        monkeypatch.setattr(addresses, "RESOLVE_INTERVAL_S", 0.01)
        monkeypatch.setattr(addresses, "PROBE_INTERVAL_S", 0.01)

    async def _look_up(self, host: str, port: int | None, **_: Any) -> list[Any]:
        self.lookups += 1
        if self.address is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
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
