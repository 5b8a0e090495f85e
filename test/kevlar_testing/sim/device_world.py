"""The real `DevicePool` and `DeviceHealth` in virtual time, with simulated hosts whose groups start and fail."""

from __future__ import annotations

from collections import Counter

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.device_check import Result
from sglang_kevlar.devices.device_health import DeviceHealth
from sglang_kevlar.devices.layouts import smaller_layouts
from sglang_kevlar.devices.planner import devices_of
from sglang_kevlar.devices.pool import DevicePool, ServerState
from sglang_kevlar.devices.protocol import (
    AT_HOME,
    DeviceReport,
    GroupHealth,
    Home,
    HostReport,
    Orders,
    Part,
    Placement,
    SlotReport,
    node_id,
)

TICK_S = 1.0


class SimulatedHost:
    def __init__(self, homes: list[Home | None], indices: range, now: float) -> None:
        own = {index for home in homes if home for index in home.devices}
        reports = [DeviceReport(index=index, state="testing", is_spare=index not in own) for index in indices]
        self.homes, self.indices, self.is_up = homes, indices, True
        self.devices = {report.index: DeviceHealth(report, now) for report in reports}
        self.assignments, self.address = [AT_HOME] * len(homes), f"pod-{now}"
        self.orders, self.has_checked_layouts, self.start_s = Orders(), False, 0.0


class DeviceWorld:
    """Replicas are named a, b, and so on. ``spares``: devices of the one host, or whole nodes."""

    def __init__(
        self,
        layout: Layout,
        replicas: int,
        nodes: int = 1,
        spares: int = 0,
        start_s: float = 10.0,
        node_grace: float | None = None,
    ) -> None:
        self.layout, self.start_s, self.now = layout, start_s, 0.0
        self._args = KevlarArgs(node_grace=node_grace)
        self.pool = DevicePool(self._args, layout)
        self.hosts: dict[str, SimulatedHost] = {}
        self.homes: dict[str, Placement] = {}
        share, names = layout.ranks // nodes, "abcdefgh"[:replicas]
        homes: list[Home | None] = []
        for number, name in enumerate(names):
            devices = tuple(range(share) if nodes > 1 else range(number * share, (number + 1) * share))
            homes.append(Home(replica=name, name=name, nodes=nodes, devices=devices))
            ids = [node_id(name, rank) for rank in range(nodes)] if nodes > 1 else ["local"]
            self.homes[name] = Placement(name, layout, tuple(Part(each, devices) for each in ids))
            self.hosts |= {each: SimulatedHost(homes[-1:], range(share), 0.0) for each in ids}
        if nodes > 1:
            self.hosts |= {f"spare{each}": SimulatedHost([None], range(share), 0.0) for each in range(spares)}
        else:
            self.hosts["local"] = SimulatedHost(homes, range(replicas * share + spares), 0.0)
        self.dead: set[tuple[str, int]] = set()
        self.unstartable: set[str] = set()
        #: further fields of `ServerState`
        self.server: dict[str, object] = {}
        #: since when each placement has had all its hosts and working devices, and since when any host has tried it
        self._starting: dict[Placement, float] = {}
        self._tried: dict[Placement, float] = {}
        self.ready: dict[str, Placement] = {}
        #: how often each replica has become ready, and how often each layout was assigned
        self.starts: Counter[str] = Counter()
        self.attempts: Counter[str] = Counter()

    def layouts(self) -> list[str | None]:
        return [str(self.ready[name].layout) if name in self.ready else None for name in self.homes]

    def reason(self, name: str) -> str:
        return str(self.pool.inventory.replicas[name].wait or "")

    def restart_frontend(self) -> None:
        self.pool = DevicePool(self._args, self.layout)

    def reboot(self, key: str) -> None:
        self.hosts[key] = SimulatedHost(self.hosts[key].homes, self.hosts[key].indices, self.now)

    def run(self, seconds: float) -> list[str | None]:
        for _ in range(int(seconds / TICK_S)):
            self.now += TICK_S
            self._run_groups()
            drained = {drain.group_name for drain in self.pool.drains.values()}
            for key, host in self.hosts.items():
                if host.is_up:
                    self._exchange(key, host)
            self.pool.step(ServerState(set(self.ready), set(self.ready) - drained, **self.server), self.now)
        return self.layouts()

    def _placements(self, host: SimulatedHost) -> list[Placement | None]:
        pairs = zip(host.homes, host.assignments, strict=True)
        return [self.homes[home.replica] if home and each == AT_HOME else each.placement for home, each in pairs]

    def _run_groups(self) -> None:
        wanted = Counter(each for host in self.hosts.values() if host.is_up for each in self._placements(host) if each)
        self.attempts.update(str(each.layout) for each in wanted if each not in self._tried)
        self._tried = {each: self._tried.get(each, self.now) for each in wanted}
        complete = [each for each, hosts in wanted.items() if hosts == len(each.parts)]
        used = [device for each in complete for device in devices_of(each)]
        assert len(used) == len(set(used)), "two replicas share a device"
        working = [each for each in complete if not self._fails(each)]
        self._starting = {each: self._starting.get(each, self.now) for each in working}
        ready = {each.replica: each for each, since in self._starting.items() if self.now - since >= self.start_s}
        self.starts.update(name for name, each in ready.items() if self.ready.get(name) != each)
        self.ready = ready

    def _fails(self, placement: Placement) -> bool:
        return bool(self.dead.intersection(devices_of(placement))) or str(placement.layout) in self.unstartable

    def _exchange(self, key: str, host: SimulatedHost) -> None:
        slots, groups = [], {}
        for home, assignment, placement in zip(host.homes, host.assignments, self._placements(host), strict=True):
            is_ready, fails = placement in self.ready.values(), bool(placement and self._fails(placement))
            host.start_s = self.start_s if is_ready else host.start_s
            health = GroupHealth(is_ready=is_ready, failures=2 * fails, failed_at=self.now, since=self.now)
            groups |= dict.fromkeys(devices_of(placement) if placement else (), health)
            why = "out of memory" if placement and str(placement.layout) in self.unstartable else ""
            state = {"is_ready": is_ready, "has_failed": fails, "why_unstartable": why, "start_s": host.start_s}
            slots.append(SlotReport(home=home, assignment=assignment, **state))
        for index, device in host.devices.items():
            if device.is_test_due(groups.get((key, index)), self.now):
                result = Result("failed", "ECC error") if (key, index) in self.dead else Result("passed")
                device.on_result(result, self.now, self.now)
        report = HostReport(
            id=key,
            label=key,
            address=f"{host.address}:{int(self.now)}",
            domain="all",
            devices=[device.report for device in host.devices.values()],
            slots=slots,
            refusals={str(each): "" for each in smaller_layouts(self.layout)} if host.has_checked_layouts else None,
            failed_starts=host.orders.failed_starts,
            failed_placements=host.orders.failed_placements,
            lease_s=self._args.lease,
        )
        orders = self.pool.on_report(report, self.now)
        for index, command in orders.commands.items():
            host.devices[index].on_command(command)
        if orders.assignments is not None:
            host.orders, host.assignments = orders, orders.assignments
            host.has_checked_layouts |= orders.needs_layouts
