"""Carries out the faults of a scenario, each at its time, and mostly only when all groups are up."""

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

from sglang_kevlar.chaos.processes import InjectionError, NotLocalError, Processes, ask, send
from sglang_kevlar.chaos.protocol import CorruptOrder, HarmFramesOrder, RaiseOrder, ReportOrder, SleepOrder
from sglang_kevlar.chaos.scenario import (
    DISRUPTIVE,
    ORDERS,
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
from sglang_kevlar.runtime.processes.process import ProcessId, spawn

#: How many seconds all groups have to become ready again. If they need longer, we give up.
READY_TIMEOUT = 900.0
#: seconds within which the status has to show that a fault took a group
BITE = 5.0
#: To slow a process down, it is stopped for a time between these two shares of --stop-grace. The time varies, because
#: the server looks at regular intervals.
SLOW_STOP = (0.2, 0.4)
_BURDEN = [sys.executable, "-m", "sglang_kevlar.chaos.resource_hog"]


@dataclass
class Target:
    #: name of the process's record in the run directory, such as g0.rank1
    name: str
    process: ProcessId
    group: int
    epoch: int
    rank: int
    #: how many requests its group runs
    running: int

    @property
    def kind(self) -> str:
        return self.name.rpartition(".")[2].rstrip("0123456789")


class Faults:
    """``record`` is called for each fault: what it did, or why it could not be done."""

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
        #: Each fault has its own random numbers, so that its choices do not depend on the other faults.
        self._chances = [random.Random(f"{seed}/fault/{number}") for number in range(len(faults))]
        self._stopping = asyncio.Event()
        self._background: set[asyncio.Task[None]] = set()
        #: how often each fault was done, by its name and the kind of process
        self.done: Counter[str] = Counter()
        #: how many times a group was lost after a fault that was meant to take it
        self.bitten = 0
        self.kills = 0
        #: how many faults failed, because there was no such process or the rank refused
        self.missed = 0
        #: how many frames of KV each rank has damaged, by kind of damage
        self._harmed_by: dict[ProcessId, dict[str, int]] = {}
        #: why no more faults can be done; empty while they can
        self.stuck = ""
        #: when the last fault was over, in monotonic seconds
        self.last_at = time.monotonic()
        #: for each frontend that we killed: when it died, and when there was a new one
        self.frontends: list[tuple[float, float]] = []

    def stop(self) -> None:
        self._stopping.set()

    def frames_harmed(self) -> dict[str, int]:
        """How many frames were damaged, by kind of damage. Ranks that died soon after may have damaged more."""
        total: Counter[str] = Counter()
        for harmed in self._harmed_by.values():
            total.update(harmed)
        return dict(total)

    def lost_with_frontend(self, started: float, ended: float) -> bool:
        return any(died <= ended and started <= replaced for died, replaced in self.frontends)

    async def run(self, duration: float, until: float | None, kills: int | None) -> None:
        """Do faults until ``until`` (monotonic seconds), until there were ``kills``, or until `stop`. Then undo what
        lasts.

        ``duration``: after so many seconds, faults with a fixed time (``at``) are repeated.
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
                if self._stopping.is_set() or not await self._may(number, until):
                    break
                await unless(self._stopping, self._do(number))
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
        # Count from when the fault was done. Otherwise, faults that had to wait would follow each other at once.
        return time.monotonic() + self._interval(number)

    def _interval(self, number: int) -> float:
        every = self._faults[number].every
        assert every is not None
        return every * self._varied(number)

    def _varied(self, number: int) -> float:
        return 1 + self._faults[number].jitter * self._chances[number].uniform(-1, 1)

    async def _may(self, number: int, until: float | None) -> bool:
        """Wait until enough groups are ready. False: the time is up, or the groups need too long, which is recorded."""
        fault = self._faults[number]
        ready_for = fault.ready_for * self._varied(number)
        if not fault.waits and (fault.allow_total_loss or not isinstance(fault, DISRUPTIVE)):
            return True
        # The fault takes one group, and one has to remain.
        wanted = len(self._watch.status.groups) if fault.waits else 2
        patience = READY_TIMEOUT
        if until is not None and fault.every is not None:  # a fault with a fixed time is done even if it is late
            patience = min(patience, max(0.0, until - time.monotonic()))

        def may(status: Status) -> bool:
            since = self._watch.all_ready_since
            served = ready_for == 0 or (since is not None and time.monotonic() - since >= ready_for)
            return served and len(status.ready()) >= wanted

        reached = await unless(self._stopping, self._watch.wait(may, patience))
        if reached is False and patience == READY_TIMEOUT:
            self.stuck = f"not {wanted} ready groups within {READY_TIMEOUT:g} s"
            self._record("stuck", reason=self.stuck)
        return bool(reached)

    # -- one fault

    async def _do(self, number: int) -> None:
        fault = self._faults[number]
        # Always draw all numbers. So what a fault chooses later does not depend on the state of the server now.
        draws = [self._chances[number].random() for _ in range(4)]
        try:
            if isinstance(fault, Memory):
                self.done["memory"] += 1
                self._record("fault", do="memory", leave=fault.leave)
                self._begin(self._burden(fault.seconds, 1, ["--leave", str(int(fault.leave * 2**30))]))
            else:
                kinds: list[Process] = ["rank"] if isinstance(fault, ORDERS) else fault.processes
                kind = kinds[int(draws[1] * len(kinds))]
                if kind == "frontend":
                    await self._to_frontend(fault)
                else:
                    groups = self._groups(fault, draws[0])
                    targets = [self._target(fault, group, kind, draws[2]) for group in groups]
                    await self._to_groups(fault, targets, int(draws[3] * 2**32))
        except (NotLocalError, InjectionError) as error:
            self.missed += 1
            self._record("missed", do=_name(fault), reason=str(error))
        finally:
            self.last_at = time.monotonic()

    def _groups(self, fault: Any, draw: float) -> list[Group]:
        groups = self._watch.status.groups
        if fault.group == "all":
            return groups
        if isinstance(fault.group, int):
            return [groups[fault.group]]
        # Prefer groups that serve, because the others have no requests to lose.
        serving = [group for group in groups if group.serves] or groups
        if fault.group == "random":
            return [serving[int(draw * len(serving))]]
        choose = max if fault.group == "busiest" else min
        return [choose(serving, key=lambda group: group.running)]

    def _target(self, fault: Any, group: Group, kind: Process, draw: float) -> Target:
        ranks = group.pids.ranks
        rank = int(draw * len(ranks)) if fault.rank == "random" else fault.rank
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

    async def _to_groups(self, fault: Any, targets: list[Target], seed: int) -> None:
        for target in targets:
            self._note(fault, target)
        if isinstance(fault, Kill):
            if len(targets) > 1:
                # Stop all of them first. Otherwise a survivor could begin a moved request between two kills, and that
                # request would then be suspected of its death.
                for target in targets:
                    send(target.process, signal.SIGSTOP)
            self.kills += sum(send(target.process, signal.SIGKILL) for target in targets)
        elif isinstance(fault, Stop):
            for target in targets:
                self._begin(self._halt(target.process, fault.seconds))
        elif isinstance(fault, Slow):
            for target in targets:
                self._begin(self._slow(target.process, fault))
        elif isinstance(fault, Starve):
            cpus = ",".join(str(cpu) for cpu in os.sched_getaffinity(targets[0].process.pid))
            self._begin(self._burden(fault.seconds, fault.loops, ["--cpus", cpus]))
        else:
            await self._order(fault, targets, seed)
        if isinstance(fault, DISRUPTIVE):
            patience = BITE + getattr(fault, "seconds", 0.0)
            await asyncio.gather(*(self._bite(target, patience) for target in targets))

    async def _to_frontend(self, fault: Any) -> None:
        process = self._processes.find("frontend")
        self.done[f"{_name(fault)} frontend"] += 1
        self._record("fault", do=_name(fault), process="frontend", pid=process.pid)
        if isinstance(fault, Stop):
            await self._halt(process, fault.seconds)
        elif isinstance(fault, Slow):
            await self._slow(process, fault)
        elif isinstance(fault, Starve):
            cpus = ",".join(str(cpu) for cpu in os.sched_getaffinity(process.pid))
            self._begin(self._burden(fault.seconds, fault.loops, ["--cpus", cpus]))
        else:
            before, died = self._watch.new_frontends, time.monotonic()
            self.frontends.append((died, float("inf")))
            self.kills += send(process, signal.SIGKILL)
            came = await self._watch.wait(lambda _: self._watch.new_frontends > before, READY_TIMEOUT)
            self.frontends[-1] = (died, time.monotonic())
            self.bitten += came
            if not came:
                self.stuck = f"no new frontend within {READY_TIMEOUT:g} s"

    async def _order(self, fault: Error | Hang | Frames | Corrupt, targets: list[Target], seed: int) -> None:
        for target in targets:
            endpoint = self._processes.paths.channel(target.group, target.epoch, f"chaos{target.rank}")
            if isinstance(fault, Error):
                await asyncio.to_thread(ask, endpoint, RaiseOrder())
            elif isinstance(fault, Corrupt):
                await asyncio.to_thread(ask, endpoint, CorruptOrder())
            elif isinstance(fault, Hang):
                await asyncio.to_thread(ask, endpoint, SleepOrder(seconds=fault.seconds))
            else:
                await asyncio.to_thread(ask, endpoint, HarmFramesOrder(count=fault.count, harm=fault.harm, seed=seed))
                self._begin(self._harmed(endpoint, target, fault))

    async def _harmed(self, endpoint: str, target: Target, fault: Frames) -> None:
        """Follow how many frames the rank damages, until it has finished."""
        deadline = time.monotonic() + fault.seconds
        while True:
            await asyncio.sleep(0.5)
            try:
                account = await asyncio.to_thread(ask, endpoint, ReportOrder())
            except InjectionError as error:
                known = self._harmed_by.get(target.process, {})
                self._record("frames", group=target.group, harmed=known, reason=str(error))
                return
            self._harmed_by[target.process] = account.harmed
            if account.to_harm == 0 or time.monotonic() > deadline:
                self._record("frames", group=target.group, harmed=account.harmed, left=account.to_harm)
                return

    async def _bite(self, target: Target, patience: float) -> None:
        began, group, epoch = time.monotonic(), target.group, target.epoch

        def lost(status: Any) -> bool:
            now = status.groups[group]
            return bool(now.epoch != epoch or not now.serves)

        if await self._watch.wait(lost, patience):
            self.bitten += 1
            cause = self._watch.status.groups[group].cause
            self._record("bite", group=group, within_ms=round((time.monotonic() - began) * 1e3), cause=cause)
        else:
            self._record("no bite", group=group, process=target.name)

    # -- what lasts

    def _begin(self, what: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(what)
        self._background.add(task)
        task.add_done_callback(self._over)

    def _over(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        self.last_at = time.monotonic()
        if not task.cancelled() and (error := task.exception()) is not None:
            self.missed += 1
            self._record("missed", reason=repr(error))

    async def _halt(self, process: ProcessId, seconds: float) -> None:
        try:
            if send(process, signal.SIGSTOP):
                await asyncio.sleep(seconds)
        finally:
            send(process, signal.SIGCONT)

    async def _slow(self, process: ProcessId, fault: Slow) -> None:
        chance = random.Random(process.start_ticks)
        grace = self._processes.plan.kevlar.stop_grace
        end = time.monotonic() + fault.seconds
        while time.monotonic() < end:
            stop = grace * chance.uniform(*SLOW_STOP)
            await self._halt(process, stop)
            await asyncio.sleep(stop * (1 - fault.share) / fault.share)

    async def _burden(self, seconds: float, count: int, arguments: list[str]) -> None:
        children = [spawn("burden", [*_BURDEN, *arguments]) for _ in range(count)]
        try:
            await asyncio.sleep(seconds)
        finally:
            for child in children:
                child.kill()
            for child in children:
                while child.reap() is None:
                    await asyncio.sleep(0.01)

    async def _undo(self) -> None:
        """End all faults that last."""
        tasks = list(self._background)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _note(self, fault: Fault, target: Target) -> None:
        self.done[f"{_name(fault)} {target.kind}"] += 1
        what = {"do": _name(fault), "process": target.name, "pid": target.process.pid}
        self._record("fault", **what, epoch=target.epoch, running=target.running)


def _name(fault: Fault) -> str:
    return type(fault).__name__.lower()
