"""The worker groups that this frontend has a channel to: which of them get requests, and how each is sent a message."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any

from sglang_kevlar.cluster.keys import is_loopback
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_lifecycle import choose_serving
from sglang_kevlar.core.group_messages import COPIES_KV, KV_ADDRESS, KV_SOURCE, WEIGHTS_NAME
from sglang_kevlar.core.group_source import Channel, ChannelFullError
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.core.weights_name import CHANGING, WeightsName
from sglang_kevlar.kv.disaggregation.roles import Role, roles_of, without_unreached
from sglang_kevlar.kv.disaggregation.transfer_paths import KvEnd, KvPath, kv_path
from sglang_kevlar.kv.replication.partners import partners
from sglang_kevlar.kv.replication.protocol import ShadowTarget
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.worker.messages import ShadowPlanReq

logger = logging.getLogger(__name__)


class ShadowPlans:
    """Works out which group keeps the shadow of which other, as messages to the groups. Only changed plans are sent.

    A plan names the group's target and its weights completely, and does not build on earlier plans.
    """

    def __init__(self, plan: LaunchPlan, paths: Paths) -> None:
        self._ranks = plan.tp_size * plan.pp_size
        self._through_files = plan.kevlar.shadow_transport != "tcp"
        self._paths = paths
        self._told: dict[tuple[int, int], ShadowPlanReq] = {}
        #: From the last plan: each group, and the group that keeps its shadow.
        self.targets: dict[int, int] = {}
        #: whether the groups are being flushed
        self.flushing = False

    def news(self, channels: Iterable[Channel], draining: Collection[int]) -> list[tuple[Channel, ShadowPlanReq]]:
        """The plans that have changed, with the channels to send them to.

        ``channels`` are those of up-to-date groups.
        """
        up = {channel.group: channel for channel in channels}
        # KV can only be used with the same weights and the same version of this software, so groups that differ in
        # either are not partners. `partners` compares the field `version`, into which both are put here.
        names = {
            group: f"{channel.lifecycle.weights} {channel.place.version}".rstrip() for group, channel in up.items()
        }
        places = {group: replace(channel.place, version=names[group]) for group, channel in up.items()}
        self.targets = partners(places, draining, self.targets)
        wanted: dict[tuple[int, int], ShadowPlanReq] = {}
        news = []
        for group, channel in up.items():
            if not channel.tells_plans():
                continue  # another frontend sends plans to this group
            target = up.get(self.targets.get(group, -1))
            named = names[group] if channel.lifecycle.weights else ""
            keeper = target and self._target(channel, target)
            plan = ShadowPlanReq(content=named, target=keeper, flushing=self.flushing)
            wanted[channel.group, channel.epoch] = plan
            before = self._told.get((channel.group, channel.epoch))
            if before is None or (before.content, before.target, before.flushing) != (named, keeper, self.flushing):
                news.append((channel, plan))
        self._told = wanted
        return news

    def _target(self, source: Channel, target: Channel) -> ShadowTarget:
        endpoints = list(target.place.endpoints)
        same_launch = source.place.local and target.place.local
        if self._through_files and same_launch:
            shadow = [f"shadow{rank}" for rank in range(self._ranks)]
            endpoints = [self._paths.channel(target.group, target.epoch, name) for name in shadow]
        return ShadowTarget(target.place.name, target.epoch, endpoints, same_launch)


class ConnectedGroups:
    """Keeps the channels, and keeps the router's list of serving groups up to date."""

    def __init__(self, groups: WorkerGroups, plan: LaunchPlan, paths: Paths, metrics: NoMetrics) -> None:
        self._groups = groups
        self._metrics = metrics
        self._shadows = ShadowPlans(plan, paths)
        #: The channel of each group. A group has one as soon as it is ready, and serves a little later.
        self.channels: dict[int, Channel] = {}
        self.router = RequestRouter(plan.kevlar)
        self._parts = plan.attention_parts
        #: what the groups are for; of groups of other hosts only those that have been ready are known
        self._roles: dict[int, Role] = {
            group: "prefill" if group < plan.kevlar.prefill_groups else "decode"
            for group in range(plan.kevlar.worker_groups - plan.kevlar.standby_groups)
        }
        #: whether KV gets from one group to another, as far as is known
        self._kv_arrives = True
        self._said_why_no_roles = False

    def open(self, ready: GroupReady) -> Channel:
        group, epoch = ready.group, ready.epoch
        assert group not in self.channels, f"group {group} is attached twice"
        channel = self.channels[group] = self._groups.open(ready)
        # The group says what one of its parts holds.
        capacity = self._parts * int(ready.init_info.get("max_total_num_tokens") or 0)  # type: ignore[call-overload]
        self.router.add(ready.lifecycle, capacity)
        channel.kv = _kv_end(channel, ready.init_info)
        ready.lifecycle.weights = WeightsName(str(ready.init_info.get(WEIGHTS_NAME) or CHANGING))
        self._kv_arrives = True  # with this group it may
        if channel.remote and not channel.place.standby:
            self._roles[group] = "prefill" if channel.place.for_prompts else "decode"
        # The group's counters exist from now on, so that Prometheus sees them rise from zero.
        self._metrics.group(group, ready=False, epoch=epoch)
        if ready.formed is not None:
            self._metrics.formed(group, ready.formed, ready.formed_s)
        return channel

    def close(self, channel: Channel, left: bool = False) -> None:
        """Fence the group: this frontend receives nothing more from this epoch of it. ``left``: it left on purpose."""
        if left:
            self._metrics.left(channel.group)
        channel.close()
        del self.channels[channel.group]
        self.router.remove(channel.group)

    def send(self, channel: Channel, message: Any) -> bool:
        """Returns False when the group does not read its input. The group is then given up, and its requests move."""
        try:
            channel.send(message)
        except ChannelFullError as full:
            self._groups.kill(channel.group, channel.epoch, str(full))
            return False
        return True

    # ---- which groups serve --------------------------------------------------------------------------------------

    def choose_serving(self) -> None:
        """Decide anew which groups get requests."""
        lives = [channel.lifecycle for _, channel in sorted(self.channels.items())]
        before = {lifecycle: lifecycle.serves for lifecycle in lives}
        choose_serving(lives, self._groups.active)
        for lifecycle, served in before.items():
            if lifecycle.is_emptied:
                self.router.forget_prefixes(lifecycle.group)  # others get its requests, and keep them
            if lifecycle.serves != served:
                self._metrics.group(lifecycle.group, ready=lifecycle.serves, epoch=lifecycle.epoch)
        self._give_roles()

    def _give_roles(self, planned: bool = False) -> None:
        ids, serving = self._groups.ids(), self.router.groups.keys()
        known = {group: role for group, role in self._roles.items() if group in ids}
        active = {group: role for group, role in known.items() if group in serving}
        roles = roles_of(active, serving - active.keys(), Counter(known.values())) if self._kv_arrives else {}
        self.router.roles = without_unreached(roles, lambda source, target: self.kv_path(source, target) is not None)
        # Before the first plan for shadows nobody knows where copies go.
        if planned and len({*roles.values()}) == 2 and not self.router.roles and not self._said_why_no_roles:
            self._said_why_no_roles = True
            logger.warning(
                "--prefill-groups has no effect: all groups compute prompts and go on with the answers, because they "
                "cannot copy KV from each other here; the log of the ranks says why"
            )

    @property
    def have_roles(self) -> bool:
        """Whether some groups are there to compute prompts for others."""
        return "prefill" in self._roles.values()

    def kv_path(self, source: int, target: int) -> KvPath | None:
        """How KV gets from one group to another one, both connected."""
        one, other = self.channels[source], self.channels[target]
        # Only the frontend that says who keeps a shadow knows it for certain.
        keeps_shadow = one.tells_plans() and self.shadow_holder(source) == target
        return kv_path(one.kv, other.kv, keeps_shadow)

    def drop_roles(self, why: str) -> None:
        """Let all groups do both kinds of work until another one joins."""
        logger.warning("--prefill-groups has no effect until a group starts again: %s", why)
        self._kv_arrives = False
        self._give_roles()

    def are_too_few(self, weights: WeightsName) -> bool:
        """Whether fewer groups serve these weights than should: then capacity is lost."""
        return len(self.router.having(weights)) < self._groups.active

    def lost(self, channel: Channel) -> None:
        """The life of a group is over. It gets no more requests, and will soon be fenced."""
        lifecycle = channel.lifecycle
        # The heir is noted now, because the next shadow plan does not know this group any more.
        lifecycle.preferred_group = self.shadow_holder(lifecycle.group)
        if lifecycle.preferred_group is not None:
            self.router.transfer_affinity(lifecycle.group, lifecycle.preferred_group)
        self._metrics.group(lifecycle.group, ready=False, epoch=lifecycle.epoch)

    # ---- weights and shadows -------------------------------------------------------------------------------------

    def set_weights(self, channels: Iterable[Channel], weights: WeightsName) -> None:
        """Note the name of the weights that these groups serve from now on.

        The name is empty while the weights change. Until it is set again, the groups copy no KV to each other.
        """
        for channel in channels:
            channel.lifecycle.weights = weights
            self.router.forget_prefixes(channel.group)
        self.plan_shadows()

    @property
    def flushing(self) -> bool:
        """Whether some groups may still have KV from before a flush. Until all have followed, no KV is copied."""
        return self._shadows.flushing

    def set_flushing(self, flushing: bool) -> None:
        self._shadows.flushing = flushing
        self.plan_shadows()

    def shadow_holder(self, group: int) -> int | None:
        """The group that keeps the shadow of this one, by the last plan."""
        return self._shadows.targets.get(group)

    def plan_shadows(self) -> None:
        """Tell each group who keeps its shadow, if that has changed."""
        channels = [channel for channel in self.channels.values() if channel.lifecycle.is_up_to_date]
        draining = {channel.group for channel in channels if channel.lifecycle.is_emptied}
        for channel, plan in self._shadows.news(channels, draining):
            self.send(channel, plan)
        if self.have_roles:
            self._give_roles(planned=True)  # some may depend on who keeps which shadow


def _kv_end(channel: Channel, said: Mapping[str, object]) -> KvEnd:
    """``said``: what the group's first rank said when it became ready."""
    transfers, address = KV_SOURCE in said, str(said.get(KV_ADDRESS) or "")
    return KvEnd(
        launch=channel.place.name if channel.remote else "",
        version=channel.place.version,
        reads_memory=not transfers and not channel.remote and bool(said.get(COPIES_KV)),
        source=str(said.get(KV_SOURCE) or ""),
        takes=transfers and not said[KV_SOURCE],
        reached_from="nowhere" if not address else "host" if is_loopback(address) else "network",
    )
