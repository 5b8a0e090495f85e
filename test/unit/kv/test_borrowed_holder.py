"""What a frontend knows of the sibling that holds its KV. The test writes the rank's counters."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec

from kevlar_testing.fakes.frontend_fakes import plan  # before sglang
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.kv.replication.plans import LINK_TIMEOUT_S, ReplicationHooks
from sglang_kevlar.kv.replication.protocol import ShadowCounters

HOLDER, NAME = 1000, "sibling:30000"


class Pod:
    def __init__(self, folder: Path) -> None:
        lifecycle = SimpleNamespace(
            exact_weights="w",
            features_off=frozenset(),
            reduced_layout=None,
            known=SimpleNamespace(marks={}),
            is_up_to_date=True,
            is_cordoned=False,
        )
        own = SimpleNamespace(group=0, epoch=1, place=Place("0"), lifecycle=lifecycle, assigns_shadow=lambda: False)
        holder = SimpleNamespace(group=HOLDER, place=Place(NAME))
        borrowing = SimpleNamespace(kv_holder=lambda _: holder)
        groups: Any = SimpleNamespace(channels={0: own}, borrowed={HOLDER: holder}, flushing=False, borrowing=borrowing)
        self._paths = Paths(str(folder))
        self.hooks = ReplicationHooks(groups, plan(KevlarArgs(worker_groups=1)), self._paths)
        self.hooks.on_groups_changed()

    async def show(self, seconds: float, to: str = NAME, linked: bool = True, **counters: Any) -> None:
        """The rank has these counters for some seconds."""
        data = msgspec.json.encode(ShadowCounters(to=(to, 1), linked=linked, **counters))
        Path(self._paths.shadow_counters(0, 1, 0)).write_bytes(data)
        for _ in range(round(10 * seconds)):
            await self.hooks.poll()
            await asyncio.sleep(0.1)


async def test_a_sibling_is_the_holder_only_while_its_store_takes_the_kv(tmp_path: Path) -> None:
    pod = Pod(tmp_path)
    await pod.show(1, linked=False)
    assert pod.hooks.shadow_holder(0) == HOLDER, "a link takes a moment"
    await pod.show(LINK_TIMEOUT_S + 2, linked=False)
    assert pod.hooks.shadow_holder(0) is None
    assert not await pod.hooks.send_backlog()
    await pod.show(2)
    assert pod.hooks.shadow_holder(0) == HOLDER
    await pod.show(LINK_TIMEOUT_S + 2, to="another:30000")
    assert pod.hooks.shadow_holder(0) is None


async def test_the_backlog_counts_as_sent_when_the_holder_has_acknowledged_it(tmp_path: Path) -> None:
    pod = Pod(tmp_path)
    await pod.show(0)
    sent = asyncio.create_task(pod.hooks.send_backlog())
    await pod.show(0.2)  # the counters are older than the call
    await pod.show(5, has_backlog=True)
    for age_s in range(1, 5):
        await pod.show(1, lag_ms=1e3 * age_s)
    assert not sent.done()
    await pod.show(1, lag_ms=20.0)  # of streams that keep running
    assert sent.result()
