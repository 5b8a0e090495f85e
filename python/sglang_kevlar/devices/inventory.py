"""A frontend's records of hosts and replicas, from the reports of the device agents and its own orders."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.planner import Device, devices_of
from sglang_kevlar.devices.protocol import (
    AT_HOME,
    CALM_INTERVAL_S,
    Assignment,
    Command,
    DeviceReport,
    Home,
    HostReport,
    Part,
    Placement,
    SlotReport,
    node_id,
)
from sglang_kevlar.devices.quarantine import Quarantine
from sglang_kevlar.devices.replica import Replica

logger = logging.getLogger(__name__)

#: A host that has not reported for this long gets no new work.
SILENT_AFTER_S = 3 * CALM_INTERVAL_S
#: A replica of which no host has reported for this long has left.
FORGET_AFTER_S = 2 * SILENT_AFTER_S
MAX_HOSTS = 4096


@dataclass(eq=False)
class Host:
    #: for a node that has never reported, what the other nodes of its group suggest
    report: HostReport
    heard_at: float = float("-inf")
    #: of the whole node, after it has stayed away
    quarantine: Quarantine = field(default_factory=Quarantine)
    #: by device index, until the host confirms them
    commands: dict[int, Command] = field(default_factory=dict)
    #: Its replica has served although it has never reported. It may spell --dist-init-addr differently.
    is_known_otherwise: bool = False

    def is_present(self, now: float) -> bool:
        return now - self.heard_at < SILENT_AFTER_S

    def runs(self, assignment: Assignment) -> bool:
        return any(slot.is_ready and slot.assignment == assignment for slot in self.report.slots)

    def why_quarantined(self, device: DeviceReport) -> str:
        return self.quarantine.reason or (device.reason if device.is_quarantined else "")

    def name_of(self, device: DeviceReport) -> str:
        uuid, host = f" ({device.uuid})" if device.uuid else "", self.report.label
        return f"GPU {device.index}{uuid}" + (f" of {host}" if host else "")


class Inventory:
    def __init__(self, layout: Layout) -> None:
        """``layout``: the configured one."""
        self._layout = layout
        #: Has every host of every replica's home and placement.
        self.hosts: dict[str, Host] = {}
        self.replicas: dict[str, Replica] = {}

    def add(self, report: HostReport, now: float) -> Host | None:
        """Returns None if there are too many hosts."""
        if report.id not in self.hosts and len(self.hosts) >= MAX_HOSTS:
            return None
        host = self.hosts.setdefault(report.id, Host(report))
        if host.quarantine.reason and not host.is_present(now):
            host.quarantine.on_failure(host.quarantine.reason, now)  # its probation begins anew
        host.report, host.heard_at, host.is_known_otherwise = report, now, False
        if host.quarantine.reason:
            host.quarantine.on_success(now)
            if not host.quarantine.reason:
                logger.info("Node %s is back.", report.label)
        done = {device.command for device in report.devices}
        host.commands = {index: command for index, command in host.commands.items() if command.id not in done}
        for number, slot in enumerate(report.slots):
            if slot.home is not None:
                self._add_home(slot.home, number, report, now)
        return host

    def _add_home(self, home: Home, slot: int, report: HostReport, now: float) -> None:
        replica = self.replicas.get(home.replica)
        if replica is None or report.id not in {part.host for part in replica.home.parts}:
            ids = [node_id(home.replica, rank) for rank in range(home.nodes)] if home.nodes > 1 else [report.id]
            placement = Placement(home.replica, self._layout, tuple(Part(each, home.devices) for each in ids))
            known_at = now + (2 * CALM_INTERVAL_S if home.nodes > 1 else 0.0)
            replica = self.replicas[home.replica] = Replica(placement, report.domain, home.name, slot, known_at)
            self._expect(placement, report.domain)
            self.adopt(replica, now)
        parts = (Part(part.host, home.devices) if part.host == report.id else part for part in replica.home.parts)
        replica.home = Placement(home.replica, self._layout, tuple(parts))
        if replica.home.parts[0].host == report.id:
            replica.name, replica.domain = home.name, report.domain

    def _expect(self, placement: Placement, domain: str) -> None:
        for part in placement.parts:
            devices = [DeviceReport(index=index) for index in part.devices]
            report = HostReport(id=part.host, label=part.host, domain=domain, devices=devices, slots=[])
            self.hosts.setdefault(part.host, Host(report))

    def adopt(self, replica: Replica, now: float) -> None:
        """Take over what the hosts run, which another frontend or this one's predecessor has ordered."""
        key, reports = replica.home.replica, [host.report for host in self.hosts.values() if host.is_present(now)]
        slots = sorted((slot for report in reports for slot in report.slots), key=lambda slot: not slot.is_ready)
        placed = [each for slot in slots if (each := slot.assignment).placement and each.placement.replica == key]
        if placed:
            replica.become_settled(placed[0])
            self._expect(placed[0].placement or replica.home, replica.domain)
        elif any(slot.home and slot.home.replica == key and slot.assignment != AT_HOME for slot in slots):
            replica.become_settled(Assignment(why_idle="it has lost devices"))
        else:
            replica.become_settled(AT_HOME)
        self._adopt_failures(replica, reports)

    @staticmethod
    def _adopt_failures(replica: Replica, reports: list[HostReport]) -> None:
        key = replica.home.replica
        failed = (each for report in reports for each in report.failed_starts if each.replica == key)
        replica.failed_starts = {each.layout: each.cause for each in failed}
        trials = ([each for each in report.failed_placements if each.placement.replica == key] for report in reports)
        replica.failed_placements = max(trials, key=len, default=[])

    def forget_departed(self, now: float) -> None:
        recent = {key for key, host in self.hosts.items() if now - host.heard_at < FORGET_AFTER_S}
        if len(recent) < len(self.hosts):
            self.replicas = {key: each for key, each in self.replicas.items() if each.host_ids & recent}
            wanted = recent.union(*(replica.host_ids for replica in self.replicas.values()))
            self.hosts = {key: host for key, host in self.hosts.items() if key in wanted}

    # ---- moves -------------------------------------------------------------------------------------------------------

    def move(self, replica: Replica, placement: Placement) -> None:
        if placement == replica.home and replica.is_displaced and not replica.is_down:
            replica.become_returning()
        else:
            replica.become_settled(self.assignment_for(replica, placement))
        self.log_move(replica, placement)

    def log_move(self, replica: Replica, placement: Placement) -> None:
        where = ", ".join(host.name_of(device) for host, device in self.devices_in(placement))
        logger.warning("Worker group %s restarts as %s on %s.", replica.group_name, placement.layout, where)

    def assignment_for(self, replica: Replica, placement: Placement) -> Assignment:
        head = self.hosts_of(placement)[0].report.address
        return AT_HOME if placement == replica.home else Assignment(placement=placement, name=replica.name, head=head)

    # ---- queries -------------------------------------------------------------------------------------------------

    def hosts_of(self, placement: Placement | None) -> list[Host]:
        return [] if placement is None else [self.hosts[part.host] for part in placement.parts]

    def slots_of(self, replica: Replica) -> list[SlotReport]:
        """The replica's slots; empty until all of them follow its assignment."""
        hosts = self.hosts_of(replica.placement)
        slots = [slot for host in hosts for slot in host.report.slots[replica.slot : replica.slot + 1]]
        return slots if [slot.assignment for slot in slots] == [replica.assignment] * len(hosts) else []

    def absent_from(self, placement: Placement) -> list[Host]:
        """The hosts whose lease has ended while others reported. If all are silent, the frontend may be cut off."""
        hosts = self.hosts_of(placement)
        heard_at = max(host.heard_at for host in hosts)
        return [host for host in hosts if host.report.slots and heard_at - host.heard_at > host.report.lease_s]

    def last_start_s(self, replica: Replica) -> float:
        """How long the last start on the replica's hosts has taken; 0 if nothing has served there."""
        return max((slot.start_s for host in replica.host_ids for slot in self.hosts[host].report.slots), default=0.0)

    def devices_in(self, placement: Placement | None) -> Iterator[tuple[Host, DeviceReport]]:
        for part in () if placement is None else placement.parts:
            host = self.hosts[part.host]
            yield from ((host, device) for device in host.report.devices if device.index in part.devices)

    def quarantined_in(self, placement: Placement | None) -> list[str]:
        return [host.name_of(device) for host, device in self.devices_in(placement) if host.why_quarantined(device)]

    def needs_reboot(self, placement: Placement | None) -> bool:
        return any(host.report.needs_reboot for host in self.hosts_of(placement))

    def has_no_nccl(self, placement: Placement) -> bool:
        """Whether the placement needs NCCL on a host where that cannot start."""
        return placement.layout.ranks > 1 and self.needs_reboot(placement)

    def usable(self, domain: str, now: float) -> dict[Device, DeviceReport]:
        return {
            (key, device.index): device
            for key, host in self.hosts.items()
            if host.report.domain == domain and host.is_present(now)
            for device in host.report.devices
            if not host.why_quarantined(device)
        }

    def find(self, name: str) -> list[tuple[Host, DeviceReport]]:
        """The devices that an operator means: by UUID, HOST:INDEX, a unique INDEX, or all of a HOST.

        Raises LookupError.
        """
        wanted, found = name.strip().lower(), []
        for host in self.hosts.values():
            label = host.report.label.lower()
            for device in host.report.devices:
                uuid = device.uuid.lower()
                names = (str(device.index), f"{label}:{device.index}", label, uuid, uuid.removeprefix("gpu-"))
                if wanted and wanted in names:
                    found.append((host, device))
        if not found:
            raise LookupError(f"this server has no device {name[:80]!r}; `ctl devices` lists them")
        if len(found) > 1 and wanted.isdecimal():
            raise LookupError(f"{len(found)} hosts have a device {wanted}; give HOST:INDEX or its UUID")
        return found

    def status(self, now: float) -> dict[str, Any]:
        """The fields of /kevlar/status."""
        replicas = self.replicas.values()
        users = {each: one.group_name for one in replicas if one.placement for each in devices_of(one.placement)}
        devices = [
            {
                "host": host.report.label,
                "index": device.index,
                "uuid": device.uuid,
                "state": "quarantined" if why else device.state if host.is_present(now) else "unreachable",
                "reason": why,
                "spare": device.is_spare,
                "group": users.get((key, device.index)),
            }
            for key, host in sorted(self.hosts.items())
            for device in host.report.devices
            for why in [host.why_quarantined(device)]
        ]
        layouts = [
            {
                "group": replica.group_name,
                "layout": None if replica.placement is None else str(replica.placement.layout),
                "configured": str(self._layout),
                "ready": bool(slots := self.slots_of(replica)) and all(slot.is_ready for slot in slots),
                "displaced": replica.is_displaced,
                "reason": str(replica.wait or ""),
            }
            for replica in sorted(replicas, key=lambda replica: replica.group_name)
        ]
        return {"devices": devices, "layouts": layouts}
