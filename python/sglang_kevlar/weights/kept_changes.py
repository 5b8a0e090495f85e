"""What a group has kept of earlier updates through a reset. Its first rank says so (`weights.rank.changes`)."""

from __future__ import annotations

import msgspec

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady


class KeptChanges(msgspec.Struct, frozen=True):
    """All but the weights, whose name is reported as that of any starting group."""

    #: the names of the adapters that were loaded at run time, by id
    adapters: dict[str, str] = {}
    #: the ids of the adapters of --lora-paths that were unloaded
    unloaded: list[str] = []
    #: whether the weight version was set after the last weight update
    has_version: bool = False
    #: the names of the trainers' process groups that the ranks are in
    process_groups: list[str] = []


class KeptChangesHooks(RequestHooks):
    def __init__(self) -> None:
        #: of the connected groups whose epoch began with any
        self.by_group: dict[int, KeptChanges] = {}

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        if ready.init_info.kept_changes is not None:
            self.by_group[channel.group] = msgspec.convert(ready.init_info.kept_changes, KeptChanges)

    def on_group_lost(self, group: int, epoch: int) -> None:
        self.by_group.pop(group, None)
