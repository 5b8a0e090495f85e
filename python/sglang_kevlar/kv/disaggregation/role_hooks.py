"""Assigns prefill and decode roles to the serving groups, as far as KV can get from the former to the latter."""

from __future__ import annotations

import logging
from collections import Counter

from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.core.group_load import PdRole
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.init_info import RESOLVED_FLAGS, InitInfo
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.kv.disaggregation.roles import roles_of, without_unreached
from sglang_kevlar.kv.disaggregation.transfer_paths import KvEnd, KvPath, kv_path
from sglang_kevlar.server.failover import SglangFailover

logger = logging.getLogger(__name__)


class PdRoles(RequestHooks):
    """Must follow the KV replication hook in the list of hooks, because a handoff may use the replicated KV."""

    def __init__(self, failover: SglangFailover) -> None:
        args = failover.plan.kevlar
        self._worker_groups = failover.worker_groups
        self._groups = failover.groups
        #: the configured roles; that of a remote group is known once the group has been ready
        self._roles: dict[int, PdRole] = {
            group: "prefill" if group < args.prefill_groups else "decode"
            for group in range(args.worker_groups - args.standby_groups)
        }
        #: how each connected group can send and receive KV
        self.ends: dict[int, KvEnd] = {}
        #: False after transfers have failed, until another group joins
        self._kv_arrives = True
        self._has_warned = False

    @property
    def is_configured(self) -> bool:
        """Whether any group is a prefill group."""
        return "prefill" in self._roles.values()

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        self.ends[channel.group] = _kv_end(channel, ready.init_info)
        self._kv_arrives = True
        if channel.remote and not channel.place.standby:
            self._roles[channel.group] = "prefill" if channel.place.is_prefill else "decode"

    def on_group_lost(self, group: int, epoch: int) -> None:
        del self.ends[group]

    def on_groups_changed(self) -> None:
        router, ids = self._groups.router, self._worker_groups.ids()
        serving = router.groups.keys()
        known = {group: role for group, role in self._roles.items() if group in ids}
        active = {group: role for group, role in known.items() if group in serving}
        roles = roles_of(active, serving - active.keys(), Counter(known.values())) if self._kv_arrives else {}
        router.roles = without_unreached(roles, lambda source, target: self.kv_path(source, target) is not None)
        if len({*roles.values()}) == 2 and not router.roles and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "--prefill-groups has no effect: all groups do both prefill and decode, because they cannot copy KV "
                "from each other here; earlier lines or the log of the ranks say why"
            )

    def kv_path(self, source: int, target: int) -> KvPath | None:
        """How KV gets from one connected group to another."""
        # Only the frontend that assigns the shadows knows for certain where they are.
        has_shadow = self._groups.channels[source].assigns_shadow() and self._groups.shadow_holder(source) == target
        return kv_path(self.ends[source], self.ends[target], has_shadow)

    def disable(self, why: str) -> None:
        """Let all groups do both prefill and decode until another group joins."""
        logger.warning("--prefill-groups has no effect until a group starts again: %s", why)
        self._kv_arrives = False
        self.on_groups_changed()


def _kv_end(channel: Channel, info: InitInfo) -> KvEnd:
    """``info``: what the group's first rank reported when it became ready.

    A remote group without replication has no endpoints, and so never becomes a partner.
    """
    address = info.kv_address
    # SGLang's transfer works between GPU types, for which it resolves the flags differently.
    environment = {name: value for name, value in (info.kv_identity or {}).items() if name != RESOLVED_FLAGS}
    return KvEnd(
        launch=channel.place.name if channel.remote else "",
        version=channel.place.version,
        environment=environment,
        replicates=channel.remote or "kv-replication" in (info.kv_reuse_tokens or ()),
        source=info.kv_source or "",
        takes=info.kv_source == "",
        reached_from="nowhere" if not address else "host" if is_loopback(address) else "network",
    )
