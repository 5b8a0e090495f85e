"""A discard of corrupt KV reaches the siblings that hold copies, and goes no further."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.kv_discards import FIRST_BACKOFF_S, IN_TRANSIT_S, RECURS_WITHIN_S, KvDiscards
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.admin_mixin import AdminMixin
from sglang_kevlar.siblings.protocol import DiscardKv
from sglang_kevlar.siblings.server_plugin import SiblingsPlugin

FLUSH_S = 0.2


class Pod:
    """Two frontends with real `KvDiscards`, whose flushes and messages to the holder are recorded in order."""

    def __init__(self) -> None:
        self.done: list[object] = []
        self._tasks: list[asyncio.Task] = []
        first, manager = self._frontend(SimpleNamespace(is_first=True))
        second, _ = self._frontend(SimpleNamespace(is_first=False, ask_first=lambda name, _: getattr(manager, name)()))
        holder = SimpleNamespace(link=SimpleNamespace(send=self.done.append), is_connected=True, has_held_kv=True)
        first._source = SimpleNamespace(linked=lambda: [holder])
        self.frontends = first, second

    def _frontend(self, others):
        plugin = SiblingsPlugin(SimpleNamespace(kevlar=KevlarArgs(siblings="pods:1")), None, None)
        manager = SimpleNamespace(others=others, plugins=[plugin])
        manager.discard_replicated_kv = partial(AdminMixin.discard_replicated_kv, manager)
        discards = KvDiscards(self._flush, lambda work: self._tasks.append(asyncio.create_task(work)), NoMetrics())
        discards.pass_on = manager.discard_replicated_kv
        plugin._failover = SimpleNamespace(discards=discards)
        return plugin, manager

    async def _flush(self) -> None:
        await asyncio.sleep(FLUSH_S)
        self.done.append("flush")

    def order(self, frontend: int) -> None:
        self.frontends[frontend]._discard_kv("another pod")

    def find(self, frontend: int) -> None:
        self.frontends[frontend]._failover.discards.request(clock.monotonic(), "NaN")

    async def settle(self) -> list[object]:
        await asyncio.gather(*self._tasks)
        done, self.done[:] = self.done[:], []
        return done


@pytest.mark.parametrize("frontend", [0, 1])
async def test_only_a_servers_own_discard_is_sent_to_its_holder(frontend):
    pod = Pod()
    pod.order(frontend)
    assert await pod.settle() == ["flush"]
    await asyncio.sleep(2 * RECURS_WITHIN_S)
    pod.find(frontend)
    assert await pod.settle() == ["flush", DiscardKv()]
    pod.find(frontend)
    assert await pod.settle() == [], "the holder was told of the discard that covers this failure"


@pytest.mark.parametrize("finder", [0, 1], ids=["same frontend", "another frontend"])
@pytest.mark.parametrize("own_first", [False, True])
@pytest.mark.parametrize(
    "gap_s",
    [FIRST_BACKOFF_S / 2, 2 * FIRST_BACKOFF_S + FLUSH_S / 2, 2 * FIRST_BACKOFF_S + FLUSH_S + IN_TRANSIT_S / 2],
    ids=["during the backoff", "during the flush", "just after the flush"],
)
async def test_the_holder_is_told_of_an_own_finding_that_overlaps_with_a_siblings_order(finder, own_first, gap_s):
    pod = Pod()
    pod.order(0)
    await pod.settle()
    await asyncio.sleep(2 * IN_TRANSIT_S)  # from now on, a discard of the first frontend backs off

    earlier, later = partial(pod.order, 0), partial(pod.find, finder)
    if own_first:
        earlier, later = later, earlier
    earlier()
    await asyncio.sleep(gap_s)
    later()

    done = await pod.settle()
    assert done.count(DiscardKv()) == 1 and done[0] == "flush"


async def test_an_audits_discard_is_sent_while_a_siblings_order_backs_off():
    pod = Pod()
    pod.order(0)
    await pod.settle()
    await asyncio.sleep(2 * IN_TRANSIT_S)
    pod.order(0)
    await pod.frontends[0]._failover.discards.now("a wrong answer")
    assert await pod.settle() == ["flush", DiscardKv(), "flush"]
