"""The frontend's actor with in-memory channels, virtual time, and groups that act only when the test says so."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from typing import Any

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    BatchStrOutput,
    FakeChannel,
    FakeGroups,
    make_failover,
    plan,
    str_batch,
    tokenized,
)
from kevlar_testing.fakes.lifecycles import begin
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.membership import GroupLost, GroupReady, GroupSuspect, GroupTrusted
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.observability.events import FailoverEvents, Redirect
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.failover import ResponseSink
from sglang_kevlar.server.outcome import RequestOutcome

ARGS = KevlarArgs(worker_groups=2, hold_timeout=10.0, hold_queue=2)
LENGTH = {"type": "length"}


class World(ResponseSink):
    """Passive fake groups, and a record of what clients receive."""

    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        self.loop = loop
        self.killed: list[tuple[int, int, str]] = []
        #: groups, with their epochs, that failed a request which another group then served
        self.errors: list[tuple[int, int]] = []
        active = args.worker_groups - args.standby_groups
        self.known = [KnownGroup(i, "active" if i < active else "standby", args) for i in range(args.worker_groups)]
        self.inputs: dict[int, list[Any]] = {}
        self.plans: dict[int, list[ShadowPlanReq]] = {}
        self.batches: list[BatchStrOutput] = []
        self.text: dict[str, str] = {}
        self.aborted: list[AbortReq] = []
        self.replies: list[Any] = []
        #: when all KV was discarded
        self.discards: list[float] = []
        self.unprepared: str | None = None
        self.connects = True
        self.replicates = True
        #: whether SGLang's KV transfer copies KV from the first group to the others
        self.transfers = False
        self.hook: Callable[[], None] | None = None
        self.serving: dict[int, bool] = {}
        metrics = NoMetrics()
        metrics.group = lambda group, *, ready, epoch: self.serving.update({group: ready})  # type: ignore[method-assign]
        self.groups = FakeGroups(
            self,
            args,
            kill=self.kill,
            internal_error=lambda group, epoch, fingerprint: self.errors.append((group, epoch)),
        )
        self.actor = make_failover(
            clients=self, groups=self.groups, plan=plan(args), paths=Paths("run"),
            incarnation="i", events=FailoverEvents(metrics, wall_clock=loop.time), metrics=metrics,
        )  # fmt: skip

    def channel(self, group: int, epoch: int, name: str) -> str:
        return f"{group} {epoch} {name}"

    def opened(self, channel: FakeChannel) -> None:
        self.inputs[channel.group] = []
        self.plans[channel.group] = []

    async def connected(self, channel: FakeChannel) -> bool:
        await asyncio.sleep(0.1)
        return self.connects

    def sent(self, channel: FakeChannel, message: Any) -> None:
        kind = self.plans if isinstance(message, ShadowPlanReq) else self.inputs
        kind[channel.group].append(message)

    async def prepare_group(self, channel: Any) -> str | None:
        await asyncio.sleep(0.1)
        channel.lifecycle.weights = self.actor.journal.weights
        return self.unprepared

    async def deliver(self, batch: Any) -> None:
        self.batches.append(batch)
        for rid, text in zip(batch.rids, batch.output_strs, strict=True):
            self.text[rid] = self.text.get(rid, "") + text
        await asyncio.sleep(0)
        if self.hook is not None:
            self.hook()

    def finish_aborted(self, abort: AbortReq) -> None:
        self.aborted.append(abort)

    def delivered_text(self, rid: str) -> str:
        return self.text.get(rid, "")

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        self.replies.append((group, epoch, reply))

    async def discard_kv(self) -> str | None:
        self.discards.append(self.loop.time())
        await asyncio.sleep(0.1)
        return None

    def group_lost(self, group: int, epoch: int) -> None:
        pass

    def on_migration_complete(self, rid: str, redirect: Redirect) -> None:
        pass

    # -- what tests do

    async def ready(
        self, *groups: int, epoch: int = 1, capacity: int = 10_000, places: int = 0, worn_s: float = 0.0, **more: object
    ) -> None:
        for group in groups:
            said: dict[str, object] = {"max_total_num_tokens": capacity, "request_places": places}
            said["kv_reuse_tokens"] = {"kv-replication": capacity} if self.replicates else {}
            if self.transfers:
                said["kv_source"] = "" if group else "host:1"
            ready = GroupReady(begin(self.known[group], epoch), InitInfo.read(said | more), worn_s=worn_s)
            ready.lifecycle.worn_until = self.loop.now + ready.worn_s
            self.actor.on_event(ready)
        await asyncio.sleep(0.5)

    def kill(self, group: int, epoch: int, cause: str) -> None:
        self.killed.append((group, epoch, cause))
        self.known[group].lifecycle.end(cause)

    def suspect(self, group: int, suspicion: Suspicion | None = None) -> None:
        lifecycle = self.known[group].lifecycle
        lifecycle.watch.adopt([suspicion or Suspicion("why")])
        self.actor.on_event(GroupSuspect(group, lifecycle.epoch, lifecycle.why_suspect, lifecycle.held_up))

    def trust(self, group: int) -> None:
        lifecycle = self.known[group].lifecycle
        lifecycle.watch.adopt(())
        self.actor.on_event(GroupTrusted(group, lifecycle.epoch))

    def drain(self, *groups: int, migrates_at: float = math.inf) -> None:
        """Mark exactly these groups as draining."""
        for known in self.known:
            known.drains = {"operator": migrates_at} if known.id in groups else {}

    def lose(self, group: int, epoch: int = 1, kind: Any = "exit") -> None:
        if self.known[group].epoch == epoch:
            self.known[group].lifecycle.end("cause")
        worn_s = self.known[group].lifecycle.worn_s(self.loop.now)
        facts = FailureFacts(was_reset=worn_s > 0, probation_s=worn_s)
        self.actor.on_event(GroupLost(group, epoch, "cause", kind, 0.0, facts=facts))

    def submit(self, rid: str = "a", prompt: int = 3, outcome: RequestOutcome | None = None, **fields: Any) -> None:
        self.actor.submit(tokenized(rid, [1] * prompt, **fields), outcome)

    def wire(self, rid: str = "a") -> str:
        return self.attempt(rid).wire_rid

    def attempt(self, rid: str = "a") -> Attempt:
        attempt = self.actor.dispatcher.in_flight[rid].entry.attempt
        assert attempt is not None
        return attempt

    async def output(self, group: int, *rows: Any) -> None:
        self.actor.groups.channels[group].put(str_batch(*rows))  # type: ignore[attr-defined]
        await asyncio.sleep(0.01)

    def requests(self, group: int) -> list[str]:
        return [message.rid for message in self.inputs[group] if not isinstance(message, AbortReq)]

    def refusals(self) -> dict[str, str]:
        return {abort.rid: abort.finished_reason["err_type"] for abort in self.aborted if abort.finished_reason}


def play(
    script: Callable[[World], Coroutine[Any, Any, None]], args: KevlarArgs = ARGS, kind: type[World] = World
) -> None:
    """Run ``script(world)`` beside the actor, then check the invariants of the idle state."""
    loop = VirtualLoop()

    async def main() -> None:
        world = kind(loop, args)
        running = loop.create_task(world.actor.run())
        try:
            await script(world)
        finally:
            if running.done():
                running.result()
        check_invariants(world.actor.journal)

    run_virtual(main(), loop)


def opened(world: World, name: str = "s", streaming: bool = False) -> int:
    """Open a session. Returns its group."""
    from sglang.srt.managers.io_struct import OpenSessionReqInput

    sessions = world.actor.sessions
    sessions.open(OpenSessionReqInput(capacity_of_str_len=100, session_id=name, streaming=streaming))
    (group,) = {group for group, sent in world.inputs.items() for one in sent if getattr(one, "session_id", "") == name}
    return group
