"""The device agent of a host: tests its devices, reports on them, and gives its groups their assigned plans.

The agent starts no rank. It writes a group's plan (`config.plan.group_plan`), whereupon the group's supervisor exits
and the launcher starts another. It imports neither torch nor SGLang, and if it fails, groups restart where they are.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import dataclass, field

import msgspec

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.config.files import read_json, read_json_if_exists, write_atomically
from sglang_kevlar.config.plan import LaunchPlan, Paths, group_plan
from sglang_kevlar.core import clock
from sglang_kevlar.devices import group_plans
from sglang_kevlar.devices.device_check import DeviceCheck, Result
from sglang_kevlar.devices.device_health import REPEATED_FAILURES, DeviceHealth
from sglang_kevlar.devices.protocol import (
    AT_HOME,
    BUSY_INTERVAL_S,
    CALM_INTERVAL_S,
    WHY_REBOOT,
    Assignment,
    DeviceReport,
    GroupHealth,
    HostReport,
    Orders,
    SlotReport,
)
from sglang_kevlar.devices.resolver import Resolver
from sglang_kevlar.runtime import local_address
from sglang_kevlar.runtime.launcher.output import log
from sglang_kevlar.runtime.processes.process import Child, die_with_parent
from sglang_kevlar.runtime.supervisor.free_port import free_port
from sglang_kevlar.upstream import saved_args

POLL_INTERVAL_S = 0.25
#: A move takes several rounds of messages, so for this long after a change the agent polls at this interval.
HURRY_S, HURRIED_POLL_INTERVAL_S = 3.0, 0.05
#: The bus is checked this often, after each failure of a group, and beside each test of a device.
BUS_CHECK_INTERVAL_S = 60.0
_IN_TRANSIT = Assignment(why_idle="it is about to start on other devices")


@dataclass
class _Slot:
    group: int
    #: what the plan with this revision was made for
    assignment: Assignment
    revision: int
    #: the devices on which ranks of this slot may run, also those of its previous plan
    held: set[int] = field(default_factory=set)
    #: None until a supervisor follows the current plan
    health: GroupHealth | None = None
    start_s: float = 0.0
    #: why SGLang refuses the flags of the assignment
    refusal: str = ""


class DeviceAgent:
    def __init__(self, paths: Paths, launch: LaunchPlan) -> None:
        assert launch.devices is not None
        self._paths, self._launch, self._args = paths, launch, launch.devices
        self._id, self._domain = group_plans.host_id(launch), group_plans.domain_of(launch)
        self._report = before = read_json_if_exists(paths.device_report, HostReport)
        reports = self._untested() if before is None else before.devices
        self._devices = {report.index: DeviceHealth(report, clock.monotonic()) for report in reports}
        self._slots = [self._slot(group, before) for group in range(launch.kevlar.worker_groups)]
        #: by device index; the check of the bus has the key None
        self._checks: dict[int | None, DeviceCheck] = {}
        #: Processes of finished tests that have not exited. Their devices get no further test meanwhile.
        self._exiting: dict[int | None, Child] = {}
        self._needs_reboot = before is not None and before.needs_reboot
        self._next_bus_check = 0.0
        self._resolver = Resolver(paths)
        self._orders = Orders()
        if before is not None:
            self._orders = Orders(failed_starts=before.failed_starts, failed_placements=before.failed_placements)
        self._next_report = self._changed_at = 0.0
        #: The survivors of a node start without it when its lease ends, so nodes report more often than other hosts.
        self._lease_s = 3 * CALM_INTERVAL_S
        if launch.node is not None:
            self._lease_s = min(self._lease_s, max(launch.kevlar.lease, 3 * BUSY_INTERVAL_S))
        #: this node's address in the network of its group; empty until it is known
        self._host_address = ""
        self._uplink = None
        if launch.join is not None:
            from sglang_kevlar.devices.uplink import Uplink  # needs the cluster package

            self._uplink = Uplink(launch)

    def _untested(self) -> list[DeviceReport]:
        own = {index for indices in self._args.indices for index in indices}
        is_spare_node, uuids = group_plans.home_of(self._launch, 0) is None, self._args.uuids
        return [
            DeviceReport(
                index=index, uuid=uuids.get(index, ""), state="testing", is_spare=is_spare_node or index not in own
            )
            for index in sorted(own.union(self._launch.kevlar.spare_gpus))
        ]

    def _slot(self, group: int, before: HostReport | None) -> _Slot:
        revision, assignment = group_plan(self._paths, group).revision, AT_HOME
        if revision:
            is_known = before is not None and before.slots[group].revision == revision
            assignment = before.slots[group].assignment if before and is_known else Assignment(why_idle="unknown")
        return _Slot(group, assignment, revision, set(group_plans.devices_for(self._launch, group, assignment)))

    def step(self, now: float) -> None:
        for slot in self._slots:
            self._read_health(slot)
        self._receive()
        self._test_devices(now)
        self._check_bus(now)
        if self._orders.needs_layouts and self._launch.layout.ranks > 1:
            self._resolver.keep_running(now)
        sizes = [device.memory_bytes for device in self._devices.values() if device.memory_bytes]
        self._resolver.step(min(sizes, default=0), now)
        for slot, wanted in zip(self._slots, self._orders.assignments or (), strict=False):
            if wanted != slot.assignment:
                self._move(slot, wanted, now)
        self._send(now)

    def poll_interval_s(self, now: float) -> float:
        return HURRIED_POLL_INTERVAL_S if now - self._changed_at < HURRY_S else POLL_INTERVAL_S

    # ---- devices -------------------------------------------------------------------------------------------------

    def _test_devices(self, now: float) -> None:
        self._exiting = {index: child for index, child in self._exiting.items() if child.reap() is None}
        groups = {index: slot.health for slot in self._slots for index in slot.held}
        for index, device in self._devices.items():
            if (check := self._checks.get(index)) is not None:
                if (result := self._poll(index, now)) is not None:
                    device.on_result(result, check.began_at, now)
            elif device.is_test_due(groups.get(index), now) and index not in self._exiting:
                if self._has_devices:
                    self._checks[index], self._next_bus_check = DeviceCheck(self._args, index, now), now
                else:
                    device.on_result(Result("passed"), now, now)

    @property
    def _has_devices(self) -> bool:
        """False on a node that computes on its CPU."""
        return self._launch.on_device or self._args.faults is not None

    def _check_bus(self, now: float) -> None:
        """The lost GPU may be a spare, or belong to another program, so that no group fails because of it yet."""
        if None in self._checks:
            if (result := self._poll(None, now)) is not None and result.is_confirmed != self._needs_reboot:
                self._on_bus_changed(result)
        elif now >= self._next_bus_check and None not in self._exiting:
            self._next_bus_check = now + BUS_CHECK_INTERVAL_S
            if self._has_devices and self._launch.layout.ranks > 1:
                self._checks[None] = DeviceCheck(self._args, None, now)

    def _on_bus_changed(self, result: Result) -> None:
        if result.is_confirmed or result.verdict == "passed":  # a check that has crashed or hung says nothing
            self._needs_reboot = result.is_confirmed
            log(f"this host needs a reboot: {WHY_REBOOT}" if self._needs_reboot else "all GPUs are on the bus again")

    def _poll(self, index: int | None, now: float) -> Result | None:
        if (result := self._checks[index].poll(now)) is not None:
            self._exiting[index] = self._checks.pop(index).process
        return result

    def _log_changes(self, devices: list[DeviceReport]) -> None:
        before = {each.index for each in self._report.devices if each.is_quarantined} if self._report else set()
        for device in devices:
            name = f"GPU {device.index}" + (f" ({device.uuid})" if device.uuid else "")
            if device.is_quarantined != (device.index in before):
                log(f"{name} is quarantined: {device.reason}" if device.is_quarantined else f"{name} is released")

    # ---- groups --------------------------------------------------------------------------------------------------

    def _read_health(self, slot: _Slot) -> None:
        health = read_json_if_exists(self._paths.group_health(slot.group), GroupHealth)
        if health is None or health.revision != slot.revision:
            return
        if slot.health is None:
            slot.held = set(group_plans.devices_for(self._launch, slot.group, slot.assignment))
            saved_args.remove(self._paths.group_server_args(slot.group, slot.revision - 1))
        elif health.failed_at != slot.health.failed_at:
            self._next_bus_check = 0.0
        slot.health, slot.start_s = health, health.start_s

    def _move(self, slot: _Slot, wanted: Assignment, now: float) -> None:
        """Take the next step towards an assignment."""
        plan, refusal = self._plan(slot, wanted), ""
        devices = group_plans.devices_for(self._launch, slot.group, wanted)
        if any(other.held.intersection(devices) for other in self._slots if other is not slot):
            if not slot.assignment.why_idle:  # the other group may be waiting for this one's devices
                self._apply(slot, _IN_TRANSIT, self._plan(slot, _IN_TRANSIT))
            return
        if plan.server_args_file != self._launch.server_args_file:
            if (result := self._resolver.save(plan, now)) is None:
                return
            if refusal := result:
                plan = self._plan(slot, Assignment(why_idle=refusal))
        self._apply(slot, wanted, plan, refusal)

    def _plan(self, slot: _Slot, assignment: Assignment) -> LaunchPlan:
        return group_plans.plan_for(self._launch, self._paths, slot.group, assignment, slot.revision + 1)

    def _apply(self, slot: _Slot, assignment: Assignment, plan: LaunchPlan, refusal: str = "") -> None:
        write_atomically(self._paths.group_plan(slot.group), msgspec.json.encode(plan))
        slot.assignment, slot.revision, slot.health, slot.refusal = assignment, plan.revision, None, refusal
        slot.held.update(group_plans.devices_for(self._launch, slot.group, assignment))

    def _why_unstartable(self, slot: _Slot, now: float) -> str:
        health, devices = slot.health, [self._devices[index] for index in slot.held]
        if slot.refusal or health is None or health.was_ready or slot.assignment.why_idle or not slot.revision:
            return slot.refusal
        if not health.failures and now - health.since > 2 * self._launch.kevlar.start_timeout:
            return "its nodes do not reach each other"
        devices_work = all(each.report.state == "healthy" and each.tested_at > health.since for each in devices)
        return health.cause if health.failures >= REPEATED_FAILURES and devices_work else ""

    def _has_passed_tests(self, slot: _Slot, since: float) -> bool:
        devices = [self._devices[index] for index in slot.held]
        return all(not each.report.is_quarantined and each.tested_at >= since for each in devices)

    # ---- frontends -----------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        if self._uplink is None:
            replies = [(read_json_if_exists(self._paths.device_orders, Orders) or Orders(), True)]
        else:
            replies = self._uplink.receive()
        for orders, is_binding in replies:
            for index in orders.commands.keys() & self._devices.keys():
                self._devices[index].on_command(orders.commands[index])
            if is_binding and orders.assignments is not None and orders != self._orders:
                self._orders = orders
                if self._uplink is not None:  # for the supervisor
                    write_atomically(self._paths.device_orders, msgspec.json.encode(orders))

    def _send(self, now: float) -> None:
        report = HostReport(
            id=self._id,
            label=self._launch.kevlar.host_label or "",
            domain=self._domain,
            devices=[device.report for device in self._devices.values()],
            slots=[self._slot_report(slot, now) for slot in self._slots],
            refusals=self._resolver.refusals,
            failed_starts=self._orders.failed_starts,
            failed_placements=self._orders.failed_placements,
            needs_reboot=self._needs_reboot,
            lease_s=self._lease_s,
        )
        if report != self._report:
            write_atomically(self._paths.device_report, msgspec.json.encode(report))
            self._log_changes(report.devices)
            self._report, self._next_report, self._changed_at = report, now, now
        if self._uplink is not None and now >= self._next_report:
            is_calm = all(slot.is_ready and slot.assignment == AT_HOME for slot in report.slots)
            is_calm &= not any(device.is_quarantined for device in report.devices)
            self._next_report = now + (self._lease_s / 3 if is_calm else BUSY_INTERVAL_S)
            self._uplink.send(msgspec.structs.replace(report, address=self._meeting_address()))

    def _slot_report(self, slot: _Slot, now: float) -> SlotReport:
        health = slot.health or GroupHealth()
        return SlotReport(
            home=group_plans.home_of(self._launch, slot.group),
            assignment=slot.assignment,
            revision=slot.revision,
            is_ready=health.is_ready,
            has_failed=health.failures > 0 and not health.is_ready,
            why_unstartable=self._why_unstartable(slot, now),
            faults=health.faults,
            has_passed_tests=health.faults.count > 0 and self._has_passed_tests(slot, since=health.faults.first_at),
            start_s=slot.start_s,
        )

    def _meeting_address(self) -> str:
        """Never --dist-init-addr itself, where a node that returns expects the configured layout."""
        if (node := self._launch.node) is None:
            return ""
        if not self._host_address:  # the first node's name may no longer resolve once that node is lost
            self._host_address = local_address.towards(node.head) or ""
        host = self._host_address or self._launch.kevlar.advertise or ""
        return join_address(host, free_port(0, 1))


def main() -> None:
    die_with_parent()
    parser = argparse.ArgumentParser()
    parser.add_argument("--run-dir", required=True)
    paths = Paths(parser.parse_args().run_dir)
    agent = DeviceAgent(paths, read_json(paths.plan, LaunchPlan))
    while True:
        agent.step(clock.monotonic())
        time.sleep(agent.poll_interval_s(clock.monotonic()))


if __name__ == "__main__":
    main()
