"""Without --drain-timeout, a gateway serves after SIGTERM for as long as its group runs forward passes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from sglang.srt.managers.io_struct import FlushCacheReqOutput

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.cluster.gateway import local_group
from sglang_kevlar.cluster.gateway.main import drain
from sglang_kevlar.config.plan import DEFAULT_DRAIN_TIMEOUT_S, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Place, QueuedChannel
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.runtime.processes.shutdown import DrainDeadline
from sglang_kevlar.worker.messages import QueueReportOutput


@pytest.mark.parametrize("runs_s", [0, 200])
async def test_replies_to_control_requests_do_not_prolong_the_drain_of_a_stalled_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, runs_s: int
) -> None:
    for name in ("LocalGroups", "ShadowReader"):
        monkeypatch.setattr(local_group, name, lambda *_: None)
    paths, channel, began = Paths(str(tmp_path)), QueuedChannel(lifecycle(), Place("g")), clock.monotonic()
    channel.send = lambda _: None
    group = local_group.LocalGroup(SimpleNamespace(join=True), paths, lambda *_: None, lambda: None)

    async def scheduler() -> None:
        while True:
            await asyncio.sleep(1)
            channel.put(FlushCacheReqOutput(success=False))
            if clock.monotonic() - began < runs_s:
                channel.put(QueueReportOutput(dp_rank=0, rank=RankReport(1, 0, None), added=[], removed=[]))

    tasks = [asyncio.create_task(each) for each in (scheduler(), group._attach(channel))]
    shared = SimpleNamespace(group=group, is_needed=True, tick=lambda: None)
    await asyncio.wait_for(drain(shared, DrainDeadline(None), paths), 1000)
    assert clock.monotonic() - began == pytest.approx(runs_s + DEFAULT_DRAIN_TIMEOUT_S, abs=2)
    for task in tasks:
        task.cancel()
