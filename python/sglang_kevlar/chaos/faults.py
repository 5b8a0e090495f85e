"""Injects the faults of a scenario on schedule. By default, a repeated fault waits until all groups are ready."""

from __future__ import annotations

import asyncio
import heapq
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.chaos.processes import InjectionError, NotLocalError, Processes, send, send_command
from sglang_kevlar.chaos.protocol import (
    CorruptFramesCommand,
    CorruptKVCommand,
    CorruptWeightsCommand,
    HangCommand,
    RaiseCommand,
    ReportCommand,
)
from sglang_kevlar.chaos.scenario import (
    DISRUPTIVE,
    IN_RANK_FAULTS,
    Break,
    Corrupt,
    Error,
    Fault,
    Frames,
    Hang,
    Kill,
    Memory,
    Process,
    Slow,
    Starve,
    Stop,
)
from sglang_kevlar.chaos.waiting import unless
from sglang_kevlar.chaos.watch import Group, Status, Watch
from sglang_kevlar.config.plan import group_plan
from sglang_kevlar.runtime.processes.linux import ProcessId
from sglang_kevlar.runtime.processes.process import spawn

#: Time allowed for the groups to become ready again, after which the run stops injecting faults.
READY_TIMEOUT_S = 900.0
#: Time allowed for the status to show the loss of a group after a disruptive fault.
EFFECT_TIMEOUT_S = 5.0
#: A slow fault stops the process repeatedly, each time for a random fraction of --stop-grace in this range. A fixed
#: duration could stay in phase with the server's polling.
SLOW_STOP_FRACTIONS = (0.2, 0.4)
_RESOURCE_HOG_COMMAND = [sys.executable, "-m", "sglang_kevlar.chaos.resource_hog"]


@dataclass
class Target:
    #: name of the process's record in the run directory, such as g0.rank1
    name: str
    process: ProcessId
    group: int
    epoch: int
    rank: int
    #: number of requests running in its group
    running: int

    @property
    def kind(self) -> str:
        return self.name.rpartition(".")[2].rstrip("0123456789")


