"""Finds devices for the replicas of one domain, whose hosts may lend each other devices. Nothing here changes state."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import planner
from sglang_kevlar.devices.inventory import Inventory
from sglang_kevlar.devices.layouts import smaller_layouts
from sglang_kevlar.devices.planner import Device, Need, devices_of
from sglang_kevlar.devices.protocol import DeviceReport, Placement
from sglang_kevlar.devices.replica import Obstacle, Replica, Wait

#: how many other placements a replica tries when it keeps failing at home
MAX_TRIALS = 3


@dataclass(frozen=True)
class Domain:
    """A view of the inventory at one time."""

    inventory: Inventory
    replicas: Sequence[Replica]
    #: see `ServerState`
    why_layouts_are_fixed: str
    now: float

    def without(self, *replicas: Replica) -> list[Replica]:
        return [other for other in self.replicas if other not in replicas]

    def usable(self) -> dict[Device, DeviceReport]:
        devices = self.inventory.usable(self.replicas[0].domain, self.now)
        if not self.replicas[0].spans_hosts:
            return devices  # see `_refusals`
        return {key: each for key, each in devices.items() if not self.inventory.hosts[key[0]].report.needs_reboot}

    def idle(self, staying: Sequence[Replica]) -> set[Device]:
        """The devices that work, and that none of ``staying`` has or suspects."""
        return left_by(staying, self.usable()).difference(*(replica.suspects for replica in staying))

    # ---- homes ---------------------------------------------------------------------------------------------------

    def has_healthy_home(self, replica: Replica) -> bool:
        """Whether the replica is displaced, although its own devices all work."""
        inventory, home = self.inventory, replica.home
        if not replica.is_displaced or replica.failed_placements:
            return False
        if inventory.quarantined_in(home) or inventory.has_no_nccl(home):
            return False
        is_present = all(host.is_present(self.now) for host in inventory.hosts_of(home))
        return is_present and all(device.state == "healthy" for _, device in inventory.devices_in(home))

    def can_return(self, replica: Replica, staying: Sequence[Replica] | None = None) -> bool:
        """Whether its home is healthy, and free of ``staying``: by default, of all other replicas."""
        others = self.without(replica) if staying is None else staying
        return self.has_healthy_home(replica) and is_left_by(others, replica.home)

    def able_to_return(self) -> list[Replica]:
        """The displaced replicas whose homes are free if all of these leave their devices together."""
        able = [replica for replica in self.replicas if self.has_healthy_home(replica)]
        while (free := [replica for replica in able if self.can_return(replica, self.without(*able))]) != able:
            able = free
        return able

    # ---- placements ----------------------------------------------------------------------------------------------

    def plan(self, replicas: Sequence[Replica], idle: Collection[Device]) -> dict[Replica, Placement | Wait]:
        spares = {device for device, report in self.usable().items() if report.is_spare}
        found = planner.plan([Need(replica.home, self._refusals(replica)) for replica in replicas], idle, spares)
        return {replica: self._if_checked(replica, found[replica.home.replica]) for replica in replicas}

    def better(self, replica: Replica) -> Placement | None:
        """Where a displaced replica should move: home, out of another's way, or to a better layout."""
        if self.can_return(replica):
            return replica.home
        if (current := replica.placement) is None:
            return None
        others = [other for other in self.without(replica) if other.state != "stuck"]
        idle = self.idle(others) - homes_of(filter(self.can_return, others))
        ranked = [replica.home.layout, *smaller_layouts(replica.home.layout)]
        better_layouts = ranked[: ranked.index(current.layout)]
        returning = self.able_to_return()
        if replica in returning and not any(map(self.can_return, returning)):
            # These replicas have each other's devices. To grow would use up the idle ones that let one step aside.
            borrowed = homes_of(other for other in returning if other is not replica)
            aside = self._place(replica, idle - borrowed, [*better_layouts, current.layout])
            if aside is not None and borrowed.intersection(devices_of(current)):
                return aside
        return self._place(replica, idle, better_layouts)

    def on_survivors(self, replica: Replica, placement: Placement, absent: Collection[str]) -> Placement | None:
        """The best that the devices of ``placement`` allow without the hosts ``absent``."""
        survivors = {device for device in devices_of(placement) if device[0] not in absent}
        return self._place(replica, survivors.intersection(self.usable()), smaller_layouts(replica.home.layout))

    def next_trial(self, replica: Replica) -> Placement | Wait | None:
        """Where a replica that keeps failing starts next; None if nothing is left to try.

        Each trial leaves out as many suspects as its layout allows, so that each failure clears some of them. The last
        trial leaves out all, if it can. Only hardware errors are worth a smaller layout: any other cause, such as a
        storage outage, may pass during a trial, and would leave the replica small.
        """
        trials, suspects = len(replica.failed_placements) - 1, replica.suspects
        if trials >= MAX_TRIALS or not suspects:
            return None
        refusals = self._refusals(replica)
        if not any(each.faults.is_hardware for each in replica.failed_placements):
            refusals |= dict.fromkeys(smaller_layouts(replica.home.layout), "no hardware error was reported")
        others = self.without(replica)
        idle, own = self.idle(others) - homes_of(filter(self.has_healthy_home, others)), devices_of(replica.home)
        cleared = sorted(idle - suspects, key=lambda device: (device not in own, device))
        choices = [[*cleared, *(device for device in sorted(suspects)[:-1] if device in idle)]]
        if trials == MAX_TRIALS - 1:
            choices.insert(0, cleared)
        found = next(
            filter(None, (planner.place_in_order(Need(replica.home, refusals), each) for each in choices)), None
        )
        return None if found is None else self._if_checked(replica, found)

    def _place(self, replica: Replica, idle: Collection[Device], layouts: Collection[Layout]) -> Placement | None:
        found = self.plan([replica], idle)[replica]
        return found if isinstance(found, Placement) and found.layout in layouts else None

    def _checked_layouts(self, replica: Replica) -> dict[str, str] | None:
        reports = (self.inventory.hosts[host].report for host in sorted(replica.host_ids))
        return next((report.refusals for report in reports if report.refusals is not None), None)

    def _refusals(self, replica: Replica) -> dict[Layout, str]:
        """A layout that no host has checked yet is not refused. See `_if_checked`."""
        checked, fixed = self._checked_layouts(replica) or {}, self.why_layouts_are_fixed
        refusals = {layout: fixed or checked.get(str(layout), "") for layout in smaller_layouts(replica.home.layout)}
        refusals = {layout: why for layout, why in refusals.items() if why} | replica.failed_starts
        if not replica.spans_hosts and self.inventory.needs_reboot(replica.home):
            layouts = (replica.home.layout, *smaller_layouts(replica.home.layout))
            refusals |= {layout: str(Wait(Obstacle.NEEDS_REBOOT)) for layout in layouts if layout.ranks > 1}
        return refusals

    def _if_checked(self, replica: Replica, found: Placement | str) -> Placement | Wait:
        if isinstance(found, str):
            return Wait(Obstacle.NOTHING_FITS, found)
        is_known = found.layout == replica.home.layout or self._checked_layouts(replica) is not None
        return found if is_known else Wait(Obstacle.UNCHECKED_LAYOUTS)


def homes_of(replicas: Iterable[Replica]) -> set[Device]:
    return {device for replica in replicas for device in devices_of(replica.home)}


def left_by(replicas: Sequence[Replica], devices: Iterable[Device]) -> set[Device]:
    placements = [placement for replica in replicas for placement in replica.claims]
    return planner.without(set(devices), placements, whole_hosts=any(replica.spans_hosts for replica in replicas))


def is_left_by(replicas: Sequence[Replica], placement: Placement) -> bool:
    return left_by(replicas, devices_of(placement)).issuperset(devices_of(placement))
