"""Replicas under load that hang or pause in any phase, with the timing of the paced engine.

Our own replicas are judged by their heartbeats, and external workers by their output.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from typing import Any, Literal
from unittest.mock import patch

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.actor_world import play
from kevlar_testing.fakes.frontend_fakes import FakeChannel, TokenizedGenerateReqInput, str_batch
from kevlar_testing.sim.load_scheduler import Engine, Job, Scheduler
from kevlar_testing.sim.load_world import LoadWorld
from sglang_cpu.pacing import Pace
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.failure_detection import HEALTHY_POLL_INTERVAL_S, Loss
from sglang_kevlar.core.heartbeat import Heartbeat, Observation, Phase
from sglang_kevlar.core.membership import Event, GroupLost, GroupMembership
from sglang_kevlar.core.prefill_time import Prefill
from sglang_kevlar.router.workers.silence import MAX_POLL_GAP_S
from sglang_kevlar.router.workers.stall_watch import LOOK_INTERVAL_S, REPORT_INTERVAL_S, StallWatch, WorkerLook
from sglang_kevlar.worker.messages import StartedReqOutput
from sglang_kevlar.worker.pass_times import PassTimes

PACE = Pace()
CHUNK_TOKENS, RESTART_S = 8192, 10.0
TOKEN_S = PACE.pass_s([(0, 1000)]) / 1000

Place = Literal["scheduling", "prefill", "decode", "idle", "detokenizer"]


class HangingScheduler(Scheduler):
    world: StallWorld

    def __init__(self, world: StallWorld, channel: FakeChannel, engine: Engine) -> None:
        super().__init__(world, channel, engine)
        self._inbox: list[Any] = []
        self._times = PassTimes()
        self._times.on_launch("prefill", 1000, 1000, 0.0)
        self._times.on_result(1000 * TOKEN_S)
        channel.lifecycle.prefill_time.token_s = TOKEN_S
        self._beats: dict[str, Heartbeat] = {}
        self._undelivered: list[Any] = []
        #: the tokens of each request that have KV here
        self._cached: dict[str, int] = {}
        #: grows with each delivered batch and each passed probe
        self._outputs = 0
        self._probe: Literal["", "sent", "computed"] = ""

    def receive(self, message: Any) -> None:
        self._inbox.append(message)
        if self.world.is_external and isinstance(message, TokenizedGenerateReqInput):
            self.channel.put(StartedReqOutput(rid=message.rid, recomputed_tokens=0))  # the router's guess

    def _beat(self, process: str, phase: Phase, *timing: Any) -> None:
        now_ns = int(self.world.loop.now * 1e9)
        steps = self._beats[process].steps + 1 if process in self._beats else 0
        self._beats[process] = Heartbeat(phase, 0, now_ns, now_ns, steps, *timing)

    async def _pass_through(self, place: Place, names: list[str]) -> None:
        """``names``: the requests that the scheduler works on."""
        is_poisoned = any(self.world.poisons.get(name) == place for name in names)
        if is_poisoned or self.world.hangs(self.channel.group, place):
            self.world.hung.append(self.channel.group)
        while (is_poisoned or self.world.hangs(self.channel.group, place)) and not self.channel.closed:
            await asyncio.sleep(0.05)

    async def run(self) -> None:
        while not self.channel.closed:
            messages, self._inbox = self._inbox, []
            if names := [each.rid.split("~")[0] for each in messages if isinstance(each, TokenizedGenerateReqInput)]:
                self._beat("rank0", Phase.FORWARD, 0.0, False, self._times.scheduling_s, True)
                await self._pass_through("scheduling", names)
            for message in messages:
                super().receive(message)
            if self._probe and len(self.running) < self.engine.places:
                self._probe = "computed"
            admitted = self._admit()
            self._report(admitted)
            if self.running:
                await self._forward(admitted)
            else:
                self._beat("rank0", Phase.IDLE)
                await self._pass_through("idle", [])
                await asyncio.sleep(0.05)

    async def _forward(self, admitted: list[Job]) -> None:
        batch, kind = admitted or [*self.running], "prefill" if admitted else "decode"
        cached = [min(self._cached.get(job.name, 0), job.context - 1) for job in batch]
        new = [job.context - each for job, each in zip(batch, cached, strict=True)]
        for job in admitted:
            if not self.world.is_external:
                self.channel.put(StartedReqOutput(rid=job.rid, recomputed_tokens=0))
            job.retracted_stain = True
        has_media = any(job.name in self.world.with_media for job in admitted)
        prefill = Prefill.of(cached, new) if admitted else None
        context = max(job.context for job in batch)
        self._times.on_launch(None if has_media else kind, sum(new), context, self.world.loop.now, prefill)
        self._beat("rank0", Phase.FORWARD, self._times.usual_s, False, self._times.expected_s)
        await self._pass_through(kind, [job.name for job in batch])
        await asyncio.sleep(PACE.pass_s(zip(cached, new, strict=True)))
        self._times.on_result(self.world.loop.now)
        for job, tokens in zip(batch, new, strict=True):
            self._cached[job.name] = job.context
            if admitted and job.generated:
                self.world.recomputed[self.channel.group] += tokens
        self._undelivered.append(str_batch(*map(self._decode, batch)))

    async def detokenize(self) -> None:
        while not self.channel.closed:
            self._beat("detokenizer", Phase.DETOKENIZE if self._undelivered else Phase.LISTENING)
            await self._pass_through("detokenizer", [])
            while self._undelivered:
                self._outputs += 1
                self.channel.put(self._undelivered.pop(0))
            if self._probe == "computed":
                self._outputs, self._probe = self._outputs + 1, ""
            await asyncio.sleep(0.05)

    async def be_monitored(self) -> None:
        channel = self.channel
        while not channel.closed:
            await asyncio.sleep(HEALTHY_POLL_INTERVAL_S)
            channel.lifecycle.watch.on_report()
            seen = Observation(dict(self._beats))
            self.world.report(self.world.table.on_observation(channel.group, channel.epoch, seen, self.world.loop.now))

    async def be_watched(self) -> None:
        """What `WorkerMonitor.watch_for_stalls` does."""
        world, lifecycle = self.world, self.channel.lifecycle
        watch, loads, polled_at = StallWatch(CHUNK_TOKENS, world.loop.now), [], -math.inf
        while not self.channel.closed:
            await asyncio.sleep(LOOK_INTERVAL_S)
            if (now := world.loop.now) - polled_at >= REPORT_INTERVAL_S:
                loads, polled_at = [self._load], now
            ours = [each.entry for each in world.actor.dispatcher.requests_on(lifecycle.group, lifecycle.epoch)]
            prompts = {entry.rid: entry.context_tokens for entry in ours if not entry.had_token}
            has_streams, has_media = len(prompts) < len(ours), not world.with_media.isdisjoint(prompts)
            seen = WorkerLook(self._outputs, loads, has_streams, prompts, has_media, False, bool(self._probe), TOKEN_S)
            watch.look(seen._replace(has_requests=bool(ours)), now)
            self._probe = (self._probe or "sent") if watch.needs_probe else ""
            lifecycle.watch.quiet.note(watch.quiet_s, now)
            lifecycle.watch.stall = watch.stall
            lifecycle.watch.suspicions = (Suspicion("stalled"),) if lifecycle.is_stalled else ()
            world.report(world.table._suspicion_event(lifecycle.known))
            if watch.quiet_s >= world.actor.dispatcher.args.hang_timeout:  # the verdict of `WorkerSilence`
                loss = Loss("hang", "silent", now - watch.quiet_s, now - watch.quiet_s + MAX_POLL_GAP_S)
                world.report(world.table.ends(lifecycle.known, lifecycle.epoch, loss, now))


class StallWorld(LoadWorld):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.actor.groups.shadow_holder = lambda group: None  # a migrated stream recomputes its KV
        self.table = GroupMembership(args)
        self.table.groups = dict(enumerate(self.known))
        #: where each group hangs, and until when
        self._hangs: dict[int, tuple[Place, float]] = {}
        #: where each of these requests hangs any group
        self.poisons: dict[str, Place] = {}
        self.with_media: set[str] = set()
        #: the groups in the order in which they began to hang, and when each was declared lost
        self.hung: list[int] = []
        self.lost_at: list[float] = []
        #: the tokens of resumed streams that each group has prefilled
        self.recomputed: Counter[int] = Counter()
        #: each client's longest wait for a token, and when it last got one
        self._longest_wait_s: defaultdict[str, float] = defaultdict(float)
        self._waits_since: dict[str, float] = {}

    def opened(self, channel: FakeChannel) -> None:
        scheduler = self.schedulers[channel.group] = HangingScheduler(self, channel, self.engines[channel.group])
        watches = [scheduler.be_polled, scheduler.be_watched] if self.is_external else [scheduler.be_monitored]
        for task in (scheduler.run, scheduler.detokenize, *watches):
            self.actor.spawn(task())

    def check_start(self, scheduler: Scheduler, job: Job) -> None:
        """The rules of `load_world` do not hold for a scheduler that hangs."""

    def report(self, events: list[Event]) -> None:
        for event in events:
            self.actor.on_event(event)
            if isinstance(event, GroupLost):
                self.lost_at.append(self.loop.now)
                self._hangs.pop(event.group, None)
                self.loop.call_later(RESTART_S, self.start, event.group)

    def hang(self, group: int, place: Place, seconds: float = math.inf) -> None:
        self._hangs[group] = place, self.loop.now + seconds

    def hangs(self, group: int, place: Place) -> bool:
        planted, ends_at = self._hangs.get(group, (None, 0.0))
        return planted == place and self.loop.now < ends_at

    # ---- the clients' side ---------------------------------------------------------------------------------------

    def ask_on(self, group: int | None, tokens: int, prompt: int = 100) -> str:
        """A request with a prompt of its own. ``group``: None to leave that to the frontend."""
        others = [each.lifecycle for each in self.known if group not in (None, each.id) and each.lifecycle.serves]
        for lifecycle in others:
            lifecycle.leave_rotation()
        rid = self.ask(tokens, [10 + len(self.wanted)] * prompt)
        for lifecycle in others:
            lifecycle.serve()
        self._waits_since[rid] = self.loop.now
        return rid

    async def streams(self, each: int, tokens: int = 600, prompt: int = 100) -> list[str]:
        """Begin so many streams on each group. Their waits count from the time at which all have tokens."""
        rids = [self.ask_on(group, tokens + 7 * n, prompt) for n in range(each) for group in range(len(self.known))]
        while not all(rid in self.text for rid in rids):
            await asyncio.sleep(0.1)
        await asyncio.sleep(2 + self.random.random())
        self._longest_wait_s.clear()
        return rids

    async def arrivals(self, seconds: float, tokens: int = 20) -> list[str]:
        """Two requests a second."""
        rids = []
        for _ in range(int(2 * seconds)):
            rids.append(self.ask_on(None, tokens))
            await asyncio.sleep(0.5)
        return rids

    async def deliver(self, batch: Any) -> None:
        for rid, text in zip(batch.rids, batch.output_strs, strict=True):
            if rid in self.wanted:  # the row of a fenced attempt has its wire id, which SGLang does not know
                self._longest_wait_s[rid] = self.longest_wait_s([rid])
                self._waits_since[rid] = self.loop.now
                self.text[rid] = self.text.get(rid, "") + text

    def longest_wait_s(self, rids: list[str]) -> float:
        waiting = [rid for rid in rids if rid in self.actor.dispatcher.in_flight]
        return max(
            [*(self._longest_wait_s[rid] for rid in rids), *(self.loop.now - self._waits_since[rid] for rid in waiting)]
        )

    def moved(self) -> int:
        return sum(record["redirected"] for record in self.actor.events.history())


def play_stalls(
    script: Callable[[StallWorld], Coroutine[Any, Any, None]],
    is_external: bool = False,
    places: int = 64,
    groups: int = 2,
    seed: int = 0,
) -> None:
    async def main(w: StallWorld) -> None:
        w.random.seed(seed)
        w.is_external, w.engines = is_external, [Engine(places)] * groups
        for group in range(groups):
            w.start(group, hardware=f"A10 {group}")
            await asyncio.sleep(w.random.random())
        await asyncio.sleep(1)
        await script(w)

    with patch.dict(os.environ):
        os.environ.pop(NO_SLOW_DETECTION_ENVIRONMENT, None)
        play(main, KevlarArgs(worker_groups=groups), StallWorld)
