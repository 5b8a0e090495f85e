"""Each owner ends only its own drain, and drains outlive a frontend."""

from __future__ import annotations

import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from sglang_kevlar.cluster.sessions.table import JoinedGroup
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.server.saved_drains import SavedDrains

ARGS = KevlarArgs()


class Frontend:
    """It starts with one local group."""

    def __init__(self, run_dir: Path, number: int = 0) -> None:
        self.known: dict[int, KnownGroup] = {0: KnownGroup(0, "active", ARGS)}
        table = SimpleNamespace(groups=self.known)
        source: Any = SimpleNamespace(table=table, kill=lambda *_: None, is_borrowed=False, adapters=None)
        groups = WorkerGroups([source])
        self.admin = GroupAdmin(SimpleNamespace(worker_groups=groups, route=lambda: None), None, None)
        self.saved = SavedDrains(Paths(str(run_dir), number), groups)
        self.saved.restore()

    def join(self, group: int, name: str) -> KnownGroup:
        known = self.known[group] = JoinedGroup(group, name, ARGS)
        self.saved.on_group_connected(None, GroupReady(known.lifecycle, InitInfo()))
        return known


def test_each_owner_ends_only_its_own_drain(tmp_path: Path) -> None:
    frontend = Frontend(tmp_path)
    for owner in ("operator", "audit", "device"):
        frontend.admin.drain(0, 5.0, owner)
    frontend.admin.drain(0, None, "device")
    frontend.admin.restart(0, 1, "audit")
    assert [*frontend.known[0].drains] == ["operator", "audit"]
    frontend.admin.restart(0, 2)
    assert [*frontend.known[0].drains] == ["audit"]


async def test_the_next_frontend_has_the_drains_of_local_groups_and_of_remote_ones_by_their_names(tmp_path) -> None:
    first = Frontend(tmp_path)
    first.join(1, "a"), first.join(2, "b")
    first.admin.drain(0, 5.0, "audit")
    first.admin.drain(1, math.inf)
    first.saved.save()
    second = Frontend(tmp_path)
    await second.saved.poll()
    assert second.known[0].drains == first.known[0].drains
    assert [second.join(1, "b").drains, second.join(2, "a").drains] == [{}, {"operator": math.inf}]
    del second.known[2]
    await second.saved.poll()
    assert not Frontend(tmp_path).join(1, "a").drains, "a group that has left takes its drain along"
