"""The frontend's real failover loop over real sockets, with mock worker groups, and the cost of its iterations.

Everything between `submit` and the sockets is the server's own: `core.failover.Failover` with journal, router, hold
queue and channels, `core.membership`, and the group monitor. Only SGLang's part of the frontend (HTTP, tokenizer,
detokenized text) is missing.
"""

from __future__ import annotations

import asyncio
import gc
import subprocess
import time
import tracemalloc
from array import array
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np

from sglang_cpu import torchvision_shim

torchvision_shim.install()

# sglang itself must not be imported before the line above.
import zmq  # noqa: E402
from sglang.srt.managers import io_struct  # noqa: E402
from sglang.srt.managers.io_struct import (  # noqa: E402
    AbortReq,
    BatchStrOutput,
    TokenizedGenerateReqInput,
)
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths  # noqa: E402
from sglang_kevlar.core.dispatcher import Dispatcher  # noqa: E402
from sglang_kevlar.core.group_messages import GroupReportMessage, ProcessRef  # noqa: E402
from sglang_kevlar.core.groups import WorkerGroups  # noqa: E402
from sglang_kevlar.core.journal import Journal  # noqa: E402
from sglang_kevlar.core.membership import Event, GroupMembership, GroupReady  # noqa: E402
from sglang_kevlar.core.outages import Outages  # noqa: E402
from sglang_kevlar.core.routing import RequestRouter  # noqa: E402
from sglang_kevlar.features.frontend import request_hooks  # noqa: E402
from sglang_kevlar.kv.messages import ShadowPlanReq  # noqa: E402
from sglang_kevlar.kv.replication.protocol import ShadowCounters  # noqa: E402
from sglang_kevlar.kv.server_plugin import KvPlugin  # noqa: E402
from sglang_kevlar.observability.events import HISTORY, FailoverEvents, Redirect, StallRecord  # noqa: E402
from sglang_kevlar.observability.metrics import NoMetrics  # noqa: E402
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter  # noqa: E402
from sglang_kevlar.runtime.monitor.loads import GroupLoadReader  # noqa: E402
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups  # noqa: E402
from sglang_kevlar.server.failover import SglangFailover  # noqa: E402
from sglang_kevlar.server.group_admin import GroupAdmin  # noqa: E402
from sglang_kevlar.server.outcome import RequestOutcome  # noqa: E402
from sglang_kevlar.server.output_processor import SKIPPED_RID  # noqa: E402
from sglang_kevlar.server.response_sink import ResponseSink  # noqa: E402
from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager  # noqa: E402
from sglang_kevlar.upstream.adapter import outputs_api  # noqa: E402
from sglang_kevlar.worker.messages import ResumedGenerateReqInput, StartedReqOutput, register_wire_types  # noqa: E402

#: The text of every token, about as long as an English token.
TEXT = "word"
#: Tokens per request in a batch that delivers many tokens at once.
CHUNK = 64
#: The number of measured batches, each with one token per request, and the seconds between two batches.
STEPS, STEP_INTERVAL = 40, 0.005
#: The ITL in seconds of an unaffected stream, which runs on another group during a migration.
BYSTANDER, BYSTANDER_INTERVAL = "bystander", 0.002
AT = "at "
#: Seconds for which an idle frontend's monitoring of its groups is measured.
WATCHED = 2.0
REPORT_INTERVAL_S = 0.5


class Point(msgspec.Struct, frozen=True):
    """The requests in flight when a group fails."""

    requests: int
    context: int = 1024
    groups: int = 2
    #: Requests in flight on each of the other groups.
    elsewhere: int = 0
    #: The requests cannot resume on another group (they return hidden states), so each one is refused.
    refused: bool = False


# ---- the groups


