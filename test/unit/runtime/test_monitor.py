"""GroupMonitor with real, lightweight processes: which failures it detects, how fast, and without false alarms."""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import msgspec
import psutil
import pytest
import uvloop
import zmq
import zmq.asyncio

from kevlar_testing.debugger import stopped_by_a_debugger
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core import failure_detection, membership
from sglang_kevlar.core.group_messages import GroupReportMessage, KillGroupMessage, ProcessRef
from sglang_kevlar.core.heartbeat import LAYOUT, MAGIC, PAGE_SIZE, Phase
from sglang_kevlar.core.membership import GroupLost, GroupReady, GroupSuspect, GroupTrusted
from sglang_kevlar.runtime.monitor.group_monitor import GroupMonitor
from sglang_kevlar.runtime.monitor.process_watch import ProcessWatch

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
#: starts far faster than an interpreter
SLEEP = ["sleep", "600"]
SPIN = [sys.executable, "-c", "while True: pass"]
#: A generous timeout for a loaded machine. No test relies on reaching it.
TIMEOUT_S = 20.0


def start_ticks(pid: int) -> int:
    with open(f"/proc/{pid}/stat") as f:
        return int(f.read().rpartition(")")[2].split()[19])


class FakeGroup:
    """Processes that sleep, and the reports a supervisor would send about them."""

    def __init__(self, paths: Paths, context: zmq.Context, group: int = 0, epoch: int = 1) -> None:
        self.paths, self.group, self.epoch = paths, group, epoch
        self.processes = {}  # the latest process of each name
        self.spawned = []
        self.supervisor = self.spawn("supervisor", SLEEP)
        self.members = [self.spawn(n, SLEEP) for n in ("rank0", "rank1", "detokenizer")]
        self.socket = context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.setsockopt(zmq.RECONNECT_IVL, 20)
        self.socket.connect(paths.control)

    def spawn(self, name: str, program: Path | list[str], *args: str) -> ProcessRef:
        """``program`` is a Python file, or a command."""
        process = subprocess.Popen([sys.executable, program, *args] if isinstance(program, Path) else program)
        self.processes[name] = process
        self.spawned.append(process)
        return ProcessRef(name, process.pid, start_ticks(process.pid))

    def report(self, phase: str = "ready", **fields) -> None:
        fields = {"supervisor": self.supervisor, "members": [] if phase == "down" else self.members} | fields
        report = GroupReportMessage(group=self.group, epoch=self.epoch, phase=phase, **fields)
        self.socket.send(msgspec.msgpack.encode(report))

    def signal(self, name: str, sig: int) -> None:
        self.processes[name].send_signal(sig)

    def beat(self, name: str, phase: Phase, tokens: int = 1, age: float = 0.0) -> None:
        start = max(0, time.monotonic_ns() - int(age * 1e9))
        with open(self.paths.heartbeat(self.group, self.epoch, name), "a+b") as f:
            f.truncate(PAGE_SIZE)
            with mmap.mmap(f.fileno(), PAGE_SIZE) as page:
                data = LAYOUT.pack(MAGIC, 2, phase, tokens, start, start, 1, 0.0, False, 0.0, False)
                page[: len(data)] = data

    def close(self) -> None:
        self.socket.close()
        for process in self.spawned:
            process.kill()
            process.wait()


