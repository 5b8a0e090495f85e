"""A server's report to the router, from its middleware to the router's record of the worker."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import httpx
import msgspec
import pytest
from starlette.responses import JSONResponse

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.relay_world import eventually, respond_json, router, worker
from sglang_kevlar.ctl.tables import format_groups
from sglang_kevlar.pod_protocol.sibling_report import REPORT_HEADER, SiblingReport
from sglang_kevlar.router.workers import monitor
from sglang_kevlar.server.loads_reports import ReportInLoads
from sglang_kevlar.siblings.router_report import MAX_CATCH_UP_S, ReportedHolder

pytestmark = [pytest.mark.gate, pytest.mark.io]

REPORT = SiblingReport("a", holder="b", promotion_token_s=1e-6, host="node-7", protection="same_node")


@pytest.mark.parametrize(
    ("path", "is_asked", "status", "has_report"),
    [
        ("/v1/loads", True, 200, True),
        ("/v1/loads", False, 200, False),
        ("/v1/loads", True, 401, False),
        ("/v1/models", True, 200, False),
    ],
)
async def test_only_a_caller_that_asks_and_may_read_the_loads_gets_the_report(path, is_asked, status, has_report):
    app = ReportInLoads(JSONResponse({"loads": []}, status), "sibling", AsyncMock(return_value=REPORT))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://pod") as client:
        reply = await client.get(path, headers={REPORT_HEADER: b"1"} if is_asked else {})
    assert reply.json() == {"loads": []} | ({"sibling": msgspec.to_builtins(REPORT)} if has_report else {})
    assert (reply.status_code, int(reply.headers["content-length"])) == (status, len(reply.content))


async def test_the_router_keeps_a_workers_last_valid_report(monkeypatch):
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.02)
    reported = msgspec.to_builtins(REPORT) | {"of_a_later_release": 1}
    loads = [{"num_running_reqs": 0}]
    pod = worker(respond_json, paths={"/kevlar/status": {}}, loads=loads, sibling=reported)
    async with pod as only, router(only) as front:
        lifecycle = front.workers[0].lifecycle
        await eventually(lambda: lifecycle.sibling == REPORT)
        reported["promotion_token_s"] = -1
        loads[0]["num_running_reqs"] = 3
        await eventually(lambda: lifecycle.foreign_requests)
        assert lifecycle.sibling == REPORT
        assert front.workers[0].host == "node-7"
        head, row = format_groups(front.core.kevlar_status()).splitlines()[2:4]
        assert (head.split()[-1], row.split()[-1]) == ("PROTECTION", "same_node")


class Pod:
    """Stands in for the core of a server whose siblings "a" and "b" have the group ids 1 and 2."""

    spawn = staticmethod(asyncio.ensure_future)

    def __init__(self) -> None:
        self.groups = self
        self.channels = {0: "the replica"}
        self.receiver: int | None = 1
        self.has_backlog = False
        lenders = [SimpleNamespace(id=1 + at, replica=SimpleNamespace(server=name)) for at, name in enumerate("ab")]
        self._holder = ReportedHolder(self, SimpleNamespace(table=SimpleNamespace(groups=dict(enumerate(lenders)))))

    def shadow_holder(self, group: int) -> int | None:
        return self.receiver

    async def send_backlog(self, timeout_s: float) -> bool:
        await asyncio.sleep(0.5)
        return not self.has_backlog

    async def holder_after(self, seconds: float) -> str:
        for _ in range(int(10 * seconds)):
            await self._holder.poll()
            await asyncio.sleep(0.1)
        return self._holder.server


@pytest.mark.parametrize(
    ("change", "holders"),
    [
        ({"receiver": 2}, ["b", "b"]),
        ({"receiver": 2, "has_backlog": True}, ["a", "b"]),
        ({"receiver": None}, ["a", ""]),
        ({"channels": {}}, ["a", "a"]),
    ],
    ids=["new holder", "new holder lacks the backlog", "no holder", "no replica"],
)
def test_a_server_names_the_holder_that_has_its_kv(change, holders):
    async def main() -> None:
        pod = Pod()
        assert await pod.holder_after(2 * MAX_CATCH_UP_S) == "a"
        vars(pod).update(change)
        assert [await pod.holder_after(2), await pod.holder_after(MAX_CATCH_UP_S)] == holders

    run_virtual(main(), VirtualLoop())