class StandIns:
    """All mock groups, in a separate process. They accept every request, and generate tokens on command."""

    def __init__(self, paths: Paths, commands: Connection) -> None:
        self._paths = paths
        self._commands = commands
        self._context = zmq.Context()
        self._sockets: dict[int, tuple[zmq.Socket[bytes], zmq.Socket[bytes]]] = {}
        #: By group: wire id -> the tokens that the request had on arrival.
        self._runs: dict[int, dict[str, int]] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._pages: list[HeartbeatWriter] = []
        self._reports: list[GroupReportMessage] = []

    def run(self) -> None:
        from sglang_kevlar.features.messages import wire_types

        register_wire_types(*wire_types())
        try:
            while (command := self._commands.recv())[0] != "end":
                if command[0] in ("accompany", "report"):  # these run until the next command
                    self._commands.send(None)
                    getattr(self, command[0])(*command[1:])
                else:
                    self._commands.send(getattr(self, command[0])(*command[1:]))
        finally:
            for process in self._processes:
                process.kill()
                process.wait()

    def connect(self, group: int, epoch: int) -> None:
        for socket in self._sockets.pop(group, ()):
            socket.close(linger=0)
        outputs, requests = self._context.socket(zmq.PUSH), self._context.socket(zmq.PULL)
        requests.setsockopt(zmq.RCVHWM, 0)
        outputs.connect(self._paths.channel(group, epoch, "tokenizer"))
        requests.connect(self._paths.channel(group, epoch, "scheduler"))
        self._sockets[group], self._runs[group] = (outputs, requests), {}

    def read(self, groups: list[int], wanted: int) -> None:
        """Wait until that many requests run on ``groups`` in total."""
        while sum(len(self._runs[group]) for group in groups) < wanted:
            for group in groups:
                while self._sockets[group][1].poll(1):
                    message = io_struct.sock_recv(self._sockets[group][1])
                    if not isinstance(message, AbortReq | ShadowPlanReq):
                        resume = getattr(message, "resume", None)
                        self._runs[group][message.rid] = 0 if resume is None else len(resume.output_ids)

    def make(self, group: int, tokens: list[int], interval: float, reason: dict[str, Any] | None = None) -> None:
        """For each number in ``tokens``, send one batch with all running requests of ``group``."""
        for count in tokens:
            self._send(group, [(wire, count, TEXT * count) for wire in self._runs[group]], reason)
            time.sleep(interval)
        if reason is not None:
            self._runs[group].clear()

    def resume(self, group: int) -> None:
        """Send what a group reports for requests that migrated to it: their start, and then one token."""
        runs = self._runs[group]
        for wire in runs:
            self._sockets[group][0].send_pyobj(StartedReqOutput(rid=wire, recomputed_tokens=14))
        # The new detokenizer sends the text from the first token.
        self._send(group, [(wire, 1, TEXT * (had + 1)) for wire, had in runs.items()], None)

    def accompany(self, group: int) -> None:
        """Until the next command, generate tokens for one stream of ``group``. A token's text is its send time."""
        wire = next(wire for wire in self._runs[group] if wire.startswith(BYSTANDER))
        while not self._commands.poll(BYSTANDER_INTERVAL):
            self._send(group, [(wire, 1, f"{AT}{time.monotonic()}")], None)

    def live(self, group: int) -> None:
        """Start idle processes with heartbeats and counters, for the monitor to poll."""
        members = []
        for name in ("supervisor", "rank0", "detokenizer"):
            process = subprocess.Popen(["sleep", "600"])
            self._processes.append(process)
            ticks = Path(f"/proc/{process.pid}/stat").read_text().rpartition(") ")[2].split()[19]
            members.append(ProcessRef(name, process.pid, int(ticks)))
            if name != "supervisor":
                # A busy phase that has no deadline while its heartbeat is fresh.
                page = HeartbeatWriter(self._paths.heartbeat(group, 1, name))
                page.forward(100_000)
                self._pages.append(page)
        Path(self._paths.shadow_counters(group, 1, 0)).write_bytes(msgspec.json.encode(ShadowCounters()))
        init_info: dict[str, object] = {"max_total_num_tokens": 1_000_000}
        self._reports.append(
            GroupReportMessage(
                group=group, epoch=1, phase="ready", supervisor=members[0], members=members[1:], init_info=init_info
            )
        )

    def report(self) -> None:
        """Send reports as supervisors do, until the next command."""
        sockets = {report.group: self._context.socket(zmq.DEALER) for report in self._reports}
        for socket in sockets.values():
            socket.connect(self._paths.control)
        while True:
            for report in self._reports:
                sockets[report.group].send(msgspec.msgpack.encode(report))
            if self._commands.poll(REPORT_INTERVAL_S):
                break
        for socket in sockets.values():
            socket.close(linger=0)

    def _send(self, group: int, rows: list[tuple[str, int, str]], reason: dict[str, Any] | None) -> None:
        if not rows:
            return
        count = len(rows)
        unused = dict.fromkeys(_UNUSED)
        batch = BatchStrOutput(
            rids=[row[0] for row in rows],
            output_strs=[row[2] for row in rows],
            finished_reasons=[reason] * count,
            completion_tokens=[1] * count,
            reasoning_tokens=[0] * count,
            **outputs_api.token_fields([array("q", range(1000, 1000 + row[1])) for row in rows]),
            **outputs_api.usage_fields([(1, 0, 0)] * count),
            **unused,
        )
        io_struct.sock_send(self._sockets[group][0], batch)