class World:
    """A run directory, a monitor, and groups. ``events`` is what the monitor reported to the frontend."""

    def __init__(self, **args) -> None:
        self.dir = tempfile.TemporaryDirectory(prefix="kvmon")
        self.paths = Paths(self.dir.name)
        self.args = KevlarArgs(worker_groups=2, **args)
        self.events: list = []
        self.context = zmq.Context()
        self.groups: list[FakeGroup] = []
        self.monitor: GroupMonitor | None = None

    def start_monitor(self) -> GroupMonitor:
        self.monitor = GroupMonitor(self.paths, self.args, self.on_event)
        self.monitor.start()
        return self.monitor

    def on_event(self, event) -> None:
        self.events.append(event)

    def group(self, group: int = 0, epoch: int = 1) -> FakeGroup:
        self.groups.append(FakeGroup(self.paths, self.context, group, epoch))
        return self.groups[-1]

    async def ready(self, group: int = 0) -> FakeGroup:
        fake = self.group(group)
        fake.report()
        await self.until(GroupReady, group)
        return fake

    async def until(self, kind: type, group: int = 0):
        """The next event of this kind, even if it has already arrived. It and all earlier events are consumed."""
        end = time.monotonic() + TIMEOUT_S
        while time.monotonic() < end:
            for i, event in enumerate(self.events):
                if isinstance(event, kind) and event.group == group:
                    del self.events[: i + 1]
                    return event
            await asyncio.sleep(0.01)
        raise AssertionError(f"no {kind.__name__} of group {group}; got {self.events}")

    def close(self) -> None:
        if self.monitor is not None:
            self.monitor.close()
        for group in self.groups:
            group.close()
        self.context.term()
        self.dir.cleanup()


def in_world(scenario, loop=asyncio.run, **args) -> None:
    async def main() -> None:
        world = World(**args)
        try:
            world.start_monitor()
            await scenario(world)
        finally:
            world.close()

    loop(main())


