"""What a multi-node replica does about a node that has stopped reporting. Nothing here does I/O.

When the node's lease ends, the replica starts a smaller layout on its own survivors: it is *bridging*. That is easy to
undo. Whatever is not, waits until the grace time ends: the node's quarantine, spares, and the survivors of others.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.devices.domain import Domain
from sglang_kevlar.devices.inventory import Host, Inventory
from sglang_kevlar.devices.protocol import BUSY_INTERVAL_S, Placement
from sglang_kevlar.devices.replica import Replica

logger = logging.getLogger(__name__)

#: the shortest default of --node-grace
DEFAULT_NODE_GRACE_S = 60.0
#: A shorter silence says nothing about a node, whatever the flag.
MIN_NODE_GRACE_S = 6 * BUSY_INTERVAL_S


class LostNodes:
    def __init__(self, args: KevlarArgs, inventory: Inventory) -> None:
        self._args, self._inventory = args, inventory

    def may_need_layouts(self, replica: Replica, now: float) -> bool:
        hosts = self._inventory.hosts_of(replica.placement)
        is_waiting = any(host.report.slots and _absent_s(host, replica, now) > MIN_NODE_GRACE_S for host in hosts)
        return is_waiting or self.may_bridge(replica)

    def quarantine_absent(self, replica: Replica, now: float) -> None:
        if not replica.spans_hosts or replica.waits_for_nodes_since is None:
            return
        grace_s = self._node_grace_s(replica)
        for host in {host for placement in replica.claims for host in self._inventory.hosts_of(placement)}:
            if _absent_s(host, replica, now) > grace_s:
                if not host.quarantine.reason:
                    logger.error("Node %s is quarantined: it has been away for %.0f s.", host.report.label, grace_s)
                host.quarantine.on_failure("its node has stayed away", now)

    def _node_grace_s(self, replica: Replica) -> float:
        if self._args.node_grace is not None:
            return max(MIN_NODE_GRACE_S, self._args.node_grace)
        # Before the first start, a node may still be pulling its image.
        return max(DEFAULT_NODE_GRACE_S, self._inventory.last_start_s(replica) or self._args.start_timeout)

    def follow_first_node(self, replica: Replica) -> None:
        """A pod with another address may have replaced the first node of a displaced replica."""
        if replica.is_down and (placement := replica.assignment.placement) is not None:
            addresses = (replica.assignment.head, self._inventory.hosts_of(placement)[0].report.address)
            if len({address.rpartition(":")[0] for address in addresses} - {""}) > 1:
                self._inventory.move(replica, placement)

    def may_bridge(self, replica: Replica) -> bool:
        """Before its first start, the missing node may be pulling its image, and the survivors have no weights yet."""
        return self._args.node_grace is None and replica.spans_hosts and self._inventory.last_start_s(replica) > 0

    def bridge(self, replica: Replica, domain: Domain) -> None:
        """Serve on the replica's own survivors during the grace time. That takes nothing from other replicas."""
        is_bridging = replica.state == "bridging"
        origin = replica.previous if is_bridging else replica.placement
        if origin is None or replica.needs_devices or not self.may_bridge(replica):
            return
        absent = self._inventory.absent_from(origin)
        if self._inventory.quarantined_in(origin):
            if is_bridging:
                replica.become_settled(replica.assignment)
        elif is_bridging and not absent:
            self._on_nodes_returned(replica, origin)
        elif absent and self._needs_bridge(replica, absent):
            self._start_on_survivors(replica, origin, absent, domain)

    def _start_on_survivors(self, replica: Replica, origin: Placement, absent: Sequence[Host], domain: Domain) -> None:
        if (found := domain.on_survivors(replica, origin, {host.report.id for host in absent})) is not None:
            labels = ", ".join(host.report.label for host in absent)
            replica.become_bridging(self._inventory.assignment_for(replica, found), labels)
            self._inventory.log_move(replica, found)
        elif replica.state == "bridging":
            self._inventory.move(replica, origin)

    def _needs_bridge(self, replica: Replica, absent: Sequence[Host]) -> bool:
        if not replica.is_down or (placement := replica.placement) is None:
            return False
        hosts = self._inventory.hosts_of(placement)
        if replica.state == "bridging" and placement.layout in replica.failed_starts:
            return True
        # A survivor has to confirm the outage, if there is one: only the agent of the silent node may have failed.
        survivors = [host for host in hosts if host not in absent]
        is_confirmed = not survivors or not all(host.runs(replica.assignment) for host in survivors)
        return len(survivors) < len(hosts) and is_confirmed

    def _on_nodes_returned(self, replica: Replica, origin: Placement) -> None:
        if replica.is_down:
            self._inventory.move(replica, origin)  # the abandoned start counts as no failure
        elif all(device.state == "healthy" for _, device in self._inventory.devices_in(origin)):
            replica.become_recalled()


def _absent_s(host: Host, replica: Replica, now: float) -> float:
    """For how long a replica has been waiting for a host."""
    if (since := replica.waits_for_nodes_since) is None or host.is_known_otherwise:
        return 0.0
    return now - max(host.heard_at, since)