_UNUSED = [
    name
    for name in BatchStrOutput.__struct_fields__
    if name.startswith(("input_", "output_token", "output_top", "output_hidden", "placeholder"))
    or name in ("routed_experts", "indexer_topk")
]


# ---- the frontend


class Clocks(msgspec.Struct):
    """Seconds of wall-clock time, of this thread's CPU, and of all threads' CPU (ZMQ sends in other threads)."""

    wall: float
    thread: float
    process: float

    @staticmethod
    def now() -> Clocks:
        return Clocks(time.perf_counter(), time.thread_time(), time.process_time())

    def since(self, before: Clocks) -> dict[str, float]:
        return {name: getattr(self, name) - getattr(before, name) for name in self.__struct_fields__}


class Actor(SglangFailover):
    """Records when the last request was dispatched or refused."""

    settled = awaited = 0
    last = Clocks(0.0, 0.0, 0.0)

    def __init__(self, **surroundings: Any) -> None:
        super().__init__(**surroundings)
        self._send, self._refuse = self.groups.send, self.dispatcher.refuse
        self.groups.send = self._sends  # type: ignore[method-assign]
        self.dispatcher.refuse = self._refuses  # type: ignore[method-assign]

    def _sends(self, channel: Any, message: Any) -> bool:
        sent = self._send(channel, message)
        if isinstance(message, ResumedGenerateReqInput):
            self._settle()
        return sent

    def _refuses(self, request: Any, failure: Any) -> None:
        self._refuse(request, failure)
        self._settle()

    def _settle(self) -> None:
        self.settled += 1
        if self.settled == self.awaited:
            self.last = Clocks.now()


def unasked(*what: object) -> None:
    raise AssertionError(f"unexpected fault report for {what}")


class Healthy(WorkerGroups):
    """Provides only the groups' channels. The benchmark controls their membership."""

    kill = on_internal_error = staticmethod(unasked)