@pytest.mark.parametrize("loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("victim", ["rank1", "detokenizer", "supervisor"])
def test_sigkill_is_detected_and_ends_the_epoch(loop, victim):
    async def scenario(world: World) -> None:
        group = await world.ready()
        await world.ready(1)
        group.signal(victim, signal.SIGKILL)
        lost = await world.until(GroupLost)
        assert (lost.kind, lost.epoch) == ("exit", 1) and victim in lost.cause
        await world.until(KillGroupMessage)
        # No member of the epoch is left alive, and the other group is unaffected.
        for ref in group.members:
            await asyncio.to_thread(group.processes[ref.name].wait, TIMEOUT_S)
        assert (group.processes["supervisor"].poll() is None) == (victim != "supervisor")
        assert [s["state"] for s in world.monitor.snapshot()] == ["down", "starting"]

    in_world(scenario, loop)


def test_process_paused_by_a_debugger_is_not_killed_and_is_trusted_again_afterwards():
    async def scenario(world: World) -> None:
        group = await world.ready()
        group.beat("rank0", Phase.FORWARD)
        with stopped_by_a_debugger(group.processes["rank0"].pid):
            assert (await world.until(GroupSuspect)).held_up
            await asyncio.sleep(2.0)  # the forward pass exceeds its deadline
            assert world.events == []
        group.beat("rank0", Phase.IDLE)
        await world.until(GroupTrusted)
        assert group.processes["rank0"].poll() is None

    in_world(scenario, hang_timeout=1.0)


def test_a_process_that_is_stopped_and_continued_many_times_a_second_is_not_lost():
    async def scenario(world: World) -> None:
        group = await world.ready()
        began = time.monotonic()
        # On a busy machine the monitor polls less often, and needs more time to notice.
        while (now := time.monotonic() - began) < 2 or not any(
            isinstance(e, GroupSuspect) and e.held_up for e in world.events
        ):
            assert now < TIMEOUT_S
            group.signal("rank0", signal.SIGSTOP)  # as "cpulimit --limit 10" does it
            await asyncio.sleep(0.09)
            group.signal("rank0", signal.SIGCONT)
            await asyncio.sleep(0.01)
        assert not any(isinstance(e, GroupLost) for e in world.events)
        group.signal("rank0", signal.SIGSTOP)  # permanently
        assert (await world.until(GroupLost)).kind == "stopped"

    in_world(scenario)


def test_a_supervisor_that_hangs_is_killed_only_when_its_group_has_to_start(monkeypatch):
    monkeypatch.setattr(membership, "SUPERVISOR_TIMEOUT_S", 1.0)

    async def scenario(world: World) -> None:
        group = await world.ready()
        group.signal("supervisor", signal.SIGSTOP)
        await asyncio.sleep(3.0)
        assert group.processes["supervisor"].poll() is None
        group.signal("rank0", signal.SIGKILL)
        await world.until(GroupLost)
        await asyncio.to_thread(group.processes["supervisor"].wait, TIMEOUT_S)

    in_world(scenario)


def test_stopped_supervisor_neither_ends_its_epoch_nor_delays_a_kill():
    async def scenario(world: World) -> None:
        group = await world.ready()
        group.signal("supervisor", signal.SIGSTOP)
        assert "supervisor" in (await world.until(GroupSuspect)).why
        await asyncio.sleep(1.0)
        assert world.events == []
        world.monitor.kill(0, 1, "operator says so")
        assert (await world.until(GroupLost)).kind == "unfit"
        for ref in group.members:
            await asyncio.to_thread(group.processes[ref.name].wait, TIMEOUT_S)

    in_world(scenario)


def test_hang_is_detected_but_a_long_prefill_is_not_a_hang():
    async def scenario(world: World) -> None:
        group = world.group()
        for name in ("rank0", "detokenizer"):
            group.beat(name, Phase.WAITING, age=3600)
        group.beat("rank1", Phase.FORWARD, tokens=100_000)
        group.report()
        await world.until(GroupReady)
        await asyncio.sleep(2.0)
        assert world.events == []
        group.beat("rank0", Phase.FORWARD, tokens=10)
        lost = await world.until(GroupLost)
        assert lost.kind == "hang" and lost.cause.endswith(", 10 tokens")
        await asyncio.to_thread(group.processes["rank0"].wait, TIMEOUT_S)

    in_world(scenario, hang_timeout=1.0)


COMPILING_RANK = PROGRAMS / "compiling_rank.py"


@pytest.mark.parametrize("program", [SPIN, COMPILING_RANK], ids=["spinning", "compiling"])
def test_busy_process_gets_a_longer_deadline(program):
    async def scenario(world: World) -> None:
        group = world.group()
        group.members = [group.spawn("rank0", program)]
        group.beat("rank0", Phase.FORWARD)
        group.report()
        await world.until(GroupSuspect)
        lost = await world.until(GroupLost)
        assert lost.kind == "hang" and lost.detect_s > 1.5

    in_world(scenario, hang_timeout=1.0)


@pytest.mark.parametrize("compile_time_s", [300.0, 1.0], ids=["the compiler ends", "the compiler never ends"])
def test_a_rank_that_waits_for_the_compiler_of_another_group_is_given_time(tmp_path, monkeypatch, compile_time_s):
    monkeypatch.setattr(failure_detection, "COMPILE_TIME_S", compile_time_s)
    lock, nvcc = tmp_path / "lock", shutil.copy(shutil.which("sleep"), tmp_path / "nvcc")

    async def scenario(world: World) -> None:
        compiling, waiting = world.group(0), world.group(1)
        # This stands for a supervisor and its rank, which may still be starting.
        compiling.supervisor = compiling.spawn("supervisor", PROGRAMS / "locking_rank.py", lock, nvcc, "60")
        while not (compilers := psutil.Process(compiling.supervisor.pid).children()):
            await asyncio.sleep(0.01)
        try:
            compiling.report("starting")
            waiting.members = [waiting.spawn("rank0", PROGRAMS / "locking_rank.py", lock)]
            waiting.beat("rank0", Phase.FORWARD)
            waiting.report()
            assert "kernel that is being compiled" in (await world.until(GroupSuspect, 1)).why
            if compile_time_s > 1:
                await asyncio.sleep(3)
                assert not [event for event in world.events if isinstance(event, GroupLost)]
                compilers[0].kill()
            assert (await world.until(GroupLost, 1)).kind == "hang"
        finally:
            with contextlib.suppress(psutil.NoSuchProcess):
                compilers[0].kill()

    in_world(scenario, hang_timeout=1.0)


BUSY_RANK = PROGRAMS / "busy_rank.py"


def test_cpu_time_of_children_still_counts_after_they_exit():
    command = [sys.executable, PROGRAMS / "outlive_busy_child.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        watch = ProcessWatch(ProcessRef("rank0", process.pid, start_ticks(process.pid)))
        times = []
        for phase in (b"busy\n", b"reaped\n"):
            assert process.stdout.readline() == phase
            times.append(watch.cpu_time().run)
            process.stdin.write(b"\n")
        watch.close()
    assert min(times) > 0.25


@pytest.mark.alone
def test_cpu_starvation_is_not_a_failure():
    async def scenario(world: World) -> None:
        group = world.group()
        group.members = [group.spawn(n, BUSY_RANK, world.paths.heartbeat(0, 1, n)) for n in ("rank0", "rank1")]
        for i in range(6 * (os.cpu_count() or 1)):
            group.spawn(f"hog{i}", SPIN)
        group.report()
        await world.until(GroupReady)
        for _ in range(12):
            await asyncio.sleep(0.5)
            group.report()
        assert not any(isinstance(e, GroupLost) for e in world.events)

    in_world(scenario, hang_timeout=4.0)


def test_a_blocked_monitor_loop_is_not_a_failure_of_the_group():
    async def scenario(world: World) -> None:
        group = world.group()
        group.beat("rank0", Phase.FORWARD)
        group.report()
        await world.until(GroupReady)
        await asyncio.sleep(0.1)
        time.sleep(3)  # noqa: ASYNC251
        await asyncio.sleep(0.2)
        group.beat("rank0", Phase.IDLE)
        await asyncio.sleep(1.0)
        assert world.events == []
        # stopped, unnoticed while blocked, and continued
        group.signal("rank0", signal.SIGSTOP)
        await world.until(GroupSuspect)
        time.sleep(1)  # noqa: ASYNC251
        group.signal("rank0", signal.SIGCONT)
        await asyncio.sleep(0.5)
        assert not any(isinstance(e, GroupLost) for e in world.events)

    in_world(scenario, hang_timeout=2.0, stop_grace=0.5)


def test_reused_pid_is_an_exit():
    async def scenario(world: World) -> None:
        group = world.group()
        rank = group.members[0]
        group.members[0] = ProcessRef(rank.name, rank.pid, rank.start_ticks - 1)
        group.report()
        kill = await world.until(KillGroupMessage)
        assert "rank0" in kill.cause and world.events == []
        assert world.monitor.snapshot()[0]["state"] == "down"
        await asyncio.to_thread(group.processes["rank1"].wait, TIMEOUT_S)
        assert group.processes["rank0"].poll() is None  # the process that now has this pid is not ours

    in_world(scenario)
    with pytest.raises(ProcessLookupError):
        ProcessWatch(ProcessRef("rank0", os.getpid(), 1))


def test_kill_reaches_the_supervisor_and_reports_of_the_epoch_repeat_it():
    async def scenario(world: World) -> None:
        group = await world.ready()

        async def received() -> KillGroupMessage:
            end = time.monotonic() + TIMEOUT_S
            while not group.socket.poll(0):
                assert time.monotonic() < end
                await asyncio.sleep(0.01)
            return msgspec.msgpack.decode(group.socket.recv(), type=KillGroupMessage)

        world.monitor.kill(0, 7, "not the current epoch")
        world.monitor.kill(0, 1, "restart", planned=True)
        expected = KillGroupMessage(group=0, epoch=1, cause="restart", planned=True)
        assert await received() == expected
        assert (await world.until(GroupLost)).kind == "operator"
        group.report()
        assert await received() == expected
        group.report("down", cause="restart", retry_in=5.0)
        await asyncio.sleep(0.2)
        status = world.monitor.snapshot()[0]
        assert status["state"] == "down" and 0 < status["retry_in"] <= 5
        assert status["pids"]["ranks"] == [] and status["pids"]["supervisor"] == group.supervisor.pid
        group.epoch = 2
        group.members = [group.spawn("rank0", SLEEP)]
        group.report("starting")
        group.report()
        assert (await world.until(GroupReady)).epoch == 2
        await asyncio.sleep(1.0)  # the kill of epoch 1 does not reach epoch 2
        assert group.processes["rank0"].poll() is None
        assert world.monitor.snapshot()[0]["pids"]["ranks"] == [group.members[0].pid]

    in_world(scenario)


def test_a_malformed_report_is_dropped():
    async def scenario(world: World) -> None:
        group = await world.ready()
        for data in (b"garbage", msgspec.msgpack.encode({"type": "kill", "group": 0})):
            group.socket.send(data)
        group.socket.send_multipart([b"", b"two", b"frames"])
        await asyncio.sleep(0.3)
        assert world.events == []
        group.signal("rank0", signal.SIGKILL)
        await world.until(GroupLost)

    in_world(scenario)


def test_an_oversized_report_is_dropped():
    async def scenario(world: World) -> None:
        group = await world.ready()
        flood = world.context.socket(zmq.DEALER)
        flood.setsockopt(zmq.LINGER, 0)
        flood.connect(world.paths.control)
        flood.send(b"x" * (2 << 20))
        await asyncio.sleep(0.3)
        flood.close()
        group.signal("rank0", signal.SIGKILL)
        await world.until(GroupLost)

    in_world(scenario)


def test_new_frontend_finds_running_groups():
    async def scenario(world: World) -> None:
        group = await world.ready()
        world.monitor.close()
        # as left by a frontend that was killed
        with open(world.paths.control.removeprefix("ipc://"), "w"):
            pass
        assert all(p.poll() is None for p in group.processes.values())
        group.report()  # there is no reader; the report waits in the socket
        group.signal("rank1", signal.SIGKILL)
        await asyncio.to_thread(group.processes["rank1"].wait, TIMEOUT_S)
        world.events.clear()
        world.start_monitor()
        await world.until(KillGroupMessage)  # a stale report of a crashed group causes no GroupReady
        assert world.events == []
        group.epoch = 2
        group.members = [group.spawn("rank0", SLEEP)]
        group.report()
        await world.until(GroupReady)
        group.signal("rank0", signal.SIGKILL)
        assert (await world.until(GroupLost)).epoch == 2

    in_world(scenario)


def test_report_of_a_restarted_supervisor_ends_the_old_epoch():
    async def scenario(world: World) -> None:
        old = await world.ready()
        new = world.group(0, epoch=2)
        new.report()
        lost = await world.until(GroupLost)
        assert (lost.epoch, lost.kind) == (1, "report")
        assert (await world.until(GroupReady)).epoch == 2
        for ref in old.members:
            await asyncio.to_thread(old.processes[ref.name].wait, TIMEOUT_S)
        old.report()
        old.signal("supervisor", signal.SIGKILL)
        await asyncio.sleep(0.5)
        assert not any(isinstance(e, GroupLost) for e in world.events)
        assert world.monitor.table.groups[0].lifecycle.is_ready

    in_world(scenario)


def test_events_are_delivered_in_order_when_a_handler_causes_events_or_raises():
    """Events that a handler causes follow the events being handled, and a handler's exception stops no delivery."""

    async def scenario(world: World) -> None:
        await world.ready()
        await world.ready(1)
        order = []

        def on_event(event) -> None:
            order.append(("begin", type(event), event.group))
            if isinstance(event, GroupLost) and event.group == 0:
                world.monitor.kill(1, 1, "with it")
            order.append(("end", type(event), event.group))
            raise RuntimeError("a bug in the frontend")

        world.monitor._on_event = on_event
        for _ in range(3):
            world.monitor.on_internal_error(0, 1)
        assert order == [
            (when, kind, group)
            for kind, group in ((GroupLost, 0), (KillGroupMessage, 0), (GroupLost, 1), (KillGroupMessage, 1))
            for when in ("begin", "end")
        ]

    in_world(scenario, error_budget=3)
