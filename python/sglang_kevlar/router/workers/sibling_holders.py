"""Sends the requests of a stopped worker to the sibling that holds its KV (`pod_protocol.sibling_report`).

A holder counts only from then on. Its store has the KV all along, but a promotion is so cheap that conversations would
drift between the two workers, and fill both caches.
"""

from __future__ import annotations

import copy
from collections import defaultdict

from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_load import GroupLoad, OrphanedKv
from sglang_kevlar.core.interfaces import RequestHooks

#: A store has room for two KV pools, which its own replica and its next sender fill in so many `Traffic.turnovers`.
STORE_TURNOVERS = 1.0
#: Of the workers that have stopped serving, so many are remembered. A placement looks at each.
MAX_ORPHANS = 64


class SiblingHolders(RequestHooks):
    def __init__(self, groups: ConnectedGroups) -> None:
        self._groups = groups
        #: the connected workers that have reported, by `SiblingReport.server`
        self._by_server: dict[str, GroupLoad] = {}
        #: what each serving worker would leave behind
        self._serving: dict[GroupLifecycle, OrphanedKv] = {}
        #: what the others have left, the oldest first, each with `Traffic.turnovers` at that time
        self._orphans: dict[GroupLifecycle, tuple[OrphanedKv, float]] = {}

    def shadow_holder(self, group: int) -> int | None:
        channel = self._groups.channels.get(group)
        if channel is None or channel.lifecycle.serves:
            return None
        holder = self._holder_of(channel.lifecycle)
        return None if holder is None else holder.lifecycle.group

    def _holder_of(self, worker: GroupLifecycle) -> GroupLoad | None:
        holder = None if worker.sibling is None else self._by_server.get(worker.sibling.holder)
        return holder if holder is not None and holder.lifecycle.is_ready else None

    async def poll(self) -> None:
        """A report causes no event."""
        self.on_groups_changed()

    def on_groups_changed(self) -> None:
        self._read_reports()
        self._update_orphans()
        held: defaultdict[GroupLoad | None, list[OrphanedKv]] = defaultdict(list)
        for worker, (orphan, _) in self._orphans.items():
            held[self._holder_of(worker)].append(orphan)
        for load in self._by_server.values():
            load.orphans = held.get(load, ())

    def _read_reports(self) -> None:
        self._by_server = {}
        for group, channel in self._groups.channels.items():
            if (report := channel.lifecycle.sibling) is not None:
                load = self._by_server[report.server] = self._groups.router.load_of(group)
                load.promotion_token_s = report.promotion_token_s

    def _update_orphans(self) -> None:
        traffic, served = self._groups.router.traffic, self._serving
        serving = (load for load in self._by_server.values() if load.lifecycle.serves)
        self._serving = {load.lifecycle: _kv_of(load, served.get(load.lifecycle)) for load in serving}
        self._orphans |= {worker: (kv, traffic.turnovers) for worker, kv in served.items() if not worker.serves}
        # The prompts of other routers fill the store too.
        evicted_before = traffic.turnovers - STORE_TURNOVERS * (1 - traffic.foreign_share)
        self._orphans = {
            worker: (kv, since)
            for worker, (kv, since) in [*self._orphans.items()][-MAX_ORPHANS:]
            if since > evicted_before and not worker.serves
        }


def _kv_of(load: GroupLoad, known: OrphanedKv | None) -> OrphanedKv:
    """A new holder gets all that the worker has cached, so that is what a holder has.

    The copy of the index shares its blocks, and keeps them when `RequestRouter.forget_prefixes` replaces them.
    """
    prompts = load.lifecycle.prompts
    if known is not None and known.prompts.blocks is prompts.blocks:
        return known
    return OrphanedKv(copy.copy(prompts), load.hash_seed)
