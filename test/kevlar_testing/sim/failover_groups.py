"""Simulated worker groups that generate the tokens of a known oracle, and fail as real groups do."""

from __future__ import annotations

import zlib
from collections import deque
from dataclasses import dataclass, field
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    BatchStrOutput,
    FakeChannel,
    str_batch,
    tokens_of,
)
from kevlar_testing.sim.failover_weights import Roll, Rolled
from sglang_kevlar.core.causes import Suspicion
from sglang_kevlar.core.group_messages import GroupReportMessage, ProcessRef
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.membership import GroupSuspect, GroupTrusted
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, ShadowPlanReq
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.worker.messages import QueueReportOutput, ResumedGenerateReqInput, StartedReqOutput

if TYPE_CHECKING:
    from kevlar_testing.sim.failover_streams import Stream
    from kevlar_testing.sim.failover_world import Sim

CAPACITY = 300
BASE = 1 << 20
MAKER = 1 << 12


def oracle(rid: str, k: int) -> int:
    """Token ``k`` of the response to ``rid``."""
    return zlib.crc32(f"{rid}/{k}".encode()) % BASE


def text_of(tokens: list[int]) -> str:
    return "".join([f"{token % BASE:x}," for token in tokens])


@dataclass
class Client:
    rid: str
    max_new: int
    continuable: bool
    poison: bool
    answer: list[int]  # the oracle's complete response
    #: when the request last got a token or was dispatched to a group
    moved_at: float
    outcome: RequestOutcome | None = None
    #: its HTTP response, if the request is eligible for the fast path
    stream: Stream | None = None
    tokens: list[int] = field(default_factory=list)
    text: str = ""
    end: str | None = None
    aborted: bool = False
    #: shared by all requests of a batch
    call: Call | None = None
    #: the number of rolling weight updates when it began
    updates: int = 0
    weights: set[int] = field(default_factory=set)
    answer_text: str = field(init=False)
    #: the text length of the first n tokens, indexed by n
    lengths: list[int] = field(init=False)

    def __post_init__(self) -> None:
        self.answer_text = text_of(self.answer)
        self.lengths = [0, *accumulate(len(text_of([token])) for token in self.answer)]


@dataclass
class Run:
    """A request on a simulated group."""

    wire: str
    client: Client
    position: int
    text_sent: int = 0  # characters, from the first token on


@dataclass
class Reader:
    """What the router's channel (`router.token_mode.resume.channel`) keeps of one attempt's response."""

    #: tokens read so far, including those that the attempt resumed from
    position: int
    #: cached as in the real channel, so it outlives the attempt's fence
    line: FastPathWriter | None = None


