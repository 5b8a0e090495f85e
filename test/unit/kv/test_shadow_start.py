"""A shadow that stops or fails to start leaks no file and no thread, and none uses a released pool."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from kevlar_testing.fakes import frontend_fakes
from kevlar_testing.fakes.cluster_world import made_key
from kevlar_testing.fakes.shadow_world import LAYOUT, Source
from kevlar_testing.processes import opened
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.rank import Place, RankShadow, ReleaseMemoryOccupationReqInput
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.kv.transport.tcp import Tcp
from sglang_kevlar.worker.self_check import greedy

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("transport", ["shm", "mooncake"])
def test_a_shadow_that_cannot_start_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch, transport: str) -> None:
    key = made_key()
    monkeypatch.setattr(keys, "load", lambda path: key)
    # No interface has this address.
    args = KevlarArgs(worker_groups=2, shadow_memory=0.001, advertise="192.0.2.1", shadow_transport=transport)
    rows = SimpleNamespace(replicated=False, capacity_tokens=1 << 20)
    place: Any = Place(frontend_fakes.plan(args), None, 0, 1, 0, rows, LAYOUT)  # type: ignore[arg-type]
    scheduler: Any = SimpleNamespace()
    with pytest.raises(TransportError):  # the first start imports libraries that keep files of their own open
        RankShadow(scheduler, place)
    before = opened()
    with pytest.raises(TransportError):
        RankShadow(scheduler, place)
    eventually(lambda: opened() <= before, said=lambda: opened() - before)


def test_a_stopped_sender_leaves_nothing_open(tmp_path: Any) -> None:
    before = opened()
    Source(tmp_path, "launch", Tcp()).sender.stop()
    eventually(lambda: opened() <= before, said=lambda: opened() - before)


def test_no_kv_is_looked_up_for_a_pool_that_is_released_or_about_to_be() -> None:
    shadow: Any = RankShadow.__new__(RankShadow)
    shadow.content, shadow._flushing, shadow._released = "w", False, set()
    shadow.lookups, shadow.promotions, shadow.awaited = MagicMock(), MagicMock(), MagicMock()
    shadow.lookups.find_all.return_value = [None]

    def looked_up_weights(*before: Any) -> str:
        shadow.with_promotions([*before, greedy(array("q", [1, 2]), 1)])
        return shadow.lookups.find_all.call_args.args[1]

    assert looked_up_weights() == "w"
    assert looked_up_weights(ReleaseMemoryOccupationReqInput()) == ""
    shadow._released.add("kv_cache")
    assert looked_up_weights() == ""
