"""Decides which devices each replica runs on. Reports and times go in, orders come out; nothing here does I/O.

Each step starts from the current reports, so a decision that is no longer right, such as a drain whose other replica
has crashed meanwhile, is simply not made again. `devices.replica` has the states of a replica, `devices.domain` the
search for devices, and `devices.lost_nodes` the rules for nodes.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sglang_kevlar.config.plan import DRAIN_GRACE_S, KevlarArgs
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.domain import Domain, homes_of, is_left_by
from sglang_kevlar.devices.inventory import Host, Inventory
from sglang_kevlar.devices.lost_nodes import LostNodes
from sglang_kevlar.devices.planner import devices_of
from sglang_kevlar.devices.protocol import (
    AT_HOME,
    MAX_FAULTS,
    Assignment,
    Command,
    FailedStart,
    Faults,
    HostReport,
    Orders,
    Placement,
)
from sglang_kevlar.devices.quarantine import Quarantine
from sglang_kevlar.devices.replica import Obstacle, Replica, Wait

logger = logging.getLogger(__name__)

#: How long a broken replica waits for the verdict on others that have failed too. Their survivors may complete it.
SETTLE_TIMEOUT_S = 20.0
#: how long requests that cannot migrate may delay a move, after the drain's grace period
DRAIN_TIMEOUT_S = 60.0
#: A moment is quiet if all requests would fill at most this share of the other groups. A replica waits so long for one.
QUIET_SHARE, QUIET_TIMEOUT_S = 0.8, 600.0

_WITHOUT_DEVICES = Assignment(why_idle="it has lost devices; see `ctl devices`")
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
    #: see `indispensable`
    indispensable: Collection[str] = ()
    #: the groups that an operator or an audit has drained, also those that are down
    held: Collection[str] = ()


def indispensable(loads: Mapping[str, GroupLoad]) -> set[str]:
    """The groups without which the others would be too full now. ``loads``: of the groups that serve."""
    requests, tokens = sum(each.all_requests for each in loads.values()), sum(each.tokens for each in loads.values())
    places, capacity = sum(each.places for each in loads.values()), sum(each.capacity_tokens for each in loads.values())
    return {
        name
        for name, load in loads.items()
        if (places and requests > QUIET_SHARE * (places - load.places))
        or tokens > QUIET_SHARE * (capacity - load.capacity_tokens)
    }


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
        self.inventory = Inventory(layout)
        self._nodes = LostNodes(args, self.inventory)
        #: The caller keeps exactly these groups drained.
        self.drains: dict[Replica, Drain] = {}
        self._earlier_drains: dict[Replica, Drain] = {}
        self._server = ServerState()
        #: the replicas of each domain for which this frontend decides, as of the last step
        self._decided: dict[str, list[Replica]] = {}

    def _domain(self, name: str, now: float) -> Domain:
        return Domain(self.inventory, self._decided[name], self._server.why_layouts_are_fixed, now)

    # ---- hosts ---------------------------------------------------------------------------------------------------

    def on_report(self, report: HostReport, now: float) -> Orders:
        if (host := self.inventory.add(report, now)) is None:
            return Orders()
        replicas = self._decided.get(report.domain, [])
        owners = [None if slot.home is None else self.inventory.replicas[slot.home.replica] for slot in report.slots]
        if not replicas or any(owner not in (None, *replicas) for owner in owners):
            return Orders(commands=dict(host.commands))
        here = [replica for replica in replicas if report.id in replica.host_ids]
        for replica in here:
            if replica.spans_hosts and not host.runs(replica.assignment):  # so that this reply already has the order
                self._observe(replica, now)
                self._nodes.bridge(replica, self._domain(report.domain, now))
        return self._orders_for(host, owners, here, now)

    def _orders_for(self, host: Host, owners: list[Replica | None], here: list[Replica], now: float) -> Orders:
        """``owners``: the replica whose home each slot is. ``here``: the replicas that have a part on the host."""
        replicas = {replica.slot: replica for replica in here}
        replicas |= {slot: owner for slot, owner in enumerate(owners) if owner and slot not in replicas}
        return Orders(
            assignments=[self._assignment_of(host, slot, owner, here) for slot, owner in enumerate(owners)],
            without_remedy=[slot for slot, owner in enumerate(owners) if owner and not self._has_remedy(owner)],
            exhausted=[slot for slot, replica in replicas.items() if self._is_exhausted(replica, now)],
            held=[slot for slot, replica in replicas.items() if replica.group_name in self._server.held],
            needs_layouts=any(self._may_need_layouts(replica, now) for replica in here),
            failed_starts=[FailedStart(one.home.replica, *each) for one in here for each in one.failed_starts.items()],
            failed_placements=[each for replica in here for each in replica.failed_placements],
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
        is_hopeless = all(each.state == "stuck" for each in self.inventory.replicas.values())
        return (is_in_doubt or replica.is_displaced) and not is_hopeless

    def _is_exhausted(self, replica: Replica, now: float) -> bool:
        """Whether the replica stays where it is, however often it fails."""
        if replica.state != "settled" or replica.is_displaced:
            return replica.state == "stuck"
        slots, domain = self.inventory.slots_of(replica), self._domain(replica.domain, now)
        devices_work = all(slot.has_passed_tests and not slot.faults.is_hardware for slot in slots)
        return replica.is_down and devices_work and not domain.idle(domain.replicas)

    def _may_need_layouts(self, replica: Replica, now: float) -> bool:
        if replica.needs_devices or replica in self.drains:
            return replica.state != "stuck"
        has_hardware_error = any(slot.faults.is_hardware for slot in self.inventory.slots_of(replica))
        return self._nodes.may_need_layouts(replica, now) or (replica.is_down and has_hardware_error)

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
        """Let replicas grow back even if no other one serves, and retry what has failed.

        Returns the groups that restart. Raises ValueError if none can.
        """
        if why := self._server.why_no_restarts:
            raise ValueError(why)
        domains = [self._domain(name, now) for name in self._decided]
        names = [each.group_name for domain in domains for each in domain.replicas if self._restore(each, domain)]
        if not names:
            raise ValueError("no worker group can get a better layout or its own devices now; see `ctl devices`")
        return names

    def why_no_restart(self, group_name: str) -> str:
        """Why a group that serves could not start again; empty if it could."""
        for replica in self.inventory.replicas.values():
            if replica.group_name == group_name and not replica.is_down and (placement := replica.placement):
                return str(Wait(Obstacle.NEEDS_REBOOT)) if self.inventory.has_no_nccl(placement) else ""
        return ""

    def _restore(self, replica: Replica, domain: Domain) -> bool:
        """Returns whether the replica will restart."""
        had_failed = bool(replica.failed_starts or replica.failed_placements)
        replica.forget_failures()
        if replica.needs_devices:
            return had_failed
        if not replica.is_displaced or replica.state == "bridging" or self.inventory.needs_reboot(replica.placement):
            return False
        may_move = domain.better(replica) is not None or replica in domain.able_to_return()
        if may_move:
            replica.become_ordered()
        return may_move

    # ---- each step -----------------------------------------------------------------------------------------------

    def step(self, server: ServerState, now: float) -> None:
        self._server = server
        self.inventory.forget_departed(now)
        self._decided = self._claim_domains(now)
        for replica in self.inventory.replicas.values():
            self._observe(replica, now)
            self._nodes.quarantine_absent(replica, now)
        # A drain outlasts its decision until the old epoch has ended.
        self._earlier_drains = self.drains
        self.drains = {
            replica: drain
            for replica, drain in self.drains.items()
            if replica.assignment != drain.assignment and drain.group_name in server.connected
            if replica.is_down and replica.home.replica in self.inventory.replicas
        }
        for name in self._decided:
            domain = self._domain(name, now)
            for replica in domain.replicas:
                self._record_failure(replica, domain)
                self._nodes.follow_first_node(replica)
                self._nodes.bridge(replica, domain)
            self._repair(domain)
            for replica in domain.replicas:
                self._grow(replica, domain)

    def _claim_domains(self, now: float) -> dict[str, list[Replica]]:
        """The domains whose hosts obey this frontend, and have all had time to report. In others, it only watches."""
        reports = [host.report for host in self.inventory.hosts.values() if host.is_present(now)]
        foreign = {report.domain for report in reports if not report.obeys}
        domains: dict[str, list[Replica]] = {}
        watched = set()
        for replica in self.inventory.replicas.values():
            domains.setdefault(replica.domain, []).append(replica)
            if replica.domain in foreign or now < replica.known_at:
                self.inventory.adopt(replica, now)
                watched.add(replica.domain)
        return {name: replicas for name, replicas in domains.items() if name not in watched}

    def _observe(self, replica: Replica, now: float) -> None:
        hosts, slots = self.inventory.hosts_of(replica.placement), self.inventory.slots_of(replica)
        present = [host for host in hosts if host.is_present(now)]
        if replica.spans_hosts and any(host.runs(replica.assignment) for host in present):
            for host in hosts:
                host.is_known_otherwise = not host.report.slots
        # The agent of a serving group may have failed.
        is_connected = replica.group_name in self._server.connected and replica not in self.drains
        if slots and all(slot.is_ready for slot in slots) and (is_connected or present):
            replica.on_ready(now)
        elif is_connected or not replica.is_down:
            replica.on_down(now)

    def _record_failure(self, replica: Replica, domain: Domain) -> None:
        """Blame the devices or the layout of a replica that keeps failing, unless a test explains that."""
        inventory, placement = self.inventory, replica.placement
        if inventory.quarantined_in(replica.home):
            replica.failed_placements = []
        if placement is None or not (slots := inventory.slots_of(replica)) or inventory.has_no_nccl(placement):
            return
        why_unstartable = slots[0].why_unstartable if all(slot.why_unstartable for slot in slots) else ""
        tested = (slot.faults for slot in slots if slot.has_passed_tests and replica.is_down)
        faults = max(tested, key=lambda faults: faults.count, default=Faults())
        if inventory.quarantined_in(placement):
            return
        if why_unstartable and replica.state == "returning" and (previous := replica.previous) is not None:
            replica.on_failing(faults if faults.count else Faults(cause=why_unstartable))
            if domain.idle(domain.without(replica)).issuperset(devices_of(previous)):
                self.inventory.move(replica, previous)
        elif _blames_devices(replica, faults):
            replica.on_failing(faults)
        elif why_unstartable and replica.is_displaced:
            replica.failed_starts[placement.layout] = f"it failed to start: {why_unstartable}"

    # ---- broken replicas -----------------------------------------------------------------------------------------

    def _repair(self, domain: Domain) -> None:
        """Place the replicas that cannot run where they are."""
        for replica in domain.replicas:
            is_broken = self._is_broken(replica, domain.now)
            if is_broken and not replica.needs_devices:
                replica.become_broken(domain.now)
            elif replica.needs_devices and not is_broken:
                replica.become_settled(replica.assignment)
        if not _broken(domain) or self._awaits_verdicts(domain):
            return
        for replica in _broken(domain):
            if domain.can_return(replica):
                self.inventory.move(replica, replica.home)
        # Devices to which their own replica can return are lent last. Two replicas might otherwise block each other.
        waits = self._place_broken(domain, lends_homes=False)
        if all(wait.obstacle is Obstacle.NOTHING_FITS for wait in waits.values()):
            waits = self._place_broken(domain, lends_homes=True)
        for replica, wait in waits.items():
            self._wait(replica, wait, domain.without(*waits))
        for replica in [replica for replica in _broken(domain) if replica.failed_placements]:
            self._try_other_devices(replica, domain)

    def _is_broken(self, replica: Replica, now: float) -> bool:
        placement = replica.placement
        if not replica.is_down:
            return self._is_barred(placement) and self._drain(replica, 0.0, now)
        if not any(self.inventory.hosts[host].is_present(now) for host in replica.host_ids):
            return False  # the replica has probably been shut down
        if placement is None or (replica.is_displaced and placement.layout in replica.failed_starts):
            return True
        if self.inventory.has_no_nccl(placement):  # one start has to fail, in case this release of NCCL copes
            slots = self.inventory.slots_of(replica)
            if replica.needs_devices or any(slot.faults.failed_starts or slot.why_unstartable for slot in slots):
                return True
        return replica.has_failed_on(placement) or bool(self.inventory.quarantined_in(placement))

    def _is_barred(self, placement: Placement | None) -> bool:
        return any(device.is_barred for _, device in self.inventory.devices_in(placement))

    def _awaits_verdicts(self, domain: Domain) -> bool:
        since = [replica.broken_since for replica in _broken(domain) if replica.wait is None]
        if not since or domain.now - min(since) > SETTLE_TIMEOUT_S:
            return False
        slots = (slot for replica in domain.without(*_broken(domain)) for slot in self.inventory.slots_of(replica))
        return any(slot.has_failed for slot in slots) or any(d.state == "testing" for d in domain.usable().values())

    def _place_broken(self, domain: Domain, lends_homes: bool) -> dict[Replica, Wait]:
        """Returns the replicas that are still broken."""
        broken = [replica for replica in _broken(domain) if not replica.failed_placements]
        staying = domain.without(*broken)
        reserved = set() if lends_homes else homes_of(filter(domain.has_healthy_home, staying))
        waits = {}
        for replica, result in domain.plan(broken, domain.idle(staying) - reserved).items():
            if isinstance(result, Wait):
                waits[replica] = result
            else:
                self.inventory.move(replica, result)
        return waits

    def _try_other_devices(self, replica: Replica, domain: Domain) -> None:
        trial, faults = domain.next_trial(replica), replica.failed_placements[0].faults
        if isinstance(trial, Placement):
            self.inventory.move(replica, trial)
        elif trial is not None:
            replica.stay_broken(replica.assignment)
        elif faults.is_hardware and faults.failed_starts > 1 and self._has_served():
            self._give_up(replica, _WITHOUT_DEVICES, Wait(Obstacle.GAVE_UP, faults.cause))
        else:
            meanwhile = AT_HOME if self._may_retry_home(replica, domain.without(replica)) else _WITHOUT_DEVICES
            self._give_up(replica, meanwhile, Wait(Obstacle.KEEPS_FAILING, faults.cause))

    def _wait(self, replica: Replica, wait: Wait, staying: Sequence[Replica]) -> None:
        """The replica has no other devices. It keeps trying its own, if it may."""
        may_retry = self._may_retry_home(replica, staying)
        if wait.obstacle is Obstacle.UNCHECKED_LAYOUTS:
            replica.stay_broken(AT_HOME if may_retry else _WITHOUT_DEVICES)
            return
        if lost := self.inventory.quarantined_in(replica.home):
            cause = f"{', '.join(lost[:4])} is quarantined"
        elif self.inventory.has_no_nccl(replica.home):
            cause = "its host needs a reboot"
        else:
            cause = "another group has its devices"
        is_futile = self._cannot_start(replica.home) and self._has_served()
        meanwhile = AT_HOME if may_retry and not is_futile else _WITHOUT_DEVICES
        self._give_up(replica, meanwhile, wait._replace(detail=f"{cause}, and {wait.detail}"))

    def _give_up(self, replica: Replica, meanwhile: Assignment, wait: Wait) -> None:
        if wait != replica.wait:
            logger.error("Worker group %s waits for a repair: %s.", replica.group_name, wait)
        replica.become_stuck(meanwhile, wait)

    def _may_retry_home(self, replica: Replica, staying: Sequence[Replica]) -> bool:
        return is_left_by(staying, replica.home) and not self._is_barred(replica.home)

    def _cannot_start(self, placement: Placement) -> bool:
        """Whether the driver itself says so."""
        devices = self.inventory.devices_in(placement)
        return self.inventory.has_no_nccl(placement) or any(device.is_confirmed for _, device in devices)

    def _has_served(self) -> bool:
        """Until a first group has, no replica stops trying: its failed start has to end the launch with the error."""
        return any(map(self.inventory.last_start_s, self.inventory.replicas.values()))

    # ---- displaced replicas --------------------------------------------------------------------------------------

    def _grow(self, replica: Replica, domain: Domain) -> None:
        """Move a displaced replica home, or to a better layout. Serving ones move one at a time."""
        if replica.needs_devices or replica.state == "bridging":
            return
        if self.inventory.needs_reboot(replica.placement):
            replica.wait = Wait(Obstacle.NEEDS_REBOOT)
        elif replica.assignment.placement is None:
            replica.wait = None
        elif replica.failed_placements:
            replica.wait = Wait(Obstacle.HOME_FAILED, replica.failed_placements[0].faults.cause)
        elif (target := domain.better(replica)) is None:
            self._swap_homes_if_ordered(replica, domain)
        else:
            replica.wait = self._why_not_now(replica, domain.now)
            if replica.wait is None and self._may_leave(replica, target, domain.now):
                self.inventory.move(replica, target)

    def _swap_homes_if_ordered(self, replica: Replica, domain: Domain) -> None:
        """Replicas that have each other's devices can only restart together."""
        if replica.state == "ordered" and replica in (returning := domain.able_to_return()):
            for each in returning:
                self.inventory.move(each, each.home)
        else:
            replica.become_settled(replica.assignment)

    def _why_not_now(self, replica: Replica, now: float) -> Wait | None:
        if why := self._server.why_no_restarts:
            return Wait(Obstacle.NO_RESTARTS, why)
        if replica.is_down or replica.state == "ordered":
            return None
        is_lone = len(self.inventory.replicas) == 1 and {*self._server.connected} <= {replica.group_name}
        if not (self._others_serve(replica) or (is_lone and replica.state == "recalled")):
            return Wait(Obstacle.ALONE)
        is_crowded = replica.group_name in self._server.indispensable and replica not in self._earlier_drains
        return Wait(Obstacle.CROWDED) if is_crowded and replica.on_crowded(now) < QUIET_TIMEOUT_S else None

    def _may_leave(self, replica: Replica, target: Placement, now: float) -> bool:
        if replica.is_down:
            return target == replica.home
        return {*self._earlier_drains, *self.drains} <= {replica} and self._drain(replica, DRAIN_GRACE_S, now)

    # ---- drains --------------------------------------------------------------------------------------------------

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


def _broken(domain: Domain) -> list[Replica]:
    return [replica for replica in domain.replicas if replica.needs_devices]


def _blames_devices(replica: Replica, faults: Faults) -> bool:
    if not replica.is_displaced:
        return faults.count >= MAX_FAULTS
    assert replica.placement is not None
    # Without a hardware error, a smaller layout has more likely failed for lack of memory.
    is_trial = bool(replica.failed_placements) and (
        faults.is_hardware or replica.placement.layout == replica.home.layout
    )
    return is_trial and (faults.count >= MAX_FAULTS or faults.count == faults.failed_starts > 0)
