"""One host with simulated GPUs, in virtual time.

The agent, the pool, the verdicts of tests, the binding of ranks and the supervisors' reports are the real ones, and
talk through the real files. The driver is `faults.SimulatedDriver`. Processes are simulated.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from sglang_kevlar.config.files import read_json, write_atomically
from sglang_kevlar.config.plan import DeviceArgs, KevlarArgs, LaunchPlan, Paths, group_plan
from sglang_kevlar.core import clock
from sglang_kevlar.core.causes import with_last_words
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices import agent, faults
from sglang_kevlar.devices.device_check import Result, examine
from sglang_kevlar.devices.layouts import ModelLimits, smaller_layouts
from sglang_kevlar.devices.pool import DevicePool, ServerState
from sglang_kevlar.devices.protocol import HostReport, Orders
from sglang_kevlar.devices.supervisor_plugin import GroupHealthReporter
from sglang_kevlar.runtime.supervisor.controller import EpochEnd
from sglang_kevlar.runtime.supervisor.plugins import SupervisorContext

GPUS = 8
#: how long it takes to start, to fail a start, to test a device, and to check the smaller layouts
START_S, FAILED_START_S, TEST_S, LAYOUT_CHECK_S = 60.0, 20.0, 8.0, 16.0


def ended_with(last_words: str) -> EpochEnd:
    """As the supervisor completes the end of an epoch whose rank has aborted."""
    return EpochEnd(last_words, facts=with_last_words(FailureFacts(), last_words, has_served=True))


@dataclass
class Group:
    reporter: GroupHealthReporter
    #: when its epoch began, or became ready
    since: float
    #: the indices of the GPUs on which it serves; empty while it does not
    serves_on: list[int] = field(default_factory=list)


class GpuHost:
    def __init__(
        self,
        directory: Path,
        monkeypatch: pytest.MonkeyPatch,
        tp_size: int,
        groups: int,
        spares: tuple[int, ...] = (),
        weight_bytes: float = 16e9,
    ) -> None:
        self.now, self.layout, self._paths = 0.0, Layout(tp_size, 1), Paths(str(directory))
        self._faults = directory / "faults"
        self._limits = ModelLimits(layers=80, kv_heads=8, weight_bytes=weight_bytes, device_bytes=72e9)
        indices = [[*range(group * tp_size, (group + 1) * tp_size)] for group in range(groups)]
        devices = DeviceArgs(kind="cpu", indices=indices, layout=self.layout, argv=[], faults=str(self._faults))
        devices = msgspec.structs.replace(devices, uuids=faults.open_driver(devices).identify(range(GPUS)))
        self._kevlar = KevlarArgs(worker_groups=groups, spare_gpus=spares, keep_kv="off")
        sizes = {"tp_size": tp_size, "pp_size": 1, "gpu_ids": indices, "host": "", "port": 0, "server_args_file": ""}
        launch = LaunchPlan(version=1, upstream="", launch_id="", kevlar=self._kevlar, devices=devices, **sizes)
        write_atomically(self._paths.plan, msgspec.json.encode(launch))
        monkeypatch.setattr(clock, "monotonic", lambda: self.now)
        monkeypatch.setattr(agent, "DeviceCheck", _Check)
        monkeypatch.setattr(agent, "Resolver", lambda _: _Resolver(self._limits, self.layout))
        self._driver, self._agent = faults.open_driver(devices), agent.DeviceAgent(self._paths, launch)
        self.pool, self._orders = DevicePool(self._kevlar, self.layout), Orders()
        self.groups = [self._supervisor(group) for group in range(groups)]
        #: by GPU: a start succeeds, and the rank crashes after so many seconds of serving
        self.crashes_after_s: dict[int, float] = {}
        #: the error of every start, whatever its GPUs
        self.start_error = ""
        #: the layout of each failed start, and how often each group has stopped serving
        self.failed_starts: list[str] = []
        self.outages = [0] * groups
        #: after each failed start: whether the launch must not give up
        self.was_worth_waiting: list[bool] = []
        #: the names of the groups that an operator has drained; and whether a frontend runs
        self.held: set[str] = set()
        self.has_frontend = True

    def inject(
        self, index: int, fault: faults.DeviceFault, error: str = "CUDA error: unspecified launch failure"
    ) -> None:
        """The group that serves on the GPU crashes with ``error``."""
        faults.inject(self._faults, index, fault)
        for number, group in enumerate(self.groups):
            if index in group.serves_on:
                self.end_epoch(number, ended_with(error))

    def repair(self, index: int) -> None:
        faults.repair(self._faults, index)

    def end_epoch(self, number: int, end: EpochEnd) -> None:
        group = self.groups[number]
        self.outages[number] += bool(group.serves_on)
        group.reporter.on_epoch_end(end)
        group.since, group.serves_on = self.now, []

    def restart_frontend(self) -> None:
        self.pool = DevicePool(self._kevlar, self.layout)

    def reason(self, group: int) -> str:
        return self.pool.inventory.status(self.now)["layouts"][group]["reason"]

    def device(self, index: int) -> dict:
        return next(each for each in self.pool.inventory.status(self.now)["devices"] if each["index"] == index)

    def run(self, seconds: float, tick_s: float = 2.0) -> list[list[int]]:
        """Returns the GPUs on which each group serves."""
        for _ in range(int(seconds / tick_s)):
            self.now += tick_s
            for number in range(len(self.groups)):
                self._run_group(number)
            self._agent.step(self.now)
            if self.has_frontend:
                self._run_frontend()
        return [group.serves_on for group in self.groups]

    def _supervisor(self, group: int) -> Group:
        return Group(
            GroupHealthReporter(SupervisorContext(self._paths, group_plan(self._paths, group), group)), self.now
        )

    def _run_group(self, number: int) -> None:
        group = self.groups[number]
        if group.reporter.has_new_plan():
            self.outages[number] += bool(group.serves_on)
            self.groups[number] = self._supervisor(number)
        elif group.serves_on:
            if any(self.now - group.since > self.crashes_after_s.get(index, 1e9) for index in group.serves_on):
                self.end_epoch(number, ended_with("CUDA error: uncorrectable ECC error encountered"))
        elif not group.reporter.context.plan.why_idle and self.now - group.since >= FAILED_START_S:
            self._start_ranks(number, group, group.reporter.context.plan)

    def _start_ranks(self, number: int, group: Group, plan: LaunchPlan) -> None:
        try:
            if self.start_error:
                raise RuntimeError(self.start_error)
            ordinals = [self._driver.bind_rank(index, plan.layout.ranks) for index in plan.devices.indices[number]]
        except RuntimeError as error:
            self.failed_starts.append(str(plan.layout))
            self.end_epoch(number, ended_with(f"rank0 failed to start: RuntimeError: {error}"))
            self.was_worth_waiting.append(group.reporter.is_worth_waiting())
            return
        reached = [self._driver.listed()[ordinal] for ordinal in ordinals]
        assert not any(set(reached) & set(other.serves_on) for other in self.groups), "it starts beside a serving rank"
        if self.now - group.since >= START_S:
            group.since, group.serves_on = self.now, reached
            group.reporter.on_ready(START_S)

    def _run_frontend(self) -> None:
        report = read_json(self._paths.device_report, HostReport)
        serving = {str(number) for number, group in enumerate(self.groups) if group.serves_on}
        drained = {drain.group_name for drain in self.pool.drains.values()}
        self.pool.on_report(report, self.now)
        self.pool.step(ServerState(serving, serving - drained, held=self.held), self.now)
        if (orders := self.pool.on_report(report, self.now)) != self._orders:
            self._orders = orders
            write_atomically(self._paths.device_orders, msgspec.json.encode(orders))


class _Check:
    def __init__(self, devices: DeviceArgs, index: int | None, now: float) -> None:
        self.began_at, self.process = now, SimpleNamespace(reap=lambda: 0)
        self._result, self._done_at = examine(faults.open_driver(devices), index), now + TEST_S * (index is not None)

    def poll(self, now: float) -> Result | None:
        return self._result if now >= self._done_at else None


class _Resolver:
    def __init__(self, limits: ModelLimits, layout: Layout) -> None:
        self._verdicts = {str(each): limits.refusal(each) for each in smaller_layouts(layout)}
        self._done_at = float("inf")
        self.refusals: dict[str, str] | None = None

    def keep_running(self, now: float) -> None:
        self._done_at = min(self._done_at, now + LAYOUT_CHECK_S)

    def step(self, device_bytes: int, now: float) -> None:
        self.refusals = self._verdicts if now >= self._done_at else None

    def save(self, plan: LaunchPlan, now: float) -> str:
        return ""
