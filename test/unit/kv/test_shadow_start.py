"""A rank outlives its epochs, so a shadow that stops or fails to start must leak no file and no thread."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes import frontend_fakes
from kevlar_testing.fakes.cluster_world import made_key
from kevlar_testing.fakes.shadow_world import LAYOUT, Source
from kevlar_testing.processes import opened
from kevlar_testing.waiting import eventually
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication.rank import Place, RankShadow
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.kv.transport.tcp import Tcp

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