class SimGroup:
    def __init__(self, sim: Sim, group: int, external: bool = False) -> None:
        """``external``: outputs arrive as from an external worker, whose channel tries the fast path itself."""
        self.sim, self.id, self.external = sim, group, external
        self.epoch = 0
        self.phase = "down"
        self.clear()
        self.wait = 1

    def clear(self) -> None:
        self.runs: dict[str, Run] = {}
        #: requests without a place, with the weights that each expects and the time of its arrival
        self.queue: list[tuple[Any, str, float]] = []
        self.reported: set[str] = set()
        self.readers: dict[str, Reader] = {}
        self.input: deque[tuple[Any, str]] = deque()
        self.output: deque[tuple[float, Any]] = deque()
        self.weights = 0
        self.hung = 0  # remaining steps of a hang; 0 if the group is not hung
        #: remaining steps of a one-way partition: towards the group (deaf), and towards the frontend (mute)
        self.deaf = self.mute = 0
        #: remaining steps in which the group generates no token
        self.slow = 0
        self.channel: FakeChannel | None = None
        self.suspect = False
        self.plan: ShadowPlanReq | None = None

    @property
    def maker(self) -> int:
        return self.id * 1024 + self.epoch

    def report(self, phase: str) -> None:
        members = [] if phase == "down" else [ProcessRef("rank0", 2, self.epoch)]
        report = GroupReportMessage(
            group=self.id, epoch=self.epoch, phase=phase, supervisor=ProcessRef("supervisor", 1, 1), members=members,
            init_info={
                "max_total_num_tokens": self.sim.capacity, "request_places": self.sim.places,
                "kv_reuse_tokens": {"kv-replication": self.sim.capacity} if self.sim.replicates else {},
            },
            cause="sim",
        )  # fmt: skip
        self.sim.dispatch(self.sim.membership.on_report(report, self.sim.loop.now))

    def step(self) -> None:
        chance, should_inject = self.sim.faults.chance, self.sim.faults.should_inject
        if self.phase != "ready":
            self.wait -= 1
            if self.wait <= 0 and self.phase == "down":
                self.clear()
                self.epoch += 1
                self.phase, self.wait = "starting", self.sim.random.randrange(1, 8)
                self.report("starting")
            elif self.phase == "starting" and should_inject("crash while starting", 0.02):
                self.sim.die(self)
            elif self.wait <= 0:
                self.phase = "ready"
                self.report("ready")
            return
        if self.hung:
            self.hung -= 1
            if not self.hung and self.sim.faults.event("hang found", 0.7):
                self.sim.lose(self, "hang")
        else:
            if self.deaf:
                self.deaf -= 1
            else:
                self.read()
            self.start_queued()
            if self.phase == "ready":
                self.generate()
        self.slow = max(0, self.slow - 1)
        if self.mute:
            self.mute -= 1
        else:
            self.arrive()
        change = self.suspect != bool(self.hung) and chance(0.5)
        if self.phase == "ready" and (change or should_inject("false suspicion", 0.01)):
            self.suspect = not self.suspect
            self.sim.membership.groups[self.id].lifecycle.watch.adopt([Suspicion("sim")] if self.suspect else [])
            event = GroupSuspect(self.id, self.epoch, "sim") if self.suspect else GroupTrusted(self.id, self.epoch)
            self.sim.dispatch([event])

    def read(self) -> None:
        while self.input and self.phase == "ready":
            message, weights = self.input.popleft()
            self.sim.count += 1
            if isinstance(message, AbortReq):
                for run in [r for r in self.runs.values() if message.abort_all or r.wire.startswith(message.rid)]:
                    del self.runs[run.wire]
                    self.send(AbortReq(rid=run.wire))
                for queued in [each for each in self.queue if message.abort_all or each[0].rid.startswith(message.rid)]:
                    self.queue.remove(queued)
                    self.send(AbortReq(rid=queued[0].rid))
            elif isinstance(message, CopyKvEarlyReq):
                lacks = self.sim.faults.should_inject("KV cannot be copied", 0.1)
                self.send(CopiedKvOutput(rid=message.rid, missing=1000 * lacks))
            elif isinstance(message, tuple):
                while self.queue:  # an update waits for the requests before it
                    self.take(*self.queue.pop(0)[:2])
                self.weights = message[1]
            elif isinstance(message, Roll):
                assert not self.runs, f"group {self.id} gets other weights while it runs {list(self.runs)}"
                loads = not self.sim.faults.should_inject("weights cannot be loaded", 0.1)
                self.weights = message.weights if loads else self.weights
                self.send(Rolled(loads))
            elif isinstance(message, ShadowPlanReq):
                assert message.content in ("", str(self.weights)), f"group {self.id} is told of other weights"
                assert message.target is None or message.target.name != str(self.id)
                self.plan = message
            elif self.sim.places:
                self.queue.append((message, weights, self.sim.loop.now))
            else:
                self.take(message, weights)

    def start_queued(self) -> None:
        """As in our scheduler, resumed requests are at the front."""
        self.queue.sort(key=lambda queued: not isinstance(queued[0], ResumedGenerateReqInput))
        while self.queue and len(self.runs) < self.sim.places:
            self.take(*self.queue.pop(0)[:2])
        before, self.reported = self.reported, {message.rid for message, *_ in self.queue}
        if before != self.reported:
            added, removed = sorted(self.reported - before), sorted(before - self.reported)
            rank = RankReport(len(self.runs), len(self.queue), None)
            self.send(QueueReportOutput(dp_rank=0, rank=rank, added=added, removed=removed))

    def take(self, message: Any, weights: str) -> None:
        assert str(self.weights) == weights, f"group {self.id} serves {self.weights}, a request expects {weights}"
        client = self.sim.client_of(message.rid)
        run = Run(message.rid, client, 0)
        if isinstance(message, ResumedGenerateReqInput):
            assert message.resume is not None
            made_under = {token // BASE // MAKER for token in message.resume.output_ids}
            assert made_under == {self.weights}, f"{message.rid} continues across weights"
            assert client.continuable
            run.position = len(message.resume.output_ids)
        self.readers[run.wire] = Reader(run.position)
        self.send(StartedReqOutput(rid=message.rid, recomputed_tokens=run.position))
        if client.poison or (run.position and self.sim.faults.should_inject("crash while resuming", 0.03)):
            self.sim.die(self)
        else:
            self.runs[run.wire] = run

    def generate(self) -> None:
        rows = []
        for run in list(self.runs.values()):
            if self.slow or self.sim.faults.chance(self.sim.idle_share):
                continue
            first = run.position
            run.position = min(run.client.max_new, first + self.sim.random.randrange(1, 4))
            done = run.position == run.client.max_new
            # A detokenizer starts at the first token that it saw of a request, and holds back incomplete text.
            length = run.client.lengths[run.position]
            until = length if done else length - self.sim.random.randrange(3)
            chunk = run.client.answer_text[run.text_sent : until]
            run.text_sent = max(run.text_sent, until)
            made = (self.weights * MAKER + self.maker) * BASE
            tokens = [made + token for token in run.client.answer[first : run.position]]
            reason: dict[str, Any] | None = {"type": "length"} if done else None
            if reason is None and self.sim.faults.should_inject("internal error", 0.001):
                reason = {"type": "abort", "status_code": 500, "message": "internal"}
            if reason is not None:
                del self.runs[run.wire]
            rows.append((run.wire, tokens, chunk, reason))
        if rows:
            self.send(str_batch(*rows))

    def send(self, message: Any) -> None:
        late = 0.0
        if self.sim.faults.should_inject("output delayed", 0.4):
            late = self.sim.random.choice([0.01, 0.2, 0.2, 1.0])
        self.output.append((self.sim.loop.now + late, message))

    def arrive(self) -> None:
        while self.channel is not None and self.output and self.output[0][0] <= self.sim.loop.now:
            message = self.output.popleft()[1]
            self.sim.count += 1
            if self.external and isinstance(message, BatchStrOutput) and not self.channel.closed:
                message = self.try_fast_path(self.channel, message)
                if message is None:
                    continue
            if isinstance(message, BatchStrOutput) and self.sim.faults.chance(0.05):
                self.sim.stray.append((list(message.rids), message))
            self.channel.put(message)

    def try_fast_path(self, channel: FakeChannel, batch: BatchStrOutput) -> BatchStrOutput | None:
        """Offer each row to the fast path without the actor's lock, as the router's channel does. Returns the rest."""
        rest = []
        for row in zip(batch.rids, tokens_of(batch), batch.output_strs, batch.finished_reasons, strict=True):
            wire, tokens, text, reason = row
            reader = self.readers[wire]
            reader.line = reader.line or self.sim.failover.token_sink(channel, wire)
            if reason is not None or reader.line is None or not reader.line.write(text, tokens, reader.position):
                rest.append(row)
            reader.position += len(tokens)
        return str_batch(*rest) if rest else None

    def end_epoch(self) -> None:
        """The processes have exited. Only some of the messages that they had sent arrive."""
        arrived = self.sim.random.randrange(len(self.output) + 1)
        self.sim.faults.counts["output lost at a death"] += len(self.output) - arrived
        for _ in range(arrived):
            if self.channel is not None:
                self.channel.put(self.output.popleft()[1])
        self.clear()
        self.phase, self.wait = "down", self.sim.random.randrange(1, 12)
