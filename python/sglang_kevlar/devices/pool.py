"""Decides which devices each replica runs on. Reports and times go in, orders come out; nothing here does I/O.

Each step starts from the current reports, so a decision that is no longer right, such as a drain whose other replica
has crashed meanwhile, is simply not made again.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from sglang_kevlar.config.plan import DRAIN_GRACE_S, KevlarArgs
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import planner
from sglang_kevlar.devices.inventory import Host, Inventory, Replica
from sglang_kevlar.devices.layouts import smaller_layouts
from sglang_kevlar.devices.planner import Device, Need, devices_of
from sglang_kevlar.devices.protocol import (
    AT_HOME,
    BUSY_INTERVAL_S,
    Assignment,
    Command,
    FailedStart,
    HostReport,
    Orders,
    Placement,
)
from sglang_kevlar.devices.quarantine import Quarantine

logger = logging.getLogger(__name__)

#: the shortest default of --node-grace
DEFAULT_NODE_GRACE_S = 60.0
#: A shorter silence says nothing about a node, whatever the flag.
MIN_NODE_GRACE_S = 6 * BUSY_INTERVAL_S
#: How long a broken replica waits for the verdict on others that have failed too. Their survivors may complete it.
SETTLE_TIMEOUT_S = 20.0
#: how long requests that cannot migrate may delay a move, after the drain's grace period
DRAIN_TIMEOUT_S = 60.0

_UNCHECKED = "not checked yet"
_UNUSED = Assignment(why_idle="no worker group needs this node at present")


@dataclass(frozen=True)
class ServerState:
    """What the frontend knows of the worker groups, by their names."""

    #: the groups that are connected, those that could take over requests, and those that run some
    connected: Collection[str] = ()
    available: Collection[str] = ()
    busy: Collection[str] = ()
    #: why no group may start in another layout than it has; empty if it may
    why_layouts_are_fixed: str = ""
    #: why no serving group may be restarted now; empty if it may
    why_no_restarts: str = ""


@dataclass(frozen=True)
class Drain:
    group_name: str
    grace_s: float
    began_at: float
    #: the assignment that the replica is leaving
    assignment: Assignment


class DevicePool:
    def __init__(self, args: KevlarArgs, layout: Layout) -> None:
        """``layout``: the configured one."""
        self._args = args
        self._ranked = [layout, *smaller_layouts(layout)]
        self.inventory = Inventory(layout)
        #: The caller keeps exactly these groups drained.
        self.drains: dict[Replica, Drain] = {}
        self._earlier_drains: dict[Replica, Drain] = {}
        self._server = ServerState()
        #: the replicas of each domain for which this frontend decides, as of the last step
        self._domains: dict[str, list[Replica]] = {}

    # ---- hosts ---------------------------------------------------------------------------------------------------

    def on_report(self, report: HostReport, now: float) -> Orders:
        if (host := self.inventory.add(report, now)) is None:
            return Orders()
        replicas = self._domains.get(report.domain, [])
        owners = [None if slot.home is None else self.inventory.replicas[slot.home.replica] for slot in report.slots]
        if not replicas or any(owner not in (None, *replicas) for owner in owners):
            return Orders(commands=dict(host.commands))
        here = [replica for replica in replicas if report.id in replica.host_ids]
        return Orders(
            assignments=[self._assignment_of(host, slot, owner, here) for slot, owner in enumerate(owners)],
            without_remedy=[slot for slot, owner in enumerate(owners) if owner and not self._has_remedy(owner)],
            needs_layouts=any(self._may_need_layouts(replica, now) for replica in here),
            failed_starts=[FailedStart(one.home.replica, *each) for one in here for each in one.failed_starts.items()],
            commands=dict(host.commands),
        )

    def _assignment_of(self, host: Host, slot: int, owner: Replica | None, here: Sequence[Replica]) -> Assignment:
        for replica in here:
            if replica.slot == slot and host in self.inventory.hosts_of(replica.placement):
                return replica.assignment
        return AT_HOME if owner is None else owner.assignment if owner.placement is None else _UNUSED

    def _has_remedy(self, replica: Replica) -> bool:
        """Whether devices may be why the replica does not start, and the server can still serve without them."""
        devices = self.inventory.devices_in(replica.placement)
        is_in_doubt = any(device.state != "healthy" or not host.report.slots for host, device in devices)
        is_hopeless = all(each.is_stuck for each in self.inventory.replicas.values())
        return (is_in_doubt or replica.assignment != AT_HOME) and not is_hopeless

    def _may_need_layouts(self, replica: Replica, now: float) -> bool:
        if replica.broken_since is not None or replica in self.drains:
            return not replica.is_stuck
        hosts = self.inventory.hosts_of(replica.placement)
        return any(host.report.slots and _absent_s(host, replica, now) > MIN_NODE_GRACE_S for host in hosts)

    # ---- operators -----------------------------------------------------------------------------------------------

    def command(self, name: str, reason: str, now: float) -> list[str]:
        """Quarantine devices, or release them if ``reason`` is empty. Returns their names. Raises LookupError."""
        found = self.inventory.find(name)
        for host, device in found:
            if reason and not host.is_present(now):
                # This skips --node-grace. A command would reach the node's healthy replacement.
                host.quarantine.on_failure(reason, now)
                continue
            host.commands[device.index] = Command(secrets.token_hex(8), reason)
            if not reason:
                host.quarantine = Quarantine()
        return [host.name_of(device) for host, device in found]

    def restore(self, now: float) -> list[str]:
        """Let replicas grow back even if no other one serves, and retry layouts that have failed.

        Returns the groups that restart. Raises ValueError if none can.
        """
        if why := self._server.why_no_restarts:
            raise ValueError(why)
        names = []
        for replicas in self._domains.values():
            for replica in replicas:
                had_failed, replica.failed_starts, replica.why_home_failed = bool(replica.failed_starts), {}, ""
                may_grow = replica.assignment != AT_HOME and self._better(replica, replicas, now) is not None
                replica.is_restore_ordered = may_grow or replica in self._able_to_return(replicas, now)
                if replica.is_restore_ordered or (had_failed and replica.is_stuck):
                    names.append(replica.group_name)
        if not names:
            raise ValueError("no worker group can get a better layout or its own devices now; see `ctl devices`")
        return names

    # ---- decisions -----------------------------------------------------------------------------------------------

    def step(self, server: ServerState, now: float) -> None:
        self._server = server
        inventory = self.inventory
        inventory.forget_departed(now)
        reports = [host.report for host in inventory.hosts.values() if host.is_present(now)]
        foreign = {report.domain for report in reports if not report.obeys}
        self._domains = {}
        for replica in inventory.replicas.values():
            if replica.domain in foreign or now < replica.known_at:
                inventory.adopt(replica, now)
            self._observe(replica, now)
            self._domains.setdefault(replica.domain, []).append(replica)
        self._domains = {
            domain: replicas
            for domain, replicas in self._domains.items()
            if domain not in foreign and all(now >= replica.known_at for replica in replicas)
        }
        # A drain outlasts its decision until the old epoch has ended.
        self._earlier_drains = self.drains
        self.drains = {
            replica: drain
            for replica, drain in self.drains.items()
            if replica.assignment != drain.assignment and drain.group_name in server.connected
            if replica.down_since is not None and replica.home.replica in inventory.replicas
        }
        for replicas in self._domains.values():
            self._repair(replicas, now)
            self._grow(replicas, now)

    def _observe(self, replica: Replica, now: float) -> None:
        hosts, slots = self.inventory.hosts_of(replica.placement), self.inventory.slots_of(replica)
        has_reported = bool(slots) and all(slot.is_ready for slot in slots)
        # The agent of a serving group may have failed.
        is_connected = replica.group_name in self._server.connected and replica not in self.drains
        reported = [slot for host in hosts if host.is_present(now) for slot in host.report.slots]
        if replica.spans_hosts and any(slot.is_ready and slot.assignment == replica.assignment for slot in reported):
            for host in hosts:
                host.is_known_otherwise = not host.report.slots
        if has_reported and (is_connected or any(host.is_present(now) for host in hosts)):
            replica.down_since = replica.fallback = None
            return
        if replica.down_since is None or is_connected:
            replica.down_since = now
        grace_s = self._node_grace_s(replica)
        for host in hosts:
            if replica.spans_hosts and _absent_s(host, replica, now) > grace_s:
                if not host.quarantine.reason:
                    logger.error("Node %s is quarantined: it has been away for %.0f s.", host.report.label, grace_s)
                host.quarantine.on_failure("its node has stayed away", now)
        placement = replica.assignment.placement
        if placement is not None and slots and all(slot.why_unstartable for slot in slots):
            replica.failed_starts[placement.layout] = f"it failed to start: {slots[0].why_unstartable}"
        elif replica.fallback is not None and slots and all(slot.why_unstartable for slot in slots):
            replica.why_home_failed = (
                f"it failed to start on its own GPUs ({slots[0].why_unstartable}); run `ctl restore`"
            )
        heads = {
            address.rpartition(":")[0] for address in (replica.assignment.head, *(h.report.address for h in hosts[:1]))
        }
        if placement is not None and len(heads - {""}) > 1:  # a pod with another address has replaced its first node
            self._assign(replica, placement)

    def _node_grace_s(self, replica: Replica) -> float:
        if self._args.node_grace is not None:
            return max(MIN_NODE_GRACE_S, self._args.node_grace)
        reports = [self.inventory.hosts[host].report for host in replica.host_ids]
        start_s = max((slot.start_s for report in reports for slot in report.slots), default=0.0)
        # Before the first start, a node may still be pulling its image.
        return max(DEFAULT_NODE_GRACE_S, start_s or self._args.start_timeout)

    def _is_broken(self, replica: Replica, now: float) -> bool:
        placement = replica.placement
        if replica.down_since is None:
            return self._is_barred(placement) and self._drain(replica, 0.0, now)
        if not any(self.inventory.hosts[host].is_present(now) for host in replica.host_ids):
            return False  # the replica has probably been shut down
        if placement is None or (replica.assignment != AT_HOME and placement.layout in replica.failed_starts):
            return True
        return bool(self.inventory.quarantined_in(placement))

    def _is_barred(self, placement: Placement | None) -> bool:
        return any(device.is_barred for _, device in self.inventory.devices_in(placement))

    def _repair(self, replicas: Sequence[Replica], now: float) -> None:
        """Place the replicas that cannot run where they are."""
        broken = [replica for replica in replicas if self._is_broken(replica, now)]
        for replica in replicas:
            if replica not in broken:
                replica.broken_since, replica.is_stuck = None, False
                replica.why_waiting = "" if replica.assignment == AT_HOME else replica.why_waiting
            elif replica.broken_since is None:
                replica.broken_since = now
        if not broken or self._awaits_verdicts(broken, replicas, now):
            return
        for replica in [replica for replica in broken if self._is_home_free(replica, replicas, now)]:
            self._assign(replica, replica.home)
            broken.remove(replica)
        # Devices to which their own replica can return are lent last. Two replicas might otherwise block each other.
        reasons: dict[Replica, str] = {}
        for lends_all in (False, True):
            staying = [replica for replica in replicas if replica not in broken]
            idle = self._idle(replicas[0].domain, staying, now)
            for replica in [] if lends_all else self._with_healthy_home(staying, now):
                idle.difference_update(devices_of(replica.home))
            results = self._plan(broken, idle, now)
            for replica in list(broken):
                if isinstance(result := results[replica.home.replica], str):
                    reasons[replica] = result
                else:
                    self._assign(replica, result)
                    broken.remove(replica)
            if any(_UNCHECKED in reason for reason in reasons.values()):
                break
        for replica in broken:
            self._wait(replica, reasons[replica], [other for other in replicas if other not in broken])

    def _awaits_verdicts(self, broken: Sequence[Replica], replicas: Sequence[Replica], now: float) -> bool:
        since = [each.broken_since for each in broken if each.broken_since is not None and not each.why_waiting]
        if not since or now - min(since) > SETTLE_TIMEOUT_S:
            return False
        slots = (slot for replica in replicas if replica not in broken for slot in self.inventory.slots_of(replica))
        devices = self.inventory.usable(replicas[0].domain, now).values()
        return any(slot.has_failed for slot in slots) or any(device.state == "testing" for device in devices)

    def _wait(self, replica: Replica, why: str, others: Sequence[Replica]) -> None:
        """Nothing fits. The replica keeps trying its own devices, if it may."""
        lost = ", ".join(self.inventory.quarantined_in(replica.home)[:4])
        why = f"{lost} is quarantined, and {why}" if lost else f"another group has its devices, and {why}"
        replica.is_stuck = _UNCHECKED not in why
        if replica.is_stuck and why != replica.why_waiting:
            logger.error("Worker group %s waits for a repair: %s.", replica.group_name, why)
        replica.why_waiting = why
        own = set(devices_of(replica.home))
        may_retry = _left_by(others, own) == own and not self._is_barred(replica.home)
        replica.assignment = AT_HOME if may_retry else Assignment(why_idle="it has lost devices; see `ctl devices`")

    def _grow(self, replicas: Sequence[Replica], now: float) -> None:
        """Move displaced replicas home, or to a better layout. Serving ones move one at a time."""
        for replica in replicas:
            if replica.why_home_failed and (fallback := replica.fallback) is not None:
                others = [other for other in replicas if other is not replica]
                if self._idle(replica.domain, others, now).issuperset(devices_of(fallback)):
                    self._assign(replica, fallback)
            if replica.assignment.placement is None or replica.broken_since is not None:
                continue
            if replica.why_home_failed:
                replica.why_waiting = replica.why_home_failed
                continue
            target, replica.why_waiting = self._better(replica, replicas, now), ""
            if target is None:
                if replica.is_restore_ordered and replica in (returning := self._able_to_return(replicas, now)):
                    for each in returning:  # they have each other's devices
                        self._assign(each, each.home)
                replica.is_restore_ordered = False
            elif self._server.why_no_restarts:
                replica.why_waiting = f"it can grow back, but {self._server.why_no_restarts}"
            elif replica.down_since is not None:
                if target == replica.home:
                    self._assign(replica, target)
            elif not (self._others_serve(replica) or replica.is_restore_ordered):
                replica.why_waiting = "it can grow back, but no other worker group serves; run `ctl restore`"
            elif {*self._earlier_drains, *self.drains} <= {replica} and self._drain(replica, DRAIN_GRACE_S, now):
                self._assign(replica, target)

    def _better(self, replica: Replica, replicas: Sequence[Replica], now: float) -> Placement | None:
        if self._is_home_free(replica, replicas, now):
            return replica.home
        others = [other for other in replicas if other is not replica and not other.is_stuck]
        idle = self._idle(replica.domain, others, now)
        for other in others:
            if self._is_home_free(other, replicas, now):
                idle.difference_update(devices_of(other.home))
        if (current := replica.placement) is None:
            return None
        rank = self._ranked.index(current.layout)
        returning = self._able_to_return(replicas, now)
        if replica in returning and not any(self._is_home_free(each, replicas, now) for each in returning):
            # These replicas have each other's devices. To grow would use up the idle ones that let one step aside.
            borrowed = {device for each in returning if each is not replica for device in devices_of(each.home)}
            if borrowed.intersection(devices_of(current)):
                aside = self._plan([replica], idle - borrowed, now)[replica.home.replica]
                if isinstance(aside, Placement) and self._ranked.index(aside.layout) <= rank:
                    return aside
        found = self._plan([replica], idle, now)[replica.home.replica]
        return found if isinstance(found, Placement) and self._ranked.index(found.layout) < rank else None

    def _others_serve(self, replica: Replica) -> bool:
        return any(name != replica.group_name for name in self._server.available)

    def _drain(self, replica: Replica, grace_s: float, now: float) -> bool:
        """Keep the replica drained in this step. Returns whether it may be stopped."""
        begun = self._earlier_drains.get(replica)
        drain = self.drains[replica] = begun or Drain(replica.group_name, grace_s, now, replica.assignment)
        if not self._others_serve(replica):
            return True  # its requests wait in the frontend
        is_late = now - drain.began_at > grace_s + DRAIN_TIMEOUT_S
        return begun is not None and (is_late or drain.group_name not in self._server.busy)

    def _assign(self, replica: Replica, placement: Placement) -> None:
        hosts = self.inventory.hosts_of(placement)
        moved = Assignment(placement=placement, name=replica.name, head=hosts[0].report.address)
        replica.fallback = None
        if placement == replica.home:
            replica.why_home_failed = ""
            replica.fallback = replica.assignment.placement if replica.down_since is None else None
        replica.assignment = AT_HOME if placement == replica.home else moved
        replica.why_waiting, replica.is_stuck, replica.is_restore_ordered = "", False, False
        where = ", ".join(host.name_of(device) for host, device in self.inventory.devices_in(placement))
        logger.warning("Worker group %s restarts as %s on %s.", replica.group_name, placement.layout, where)

    # ---- devices -------------------------------------------------------------------------------------------------

    def _idle(self, domain: str, staying: Sequence[Replica], now: float) -> set[Device]:
        return _left_by(staying, set(self.inventory.usable(domain, now)))

    def _with_healthy_home(self, replicas: Sequence[Replica], now: float) -> list[Replica]:
        """Those of the displaced ``replicas`` whose own devices all work."""
        return [
            replica
            for replica in replicas
            if replica.assignment != AT_HOME and not self.inventory.quarantined_in(replica.home)
            if all(host.is_present(now) for host in self.inventory.hosts_of(replica.home))
            if all(device.state == "healthy" for _, device in self.inventory.devices_in(replica.home))
        ]

    def _is_home_free(self, replica: Replica, replicas: Sequence[Replica], now: float) -> bool:
        own, others = set(devices_of(replica.home)), [other for other in replicas if other is not replica]
        return bool(self._with_healthy_home([replica], now)) and _left_by(others, own) == own

    def _able_to_return(self, replicas: Sequence[Replica], now: float) -> list[Replica]:
        """The displaced replicas whose homes are free if all of these leave their devices together."""
        able = self._with_healthy_home(replicas, now)
        while True:
            staying = [replica for replica in replicas if replica not in able]
            if (free := [replica for replica in able if self._is_home_free(replica, staying, now)]) == able:
                return able
            able = free

    def _plan(self, replicas: Sequence[Replica], idle: set[Device], now: float) -> dict[str, Placement | str]:
        usable = self.inventory.usable(replicas[0].domain, now) if replicas else {}
        spares = {device for device, report in usable.items() if report.is_spare}
        return planner.plan([Need(replica.home, self._refusals(replica)) for replica in replicas], idle, spares)

    def _refusals(self, replica: Replica) -> dict[Layout, str]:
        reports = [self.inventory.hosts[host].report for host in sorted(replica.host_ids)]
        checked = next((report.refusals for report in reports if report.refusals is not None), {})
        fixed = self._server.why_layouts_are_fixed
        refusals = {layout: fixed or checked.get(str(layout), _UNCHECKED) for layout in self._ranked[1:]}
        return {layout: why for layout, why in refusals.items() if why} | replica.failed_starts


def _absent_s(host: Host, replica: Replica, now: float) -> float:
    """For how long a replica has been waiting for a host."""
    if replica.down_since is None or host.is_known_otherwise:
        return 0.0
    return now - max(host.heard_at, replica.down_since)


def _left_by(replicas: Sequence[Replica], devices: set[Device]) -> set[Device]:
    placements = [replica.placement for replica in replicas if replica.placement is not None]
    return planner.without(devices, placements, whole_hosts=any(replica.spans_hosts for replica in replicas))