class Frontend(ResponseSink):
    def __init__(self, point: Point, directory: str, commands: Connection) -> None:
        self._point = point
        self._commands = commands
        self._directory = directory
        self._random = np.random.default_rng(0)
        args = KevlarArgs(worker_groups=point.groups)
        self.plan = launch_plan(args)
        self._membership = GroupMembership(args)
        self._epochs = [0] * point.groups
        metrics = NoMetrics()
        paths = Paths(directory)
        self._actor = Actor(
            clients=self, groups=Healthy([LocalGroups(self.plan, paths, unasked)]), plan=self.plan,
            journal=Journal(args, "f", ""), events=FailoverEvents(metrics), metrics=metrics, hooks=request_hooks(paths),
        )  # fmt: skip
        self._awaited = 0
        self._all_came = asyncio.Event()
        #: Seconds from the generation of each token of the unaffected stream to its delivery.
        self._late: list[float] = []
        self._count = 0

    # -- ResponseSink

    async def deliver(self, batch: Any) -> None:
        if (text := batch.output_strs[0]).startswith(AT):
            self._late.append(time.monotonic() - float(text.removeprefix(AT)))
            return
        self._awaited -= sum(rid != SKIPPED_RID for rid in batch.rids)
        if self._awaited <= 0:
            self._all_came.set()

    def finish_aborted(self, abort: AbortReq) -> None:
        pass

    def delivered_text(self, rid: str) -> str:
        entry = self._actor.journal.get(rid)
        return TEXT * (0 if entry is None else len(entry.delivered))

    async def prepare_group(self, channel: Any) -> str | None:
        return None

    def content(self) -> str:
        return "0"

    def group_lost(self, group: int, epoch: int) -> None:
        pass

    def on_migration_complete(self, rid: str, redirect: Redirect) -> None:
        pass

    # -- the groups

    async def _tell(self, *command: Any) -> None:
        self._commands.send(command)
        while not self._commands.poll():
            await asyncio.sleep(0.001)
        self._commands.recv()

    def _act(self, events: list[Event]) -> None:
        for event in events:
            self._actor.on_event(event)

    async def _start(self, group: int, capacity: int) -> None:
        self._epochs[group] += 1
        epoch = self._epochs[group]
        report = GroupReportMessage(
            group=group, epoch=epoch, phase="ready", supervisor=ProcessRef("supervisor", 1, 1),
            members=[ProcessRef("rank0", 2, epoch)], init_info={"max_total_num_tokens": capacity},
        )  # fmt: skip
        self._act(self._membership.on_report(report, time.monotonic()))
        await asyncio.sleep(0)
        while group not in self._actor.groups.channels:
            await asyncio.sleep(0.001)
        await self._tell("connect", group, epoch)
        while group not in self._actor.groups.router.groups:
            await asyncio.sleep(0.001)

    def _submit(self, rid: str, group: int, context: int, refused: bool = False) -> None:
        tokens = array("q")
        tokens.frombytes(self._random.integers(64, 32000, context, dtype=np.int64).tobytes())
        message = TokenizedGenerateReqInput(
            rid=rid, input_text=None, input_ids=tokens, input_embeds=None, mm_inputs=None, token_type_ids=None,
            sampling_params=SamplingParams(max_new_tokens=100_000), return_logprob=False, logprob_start_len=-1,
            top_logprobs_num=0, token_ids_logprob=None, stream=True, return_hidden_states=refused,
        )  # fmt: skip
        self._actor.submit(message, RequestOutcome(), group)

    async def _batches(self, group: int, tokens: list[int], interval: float = 0.0, reason: Any = None) -> None:
        """Have a group generate these numbers of tokens for each of its requests, and wait for their delivery."""
        here = sum(r.entry.attempt.group == group for r in self._actor.dispatcher.in_flight.values() if r.entry.attempt)
        await self._expecting(here * len(tokens), self._tell("make", group, tokens, interval, reason))

    async def _expecting(self, rows: int, done: Any) -> None:
        self._awaited += rows
        self._all_came.clear()
        await done
        if rows:
            await self._all_came.wait()

    # -- what is measured

    async def measure(self, traced: bool) -> dict[str, Any]:
        """``traced``: use tracemalloc. It slows everything down, so only the memory figures are valid then."""
        running = asyncio.create_task(self._actor.run())
        measuring = asyncio.create_task(self._measure(traced))
        await asyncio.wait([running, measuring], return_when=asyncio.FIRST_COMPLETED)
        if running.done():
            running.result()  # raises the failover loop's exception
        running.cancel()
        self._actor.close()
        return measuring.result()

    async def _measure(self, traced: bool) -> dict[str, Any]:
        point = self._point
        # One other group has capacity for a group's requests, as far as the number of groups allows.
        capacity = max(point.requests, point.elsewhere, 32) * (point.context + 1024) * 3
        for group in range(point.groups):
            await self._start(group, capacity)
        # Warm up, because the first call of everything is slower.
        await self._round(Point(requests=16, context=256, groups=point.groups), capacity, False)
        return await self._round(point, capacity, traced)

    async def _round(self, point: Point, capacity: int, traced: bool) -> dict[str, Any]:
        actor, result = self._actor, {}
        others = list(range(1, point.groups))
        delivered = point.context // 4
        gc.collect()
        if traced:
            tracemalloc.start()
        before, memory = Clocks.now(), resident()
        for _ in range(point.requests):
            self._count += 1
            self._submit(f"request-{self._count:08d}", 0, point.context - delivered, point.refused)
        result["submit"] = Clocks.now().since(before)
        await self._tell("read", [0], point.requests)
        await self._batches(0, [CHUNK] * (delivered // CHUNK))
        gc.collect()
        result["resident"] = resident() - memory
        if traced:
            result["traced"] = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()
        for group in others:
            for _ in range(point.elsewhere):
                self._count += 1
                self._submit(f"request-{self._count:08d}", group, point.context)
        self._submit(BYSTANDER, 1, 64)
        await self._tell("read", others, point.elsewhere * len(others) + 1)
        before = Clocks.now()
        await self._batches(0, [1] * STEPS, STEP_INTERVAL)
        result["step"] = {name: spent / STEPS for name, spent in Clocks.now().since(before).items()}
        result["redirect"] = await self._redirect(point)
        moved = 0 if point.refused else point.requests
        await self._tell("read", others, (point.elsewhere * len(others)) + 1 + moved)
        before = Clocks.now()
        for group in others if moved and not point.elsewhere else []:
            here = sum(r.entry.attempt.group == group for r in actor.dispatcher.in_flight.values() if r.entry.attempt)
            await self._expecting(here, self._tell("resume", group))
        result["resume"] = Clocks.now().since(before)
        before = Clocks.now()
        for group in others:
            await self._batches(group, [1], reason={"type": "length"})
        result["finish"] = Clocks.now().since(before)
        assert not actor.dispatcher.in_flight and not len(actor.dispatcher.hold), "every request has ended"
        await self._start(0, capacity)
        return result

    async def _redirect(self, point: Point) -> dict[str, Any]:
        actor = self._actor
        actor.settled, actor.awaited, watching = 0, point.requests, True
        turns = {"wall": 0.0, "thread": 0.0}

        async def watch() -> None:
            """Measure the longest iteration of the event loop, during which nothing else can run."""
            before = Clocks.now()
            while watching:
                await asyncio.sleep(0)
                now = Clocks.now()
                for name in turns:
                    turns[name] = max(turns[name], getattr(now, name) - getattr(before, name))
                before = now

        gc.collect()
        self._late.clear()
        await self._tell("accompany", 1)
        await asyncio.sleep(0.03)
        usual, self._late = self._late, []
        watcher = asyncio.create_task(watch())
        await asyncio.sleep(0)
        begin = Clocks.now()
        self._act(self._membership.on_process_exit(0, self._epochs[0], "rank0", time.monotonic()))
        while actor.settled < point.requests:
            await asyncio.sleep(0.001)
        spent = actor.last.since(begin)
        watching = False
        await watcher
        await asyncio.sleep(0.02)
        await self._tell("read", [1], 0)  # ends the unaffected stream
        late, usually = max(self._late, default=0.0), max(usual, default=0.0)
        return spent | {"blocked": turns["wall"], "blocked_cpu": turns["thread"], "late": late, "usual": usually}


class Watcher:
    """Measures the monitoring of idle groups: the monitor itself, and one call of /kevlar/status."""

    def __init__(self, groups: int, directory: str, commands: Connection) -> None:
        self._groups, self._paths, self._commands = groups, Paths(directory), commands
        self._ready: set[int] = set()

    def _on_event(self, event: Event) -> None:
        assert isinstance(event, GroupReady), f"unexpected event without a fault: {event}"
        self._ready.add(event.group)

    async def measure(self) -> dict[str, Any]:
        plan = launch_plan(KevlarArgs(worker_groups=self._groups))
        kv_status = KvPlugin(plan, self._paths).local_group_status
        groups = WorkerGroups([LocalGroups(plan, self._paths, self._on_event, [kv_status])])
        groups.start()
        for command in [*(("live", group) for group in range(self._groups)), ("report",)]:
            self._commands.send(command)
            self._commands.recv()
        while len(self._ready) < self._groups:
            await asyncio.sleep(0.01)
        await asyncio.sleep(2 * REPORT_INTERVAL_S)
        begin = Clocks.now()
        await asyncio.sleep(WATCHED)
        spent = Clocks.now().since(begin)
        result = {"watch": {name: value / WATCHED for name, value in spent.items()}}
        status = self._status(groups, plan)
        status()
        begin = Clocks.now()
        status()
        result["status"] = Clocks.now().since(begin)
        groups.close()
        return result

    def _status(self, groups: WorkerGroups, plan: LaunchPlan) -> Callable[[], dict[str, Any]]:
        """The status of a long-running frontend, with 32 requests per group."""
        events = FailoverEvents(NoMetrics())
        for count in range(HISTORY):
            events.failover(group=0, epoch=count, cause="rank0 exited", kind="exit", detect_ms=1.0, rids=())
        attempts = [SimpleNamespace(attempt=SimpleNamespace(group=i % self._groups)) for i in range(32 * self._groups)]
        requests = {str(i): SimpleNamespace(entry=entry) for i, entry in enumerate(attempts)}
        channels = {group: SimpleNamespace(load=lambda: None) for group in range(self._groups)}
        known = SimpleNamespace(in_flight=requests, hold=())
        known.running = partial(Dispatcher.running, known)
        failover = SimpleNamespace(
            dispatcher=known,
            groups=SimpleNamespace(channels=channels, router=RequestRouter(KevlarArgs())),
            worker_groups=groups,
            outages=Outages(),
        )
        manager = SimpleNamespace(
            paths=Paths("/tmp"),
            admin=GroupAdmin(failover, events, StallRecord()), plan=plan, config_value=lambda name: "default",
            load_snapshot_reader=GroupLoadReader(channels), plugins=(),
            rolling=SimpleNamespace(version_of=lambda weights: None),
        )  # fmt: skip
        for method in ("_queued", "_weight_version"):
            setattr(manager, method, partial(getattr(KevlarTokenizerManager, method), manager))
        return partial(KevlarTokenizerManager.kevlar_status, manager)


def launch_plan(args: KevlarArgs) -> LaunchPlan:
    groups = args.worker_groups
    return LaunchPlan(
        version=1, upstream="growth", launch_id="growth", kevlar=args, tp_size=1, pp_size=1, gpu_ids=[[0]] * groups,
        host="", port=0, server_args_file="",
    )  # fmt: skip


def resident() -> int:
    """The resident memory of this process, in bytes."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096
