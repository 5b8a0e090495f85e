"""Tells each worker group its KV replication target."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.kv.replication.partners import partners
from sglang_kevlar.kv.replication.protocol import PUBLISH_INTERVAL_S, ShadowCounters, ShadowTarget
from sglang_kevlar.kv.replication.status import ShadowReader

logger = logging.getLogger(__name__)

#: how often the ranks' links to a borrowed holder are checked
LINK_CHECK_INTERVAL_S = 1.0
#: how long those links may be missing
LINK_TIMEOUT_S = 3.0
#: after this, the published counters show what a rank has done before
COUNTERS_DELAY_S = 1.2 * PUBLISH_INTERVAL_S


class ShadowPlans:
    """Computes the replication plan of each group. Only changed plans are sent.

    A plan is self-contained: it names the group's target and weights, and does not build on earlier plans.
    """

    def __init__(self, plan: LaunchPlan, paths: Paths) -> None:
        self._ranks = plan.tp_size * plan.pp_size
        self._uses_ipc = plan.kevlar.shadow_transport != "tcp"
        self._paths = paths
        #: by group and epoch: the content, target and flushing of the latest plan
        self._sent: dict[tuple[int, int], object] = {}
        #: each group's replication target in the latest plan
        self.targets: dict[int, int] = {}
        #: of each connected group that has reported one: its `InitInfo.kv_identity`
        self.identities: dict[int, Mapping[str, str]] = {}
        #: whether the groups are being flushed
        self.flushing = False
        #: Random, because a new frontend does not know of earlier flushes.
        self._last_flush = secrets.token_hex(8)

    def news(
        self,
        channels: Iterable[Channel],
        draining: Collection[int],
        borrowed_holder: Callable[[Channel], Channel | None] = lambda own: None,
    ) -> list[tuple[Channel, ShadowPlanReq]]:
        """The plans that have changed, with the channels to send them to.

        ``channels`` are those of up-to-date groups. ``borrowed_holder``: see `Borrowing.kv_holder`.
        """
        if self.flushing:
            self._last_flush = secrets.token_hex(8)
        up = {channel.group: channel for channel in channels}
        # KV is only valid with the same weights, SGLang-Kevlar version, layout and identity, so groups that differ
        # in any of these cannot be partners. All go into the field `version`, which `partners` compares.
        names = {
            group: f"{channel.lifecycle.exact_weights} {channel.place.version}".rstrip()
            for group, channel in up.items()
        }
        places = {
            group: replace(
                channel.place, version=f"{names[group]} {channel.lifecycle.reduced_layout} {self.identities.get(group)}"
            )
            for group, channel in up.items()
            if channel.lifecycle.features_off.isdisjoint(("kv-replication", "kv-promotion"))
            if "corruption" not in channel.lifecycle.known.marks  # a partner would serve from its KV, unmarked
        }
        self.targets = partners(places, draining, self.targets)
        holders = {group: up[target] for group, target in self.targets.items()}
        for group in places.keys() - holders.keys():
            if (holder := borrowed_holder(up[group])) is not None:
                holders[group] = holder
                self.targets[group] = holder.group
        wanted: dict[tuple[int, int], object] = {}
        news = []
        for group, channel in up.items():
            if not channel.assigns_shadow():
                continue  # another frontend sends plans to this group
            target = holders.get(group)
            named = names[group] if channel.lifecycle.exact_weights else ""
            shadow_target = target and self._target(channel, target)
            plan = ShadowPlanReq(
                content=named, target=shadow_target, flushing=self.flushing, last_flush=self._last_flush
            )
            wanted[group, channel.epoch] = plan.content, plan.target, plan.flushing
            if self._sent.get((group, channel.epoch)) != wanted[group, channel.epoch]:
                news.append((channel, plan))
        self._sent = wanted
        return news

    def _target(self, source: Channel, target: Channel) -> ShadowTarget:
        endpoints = list(target.place.endpoints)
        if self._uses_ipc and source.place.local and target.place.local:
            shadow = [f"shadow{rank}" for rank in range(self._ranks)]
            endpoints = [self._paths.channel(target.group, target.epoch, name) for name in shadow]
        return ShadowTarget(target.place.name, target.epoch, endpoints)


class ReplicationHooks(RequestHooks):
    """Sends the plans, and steers the requests of a lost group to the group that holds its shadow."""

    def __init__(self, groups: ConnectedGroups, plan: LaunchPlan, paths: Paths) -> None:
        self._groups = groups
        self._plans = ShadowPlans(plan, paths)
        self._counters = ShadowReader(plan, paths)
        #: for each group with its borrowed holder: since when the ranks have had no link to that holder
        self._unlinked_since: dict[tuple[int, int], float] = {}
        #: the groups with those holders that take no KV
        self._failed_links: set[tuple[int, int]] = set()
        self._check_at = 0.0

    def shadow_holder(self, group: int) -> int | None:
        holder = self._plans.targets.get(group)
        return None if (group, holder) in self._failed_links else holder

    def _borrowed_links(self) -> dict[tuple[int, int], list[ShadowCounters]]:
        """For each group with its borrowed holder: the counters of its ranks; none unless all are linked."""
        links = {}
        for group, target in self._plans.targets.items():
            own, holder = self._groups.channels.get(group), self._groups.borrowed.get(target)
            if own is not None and holder is not None:
                links[group, target] = self._counters.linked_ranks(group, own.epoch, holder.place.name)
        return links

    async def poll(self) -> None:
        """A holder is chosen by what its server offers. Only the ranks know whether its stores take their KV."""
        now = clock.monotonic()
        if now < self._check_at:
            return
        self._check_at = now + LINK_CHECK_INTERVAL_S
        unlinked = [link for link, ranks in self._borrowed_links().items() if not ranks]
        self._unlinked_since = {link: self._unlinked_since.get(link, now) for link in unlinked}
        self._failed_links = {link for link, since in self._unlinked_since.items() if now - since >= LINK_TIMEOUT_S}

    async def send_backlog(self) -> bool:
        """The ranks send their backlog by themselves, so this only waits."""
        copied_at = None  # when all KV had left the pools
        while self._borrowed_links().keys() - self._failed_links:
            await asyncio.sleep(COUNTERS_DELAY_S)
            links, now = self._borrowed_links(), clock.monotonic()
            ranks = [rank for each in links.values() for rank in each]
            if not ranks or not all(links.values()) or any(rank.has_backlog for rank in ranks):
                copied_at = None
                continue
            copied_at = copied_at or now
            # Running requests keep adding KV, so some may always be in transit.
            if max(rank.lag_ms for rank in ranks) <= 1e3 * max(0.0, now - copied_at - COUNTERS_DELAY_S):
                return True
        return False

    def differences(self) -> dict[str, list[list[int]]]:
        """For each part of the identity in which groups differ: the groups, divided by their values."""
        identities, found = self._plans.identities, {}
        for name in sorted({name for identity in identities.values() for name in identity}):
            by_value: dict[str | None, list[int]] = {}
            for group in sorted(identities):
                by_value.setdefault(identities[group].get(name), []).append(group)
            if len(by_value) > 1:
                found[name] = list(by_value.values())
        return found

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        identities = self._plans.identities
        if (identity := ready.init_info.kv_identity) is None:
            return  # an external worker
        is_new = identity not in identities.values()
        identities[channel.group] = identity
        if is_new and (differences := self.differences()):
            logger.warning(
                "Worker group %s exchanges no KV with the other groups, which differ in %s. A request that migrates "
                "between them is recomputed.",
                channel.place.name,
                ", ".join(differences),
            )

    def on_group_lost(self, group: int, epoch: int) -> None:
        self._plans.identities.pop(group, None)

    def on_groups_changed(self) -> None:
        channels = [channel for channel in self._groups.channels.values() if channel.lifecycle.is_up_to_date]
        draining = {channel.group for channel in channels if channel.lifecycle.is_cordoned}
        self._plans.flushing = self._groups.flushing
        for channel, plan in self._plans.news(channels, draining, self._groups.borrowing.kv_holder):
            self._groups.send(channel, plan)