class Faults:
    """The fault schedule. ``record`` gets a timeline event for each fault: what was injected, or why it failed."""

    def __init__(
        self,
        faults: list[Fault],
        seed: int,
        watch: Watch,
        processes: Processes,
        record: Callable[..., None],
    ) -> None:
        self._faults = faults
        self._watch = watch
        self._processes = processes
        self._record = record
        #: One generator for each fault, so that its choices do not depend on the other faults.
        self._rngs = [random.Random(f"{seed}/fault/{number}") for number in range(len(faults))]
        self._stopping = asyncio.Event()
        self._background: set[asyncio.Task[None]] = set()
        #: injection counts, by fault name and process kind
        self.done: Counter[str] = Counter()
        #: number of times that a disruptive fault did take down its group, or the frontend
        self.groups_lost = 0
        self.kills = 0
        #: number of failed injections: the process did not exist, or the rank rejected the command
        self.missed = 0
        #: for each rank: number of corrupted KV frames, by kind of corruption
        self._corrupted_frames: dict[ProcessId, dict[str, int]] = {}
        #: why no more faults can be injected; empty while they can
        self.stuck = ""
        #: when the last fault ended, in monotonic seconds
        self.last_at = time.monotonic()
        #: for each frontend that was killed: when it was killed, and when its replacement was up
        self.frontend_outages: list[tuple[float, float]] = []

    def stop(self) -> None:
        self._stopping.set()

    def corrupted_frames(self) -> dict[str, int]:
        """Count corrupted frames by kind. This is a lower bound: a rank may crash before its last report."""
        total: Counter[str] = Counter()
        for harmed in self._corrupted_frames.values():
            total.update(harmed)
        return dict(total)

    def lost_with_frontend(self, started: float, ended: float) -> bool:
        return any(killed_at <= ended and started <= replaced for killed_at, replaced in self.frontend_outages)

    async def run(self, duration: float, until: float | None, kills: int | None) -> None:
        """Inject faults until the monotonic time ``until``, ``kills`` kills, or `stop`. Then undo ongoing faults.

        ``duration``: the period, in seconds, with which faults that have a fixed time (``at``) repeat.
        """
        began = time.monotonic()
        due = [(began + self._first(number), number) for number in range(len(self._faults))]
        heapq.heapify(due)
        try:
            while due and not self._stopping.is_set() and not self.stuck:
                at, number = heapq.heappop(due)
                if until is not None and at >= until:
                    break
                await unless(self._stopping, asyncio.sleep(max(0.0, at - time.monotonic())))
                if self._stopping.is_set() or not await self._wait_until_allowed(number, until):
                    break
                await unless(self._stopping, self._inject(number))
                if kills is not None and self.kills >= kills:
                    break
                heapq.heappush(due, (self._next(number, at, duration), number))
            if until is not None and not self.stuck:
                await unless(self._stopping, asyncio.sleep(max(0.0, until - time.monotonic())))
        finally:
            await self._undo()

    def _first(self, number: int) -> float:
        fault = self._faults[number]
        return fault.at if fault.at is not None else self._interval(number)

    def _next(self, number: int, at: float, duration: float) -> float:
        if self._faults[number].at is not None:
            return at + duration
        # Count from the actual injection. Otherwise faults that had to wait would fire back to back.
        return time.monotonic() + self._interval(number)

    def _interval(self, number: int) -> float:
        every = self._faults[number].every
        assert every is not None
        return every * self._jitter_factor(number)

    def _jitter_factor(self, number: int) -> float:
        return 1 + self._faults[number].jitter * self._rngs[number].uniform(-1, 1)

    async def _wait_until_allowed(self, number: int, until: float | None) -> bool:
        """Wait until enough groups are ready. Returns False if the run ends first, or on a timeout (recorded)."""
        fault = self._faults[number]
        ready_for = fault.ready_for * self._jitter_factor(number)
        if not fault.waits and (fault.allow_total_loss or not isinstance(fault, DISRUPTIVE)):
            return True
        # The fault takes down one group, and at least one must remain.
        wanted = len(self._watch.status.groups) if fault.waits else 2
        timeout = READY_TIMEOUT_S
        if until is not None and fault.every is not None:  # a fault with a fixed time fires even if it is late
            timeout = min(timeout, max(0.0, until - time.monotonic()))

        def is_allowed(status: Status) -> bool:
            since = self._watch.all_ready_since
            served = ready_for == 0 or (since is not None and time.monotonic() - since >= ready_for)
            return served and len(status.ready()) >= wanted

        reached = await unless(self._stopping, self._watch.wait(is_allowed, timeout))
        if reached is False and timeout == READY_TIMEOUT_S:
            self.stuck = f"fewer than {wanted} groups became ready within {READY_TIMEOUT_S:g} s"
            self._record("stuck", reason=self.stuck)
        return bool(reached)

    # -- injecting one fault

    async def _inject(self, number: int) -> None:
        fault = self._faults[number]
        # Always sample all numbers, so that later choices do not depend on the server's current state.
        samples = [self._rngs[number].random() for _ in range(4)]
        try:
            if isinstance(fault, Memory):
                self.done["memory"] += 1
                self._record("fault", do="memory", leave=fault.leave)
                self._start_background(
                    self._hog_resources(fault.seconds, 1, ["--leave", str(int(fault.leave * 2**30))])
                )
            else:
                kinds: list[Process] = ["rank"] if isinstance(fault, IN_RANK_FAULTS) else fault.processes
                kind = kinds[int(samples[1] * len(kinds))]
                if kind == "frontend":
                    await self._inject_into_frontend(fault)
                else:
                    groups = self._groups(fault, samples[0])
                    targets = [self._target(fault, group, kind, samples[2]) for group in groups]
                    await self._inject_into_groups(fault, targets, int(samples[3] * 2**32))
        except (NotLocalError, InjectionError) as error:
            self.missed += 1
            self._record("missed", do=_name(fault), reason=str(error))
        finally:
            self.last_at = time.monotonic()

    def _groups(self, fault: Any, sample: float) -> list[Group]:
        groups = self._watch.status.groups
        if fault.group == "all":
            return groups
        if isinstance(fault.group, int):
            return [groups[fault.group]]
        # Prefer serving groups, because the others have no requests to lose.
        serving = [group for group in groups if group.serves] or groups
        if fault.group == "random":
            return [serving[int(sample * len(serving))]]
        choose = max if fault.group == "busiest" else min
        return [choose(serving, key=lambda group: group.running)]

    def _target(self, fault: Any, group: Group, kind: Process, sample: float) -> Target:
        ranks = group.pids.ranks
        rank = int(sample * len(ranks)) if fault.rank == "random" else fault.rank
        if kind == "rank":
            if rank >= len(ranks):
                raise NotLocalError(f"group {group.id} has no rank {rank}")
            name, pid = f"rank{rank}", ranks[rank]
        else:
            name, pid = kind, getattr(group.pids, kind)
            if pid is None:
                raise NotLocalError(f"group {group.id} has no {kind}")
        name = f"g{group.id}.{name}"
        return Target(name, self._processes.find(name, pid), group.id, group.epoch, rank, group.running)

    async def _inject_into_groups(self, fault: Any, targets: list[Target], seed: int) -> None:
        for target in targets:
            self._record_fault(fault, target)
            if isinstance(fault, Break):
                self._break_device(target, fault.seconds)
        if isinstance(fault, Kill | Break):
            if len(targets) > 1:
                # Stop all targets first. Otherwise a survivor could start a migrated request between two kills, and
                # that request would be suspected of being a poison request.
                for target in targets:
                    send(target.process, signal.SIGSTOP)
            self.kills += sum(send(target.process, signal.SIGKILL) for target in targets)
        elif isinstance(fault, Stop):
            for target in targets:
                self._start_background(self._suspend(target.process, fault.seconds))
        elif isinstance(fault, Slow):
            for target in targets:
                self._start_background(self._slow(target.process, fault))
        elif isinstance(fault, Starve):
            cpus = ",".join(str(cpu) for cpu in os.sched_getaffinity(targets[0].process.pid))
            self._start_background(self._hog_resources(fault.seconds, fault.loops, ["--cpus", cpus]))
        else:
            await self._send_command(fault, targets, seed)
        if isinstance(fault, DISRUPTIVE):
            timeout = EFFECT_TIMEOUT_S + (fault.seconds if isinstance(fault, Stop | Hang) else 0.0)
            await asyncio.gather(*(self._await_group_loss(target, timeout) for target in targets))

    def _break_device(self, target: Target, seconds: float | None) -> None:
        from sglang_kevlar.devices import faults

        devices = group_plan(self._processes.paths, target.group).devices
        assert devices is not None and devices.faults is not None, "checked before the run"
        directory, index = devices.faults, devices.indices[target.group][target.rank]

        async def repair_after(delay_s: float) -> None:
            try:
                await asyncio.sleep(delay_s)
            finally:
                faults.repair(directory, index)

        faults.inject(directory, index)
        if seconds is not None:
            self._start_background(repair_after(seconds))

    async def _inject_into_frontend(self, fault: Any) -> None:
        process = self._processes.find("frontend")
        self.done[f"{_name(fault)} frontend"] += 1
        self._record("fault", do=_name(fault), process="frontend", pid=process.pid)
        if isinstance(fault, Stop):
            await self._suspend(process, fault.seconds)
        elif isinstance(fault, Slow):
            await self._slow(process, fault)
        elif isinstance(fault, Starve):
            cpus = ",".join(str(cpu) for cpu in os.sched_getaffinity(process.pid))
            self._start_background(self._hog_resources(fault.seconds, fault.loops, ["--cpus", cpus]))
        else:
            before, killed_at = self._watch.new_frontends, time.monotonic()
            self.frontend_outages.append((killed_at, float("inf")))
            self.kills += send(process, signal.SIGKILL)
            is_replaced = await self._watch.wait(lambda _: self._watch.new_frontends > before, READY_TIMEOUT_S)
            self.frontend_outages[-1] = (killed_at, time.monotonic())
            self.groups_lost += is_replaced
            if not is_replaced:
                self.stuck = f"no new frontend within {READY_TIMEOUT_S:g} s"

    async def _send_command(self, fault: Error | Hang | Frames | Corrupt, targets: list[Target], seed: int) -> None:
        for target in targets:
            endpoint = self._processes.paths.channel(target.group, target.epoch, f"chaos{target.rank}")
            if isinstance(fault, Error) and fault.all_ranks:
                first = self._processes.paths.channel(target.group, target.epoch, "chaos0")
                await asyncio.to_thread(send_command, first, RaiseCommand(on_all_ranks=True))
            elif isinstance(fault, Error):
                await asyncio.to_thread(send_command, endpoint, RaiseCommand())
            elif isinstance(fault, Corrupt):
                command = CorruptWeightsCommand() if fault.damage == "weights" else CorruptKVCommand(fault.damage)
                await asyncio.to_thread(send_command, endpoint, command)
            elif isinstance(fault, Hang):
                await asyncio.to_thread(send_command, endpoint, HangCommand(seconds=fault.seconds))
            else:
                await asyncio.to_thread(
                    send_command, endpoint, CorruptFramesCommand(count=fault.count, harm=fault.harm, seed=seed)
                )
                self._start_background(self._poll_corrupted_frames(endpoint, target, fault))

    async def _poll_corrupted_frames(self, endpoint: str, target: Target, fault: Frames) -> None:
        """Poll the rank's count of corrupted frames until it has finished."""
        deadline = time.monotonic() + fault.seconds
        while True:
            await asyncio.sleep(0.5)
            try:
                reply = await asyncio.to_thread(send_command, endpoint, ReportCommand())
            except InjectionError as error:
                known = self._corrupted_frames.get(target.process, {})
                self._record("frames", group=target.group, harmed=known, reason=str(error))
                return
            self._corrupted_frames[target.process] = reply.harmed
            if reply.to_harm == 0 or time.monotonic() > deadline:
                self._record("frames", group=target.group, harmed=reply.harmed, left=reply.to_harm)
                return

    async def _await_group_loss(self, target: Target, timeout: float) -> None:
        began, group, epoch = time.monotonic(), target.group, target.epoch

        def lost(status: Any) -> bool:
            now = status.groups[group]
            return bool(now.epoch != epoch or not now.serves)

        if await self._watch.wait(lost, timeout):
            self.groups_lost += 1
            cause = self._watch.status.groups[group].cause
            self._record("bite", group=group, within_ms=round((time.monotonic() - began) * 1e3), cause=cause)
        else:
            self._record("no bite", group=group, process=target.name)

    # -- ongoing faults

    def _start_background(self, what: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(what)
        self._background.add(task)
        task.add_done_callback(self._on_background_done)

    def _on_background_done(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        self.last_at = time.monotonic()
        if not task.cancelled() and (error := task.exception()) is not None:
            self.missed += 1
            self._record("missed", reason=repr(error))

    async def _suspend(self, process: ProcessId, seconds: float) -> None:
        try:
            if send(process, signal.SIGSTOP):
                await asyncio.sleep(seconds)
        finally:
            send(process, signal.SIGCONT)

    async def _slow(self, process: ProcessId, fault: Slow) -> None:
        rng = random.Random(process.start_ticks)
        grace = self._processes.plan.kevlar.stop_grace
        end = time.monotonic() + fault.seconds
        while time.monotonic() < end:
            stop = grace * rng.uniform(*SLOW_STOP_FRACTIONS)
            await self._suspend(process, stop)
            await asyncio.sleep(stop * (1 - fault.share) / fault.share)

    async def _hog_resources(self, seconds: float, count: int, arguments: list[str]) -> None:
        children = [spawn("burden", [*_RESOURCE_HOG_COMMAND, *arguments]) for _ in range(count)]
        try:
            await asyncio.sleep(seconds)
        finally:
            for child in children:
                child.kill()
            for child in children:
                while child.reap() is None:
                    await asyncio.sleep(0.01)

    async def _undo(self) -> None:
        """Cancel all ongoing faults."""
        tasks = list(self._background)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _record_fault(self, fault: Fault, target: Target) -> None:
        self.done[f"{_name(fault)} {target.kind}"] += 1
        what = {"do": _name(fault), "process": target.name, "pid": target.process.pid}
        self._record("fault", **what, epoch=target.epoch, running=target.running)


def _name(fault: Fault) -> str:
    return type(fault).__name__.lower()
