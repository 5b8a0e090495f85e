"""The frontend's actor among simulated worker groups and clients (`test_failover_sim`).

Groups generate the tokens of a known oracle. They crash, hang, restart, drain, get new weights and stop reading;
messages are delayed, and lost in a crash. Each token encodes the incarnation and the weights that produced it, so
everything that reaches a client can be checked. Time is virtual, and every choice derives from the seed.

Most single requests stream over a simulated HTTP connection and take the fast path (`failover_streams`).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Hashable
from functools import partial
from typing import Any
from unittest.mock import patch

from kevlar_testing.event_loops import VirtualLoop, run_virtual
from kevlar_testing.fakes.frontend_fakes import (
    AbortReq,
    BatchStrOutput,
    FakeChannel,
    FakeGroups,
    TokenizedGenerateReqInput,
    make_failover,
    plan,
    str_batch,
    tokenized,
    tokens_of,
)
from kevlar_testing.invariants import check_invariants
from kevlar_testing.sim.failover_groups import BASE, CAPACITY, MAKER, Client, SimGroup, oracle
from kevlar_testing.sim.failover_streams import ObservedFastPathWriter, ResponseState, Stream
from kevlar_testing.sim.failover_weights import Rolled, SimWeights
from kevlar_testing.sim.faults import Faults, known
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core import dispatcher as requests_module
from sglang_kevlar.core.admission import Held, HoldQueue
from sglang_kevlar.core.blame import SuspectState
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.membership import Event, GroupMembership
from sglang_kevlar.core.rebalance import MIN_WAIT_S
from sglang_kevlar.observability.events import FailoverEvents, Redirect
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server import output_processor as outputs_module
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.output_processor import SKIPPED_RID
from sglang_kevlar.server.response_sink import ResponseSink
from sglang_kevlar.upstream.adapter import outputs_api
from sglang_kevlar.worker.messages import ResumedGenerateReqInput

STEPS = 500
#: virtual seconds within which all requests must end once faults stop, beside the trials of suspects
QUIET = 60.0
#: for each held request, because suspects are tried one at a time
TRIAL_S = 1.0
#: virtual seconds within which a request migrates while a group serves and all groups respond
TIMEOUT_S = 5.0


def held_of(hold: HoldQueue, moved: bool) -> dict[str, Held]:
    """The held requests: the migrating ones, or the new ones."""
    return {held.rid: held for held in hold if held.is_new != moved}


class CheckedEvents(FailoverEvents):
    sim: Sim

    def dispatched(self, rid: str) -> None:
        actor = self.sim.failover
        # Each weight version has its own groups.
        requests = actor.dispatcher
        moved = held_of(requests.waiting, moved=True)
        alike = [held for held in moved if held != rid and self.weights(held) == self.weights(rid)]
        # A suspect has to wait for its trial, and delays no other request.
        waiting = [held for held in alike if self.sim.served(held) and held not in requests.trials]
        if requests.in_flight[rid].entry.moves:  # it has left a group's queue, so only streams go before it
            waiting = [held for held in waiting if not moved[held].is_unstarted]
        is_retry_of_suspect = bool(requests.in_flight[rid].entry.strikes)
        assert not waiting or is_retry_of_suspect, f"new request {rid} goes before redirected {waiting}"
        super().dispatched(rid)

    def moved(self, rid: str, **where: int) -> None:
        self.sim.coverage["moved stream" if self.sim.open[rid].tokens else "moved request"] += 1
        super().moved(rid, **where)

    def weights(self, rid: str) -> str:
        return self.sim.failover.dispatcher.eligibility.weights_for(self.sim.failover.dispatcher.in_flight[rid].entry)


class Sim(ResponseSink):
    """The world: groups, clients, and the frontend's surroundings (Host, monitor, channels)."""

    def __init__(
        self, seed: int, actor: type[SglangFailover] = SglangFailover, only: frozenset[str] | None = None
    ) -> None:
        self.faults = Faults(seed, only)
        self.random = self.faults.random
        self.loop = VirtualLoop()
        standbys = self.random.randrange(2)
        self.args = KevlarArgs(
            worker_groups=3, standby_groups=standbys, prefill_groups=int(seed % 4 == 3), hold_timeout=2.0, hold_queue=8
        )
        #: without replication, a handoff is recomputed, and goes to any decode group
        self.replicates = seed % 8 != 3
        self.membership = GroupMembership(self.args)
        self.known = self.membership.groups
        self.groups = [SimGroup(self, i, external=i < seed % 5) for i in range(3)]
        self.clients: dict[str, Client] = {}
        self.open: dict[str, Client] = {}
        #: HTTP responses that are not complete. A slow client's response outlives its request.
        self.streams: list[Stream] = []
        #: as in SGLang's tokenizer manager, for the requests that have a `Stream`
        self.rid_to_state: dict[str, ResponseState] = {}
        #: errors raised in tasks that the actor does not watch
        self.errors: list[BaseException] = []
        #: tokens by the path that they took: "endpoint", "fast" (from `OutputProcessor`) or "router" (from a channel)
        self.tokens_by_path: Counter[str] = Counter()
        #: how often the fast path met each situation that the tests require
        self.coverage: Counter[str] = Counter()
        #: incomplete batches, each with the number of its requests that are yet to be submitted
        self.batches: list[tuple[RequestOutcome, Call, int]] = []
        self.fenced: set[int] = set()
        #: when an operator last ended the draining of each group
        self.drained_until = [0.0] * len(self.groups)
        self.stray: list[tuple[list[str], BatchStrOutput]] = []
        self.nowhere: dict[str, Any] = {}
        #: the weight version for a group that starts now, and the newest version
        self.weights = self.newest = 0
        self.control = SimWeights(self)
        #: the number of rolling weight updates
        self.updates = 0
        #: since when no group has been slow to respond, and no clock has jumped
        self.well_since = self.served_since = self.loop.now
        #: the last time that a suspect request was held
        self.tried_at = 0.0
        #: the last time that no request was between the hold queue and a group
        self.given_out = self.loop.now
        self.count = 0
        self.trace: list[str] = []
        self.ends: dict[str, int] = {}
        self._actor = actor
        self.steps = STEPS
        #: of each group; with 0 places, a group runs all its requests at once
        self.capacity, self.places = CAPACITY, 0
        #: the share of its steps in which a running request gets no token
        self.idle_share = 0.3
        #: by wire id, since when a request is queued while another group could run it
        self.passed_over: dict[str, float] = {}
        #: seconds until the next step
        self.pause = 0.0

    # -- surroundings of the actor

    def channel(self, group: int, epoch: int, name: str) -> str:
        return f"{group} {epoch} {name}"

    def opened(self, channel: FakeChannel) -> None:
        group = self.groups[channel.group]
        if group.epoch == channel.epoch:
            group.channel = channel

    async def connected(self, channel: FakeChannel) -> bool:
        await asyncio.sleep(self.random.choice([0, 0.01, 0.1]))
        return not self.faults.should_inject("does not connect", 0.02)

    def sent(self, channel: FakeChannel, message: Any) -> None:
        group = self.groups[channel.group]
        if group.epoch != channel.epoch:
            return
        if (rid := getattr(message, "rid", None)) and "~" in rid and isinstance(message, TokenizedGenerateReqInput):
            self.client_of(rid).moved_at = self.loop.now
        if isinstance(message, ResumedGenerateReqInput):
            assert message.resume is not None
            client = self.client_of(message.rid)
            assert message.resume.output_ids.tolist() == client.tokens, (
                f"{client.rid} is not continued where its client is"
            )
        group.input.append((message, channel.lifecycle.weights))

    async def prepare_group(self, channel: FakeChannel) -> str | None:  # type: ignore[override]
        known = 0
        while known != (wanted := self.control.target()):
            known = wanted
            self.failover.groups.send(channel, ("weights", known))
            await asyncio.sleep(self.random.choice([0, 0, 0.1]))
        channel.lifecycle.weights = str(known)
        return "sim" if self.faults.should_inject("cannot be brought up to date", 0.02) else None

    async def deliver(self, batch: BatchStrOutput) -> None:  # type: ignore[override]
        for i, rid in enumerate(batch.rids):
            if rid == SKIPPED_RID:
                continue
            client = self.accept_output(rid, list(outputs_api.tokens(batch, i)), batch.output_strs[i], "endpoint")
            if client.stream is not None:
                client.stream.add_output(batch.output_strs[i], outputs_api.tokens(batch, i))
            reason = batch.finished_reasons[i]
            if reason is not None:
                if reason["type"] == "length":
                    assert len(client.tokens) == client.max_new, f"{rid} finished early"
                    assert client.text == client.answer_text, f"{rid}: text is missing"
                self.ended(client, reason["type"])
            if self.faults.chance(0.2):
                await asyncio.sleep(0)
                if self.faults.event("same id again", 0.1):  # a client that is done uses its id again at once
                    self.submit(next((c for c in self.clients.values() if c.end is not None), None))

    def accept_output(self, rid: str, tokens: list[int], text: str, path: str) -> Client:
        """Check and record an output that the frontend has committed to a client, on any path."""
        client = self.open.get(rid)
        assert client is not None, f"output for {rid}, which ended"
        makers = {token // BASE % MAKER for token in tokens}
        assert not makers & self.fenced, f"{rid} was given a token of a fenced attempt"
        have = len(client.tokens)
        client.tokens += tokens
        client.weights |= {token // BASE // MAKER for token in tokens}
        mixed = len(client.weights) > 1 and client.updates == self.updates
        assert not mixed, f"{rid} was made with weights {client.weights}"
        client.moved_at = self.loop.now
        client.text += text
        due = client.answer[have : have + len(tokens)]
        assert [token % BASE for token in tokens] == due, f"{rid}: other tokens"
        assert client.answer_text.startswith(client.text), f"{rid}: other text"
        self.tokens_by_path[path] += len(tokens)
        return client

    def finish_aborted(self, abort: AbortReq) -> None:
        client = self.open[abort.rid or ""]
        if client.stream is not None:
            client.stream.direct.close()  # as `OutputMixin.finish_aborted` does
            client.stream.add_output("", [])
        reason = (abort.finished_reason or {}).get("err_type")
        if reason == "weights":
            assert self.newest
        elif reason == "not_continuable":
            assert not client.continuable and client.tokens, f"{client.rid} is refused, and could go on"
        elif reason == "queue_full":
            assert not client.tokens
        elif reason is None:
            siblings = client.outcome is not None and client.outcome.failure is not None
            assert client.aborted or siblings, f"{client.rid} ends unasked"
        self.ended(client, reason or "aborted")

    def ended(self, client: Client, how: str) -> None:
        client.end = how
        self.ends[how] = self.ends.get(how, 0) + 1
        del self.open[client.rid]
        if client.stream is not None:
            self.rid_to_state.pop(client.rid).finished = True
        self.check_batch(client)
        parts = [*(other.call for other in self.open.values()), *(call for _, call, _ in self.batches)]
        if client.call is not None and not any(call is client.call for call in parts):
            self.failover.dispatcher.call_ended(client.call)

    def check_batch(self, client: Client) -> None:
        parts = [part for part in self.clients.values() if part.call is client.call]
        weights = set().union(*(part.weights for part in parts))
        stopped = any(part.updates != self.updates for part in parts)
        assert len(weights) <= 1 or stopped, f"parts of a batch have weights {weights}"

    def delivered_text(self, rid: str) -> str:
        state = self.rid_to_state.get(rid)
        return self.open[rid].text if state is None else state.text

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        assert isinstance(reply, Rolled), f"nobody asked for {reply}"
        self.control.answer(group, epoch, reply)

    def on_migration_complete(self, rid: str, redirect: Redirect) -> None:
        assert redirect.stall_s >= 0
        stays = (redirect.from_group, redirect.from_epoch) == (redirect.to_group, redirect.to_epoch)
        # A group gets its own requests back if its drain ends, or if it is the last group left and was due for a weight
        # update.
        drained = self.drained_until[redirect.from_group] < self.loop.now - redirect.stall_s
        assert not (stays and drained and self.control.driver is None), f"{rid} is moved to where it was"

    def group_lost(self, group: int, epoch: int) -> None:
        self.fenced.add(group * 1024 + epoch)
        self.control.group_lost(group, epoch)

    def dispatch(self, events: list[Event]) -> None:
        for event in events:
            self.trace.append(f"{self.loop.now:10.2f} {event}")
            self.failover.on_event(event)
            group = self.groups[event.group]
            if isinstance(event, KillGroupMessage) and group.epoch == event.epoch and group.phase != "down":
                group.end_epoch()

    def kill(self, group: int, epoch: int, cause: str) -> None:
        self.dispatch(self.membership.declare_lost(group, epoch, cause, self.loop.now, kind="unfit"))

    def lose(self, group: SimGroup, kind: Any) -> None:
        planned = kind == "operator"
        now = self.loop.now
        self.dispatch(self.membership.declare_lost(group.id, group.epoch, "sim", now, kind=kind, planned=planned))

    def die(self, group: SimGroup) -> None:
        epoch = group.epoch
        group.end_epoch()
        self.dispatch(self.membership.on_process_exit(group.id, epoch, "rank0", self.loop.now))

    # -- load and faults

    def client_of(self, wire: str) -> Client:
        return self.clients[wire.split("~")[0]]

    def served(self, rid: str) -> bool:
        requests = self.failover.dispatcher
        return requests.eligibility.is_served(requests.in_flight[rid])

    def submit(
        self, again: Client | None = None, outcome: RequestOutcome | None = None, call: Call | None = None
    ) -> None:
        rid = again.rid if again is not None else f"r{len(self.clients)}"
        if rid in self.open:
            return
        max_new = self.random.randrange(1, 40)
        poison = not self.faults.over and self.faults.chance(0.01)
        answer = [oracle(rid, k) for k in range(max_new)]
        client = Client(rid, max_new, self.faults.chance(0.9), poison, answer, self.loop.now)
        if outcome is None and self.faults.event("stream", 0.8):
            client.stream = Stream(self, client)
            self.streams.append(client.stream)
            self.rid_to_state[rid] = client.stream.state
            outcome = RequestOutcome(fast_path=client.stream.direct)
        client.outcome = outcome
        client.call = call or Call()
        client.updates = self.updates
        prompt = [self.random.randrange(3)] * self.random.choice([1, 10, 70, 130])
        hidden = {} if client.continuable else {"return_hidden_states": True}
        self.clients[rid] = self.open[rid] = client
        self.failover.submit(tokenized(rid, prompt, max_new, **hidden), outcome, call=client.call)

    def inject_faults(self) -> None:
        for group in self.groups:
            self.strike_group(group)
        should_inject = self.should_inject
        if should_inject("all groups die", 0.001):
            for other in [group for group in self.groups if group.phase != "down"]:
                self.die(other)
            for other in self.groups:
                other.wait = self.random.randrange(100, 200)
        if self.control.rolling is None and should_inject("weight update", 0.004):
            self.weights = self.newest = self.newest + 1
            self.updates += 1
            up_to_date = [c for c in self.failover.groups.channels.values() if c.lifecycle.is_up_to_date]
            self.failover.groups.set_weights(up_to_date, "")
            for channel in up_to_date:
                self.failover.groups.send(channel, ("weights", self.weights))
            self.failover.journal.weights = str(self.weights)
            self.failover.groups.set_weights(up_to_date, str(self.weights))
        if self.control.rolling is None and should_inject("weights group by group", 0.006):
            self.control.start(self.random.choice([0.5, 5.0, 50.0]))
        if should_inject("clock jumps", 0.01):
            self.loop.now += self.random.choice([0.5, 3.0, 100.0])
            self.well_since = self.tried_at = self.loop.now  # the actor has not polled since
        if self.open and should_inject("abort", 0.03):
            self.abort(self.random.choice(list(self.open.values())))
        if should_inject("abort of all", 0.002):
            for client in self.open.values():
                client.aborted = True
            self.failover.abort(AbortReq(abort_all=True))
        if self.stray:
            self.inject()

    def strike_group(self, group: SimGroup) -> None:
        should_inject, draw = self.should_inject, self.random
        ready = group.phase == "ready"
        if group.phase != "down" and should_inject("crash", 0.005, group):
            self.die(group)
        elif ready and should_inject("supervisor reports a crash first", 0.002, group):
            group.end_epoch()
            group.report("down")
        elif ready and should_inject("restart by the operator", 0.002, group):
            self.membership.groups[group.id].drains.clear()
            self.lose(group, "operator")
        elif ready and should_inject("hang", 0.004, group):
            group.hung = draw.randrange(2, 12)
        elif ready and should_inject("slow", 0.03, group):
            group.slow = draw.randrange(2, 12)
        elif ready and should_inject("partition towards the group", 0.005, group):
            group.deaf = draw.randrange(2, 20)
        elif ready and should_inject("partition towards the frontend", 0.005, group):
            group.mute = draw.randrange(2, 20)
        elif group.channel is not None and should_inject("input full", 0.001, group):
            group.channel.full = True
        if self.control.rolling is None and should_inject("drain", 0.002, group):
            self.drain(group, not self.membership.groups[group.id].drains)
            self.failover.route()

    def drain(self, group: SimGroup, draining: bool) -> None:
        known = self.membership.groups[group.id]
        if known.drains and not draining:
            self.drained_until[group.id] = self.loop.now
        known.drains = {"operator": self.loop.now + self.random.randrange(10)} if draining else {}

    def should_inject(self, kind: str, probability: float, group: SimGroup | None = None) -> bool:
        struck = self.faults.should_inject(kind, probability)
        if struck:
            self.trace.append(f"{self.loop.now:10.2f} {kind} {'' if group is None else group.id}")
        return struck

    def step(self) -> None:
        self.faults.next_step()
        self.pause = self.random.choice([0, 0, 0, 0.01, 0.1])
        self.count += 1
        if self.faults.event("request", 0.3):
            self.submit()
        if self.faults.event("batch", 0.03):
            self.batches.append((RequestOutcome(), Call(), 3))
        for outcome, call, left in [self.batches.pop(0) for _ in self.batches]:
            # As in SGLang: not all at once, and no more after an error.
            if outcome.failure is None and self.faults.chance(0.5):
                left -= 1
                self.submit(outcome=outcome, call=call)
            if left and outcome.failure is None:
                self.batches.append((outcome, call, left))
            elif not any(client.call is call for client in self.open.values()):
                self.failover.dispatcher.call_ended(call)
        if not self.faults.over:
            self.inject_faults()
        if any(group.hung or group.deaf or group.mute for group in self.groups):
            self.well_since = self.loop.now
        for stream in self.streams:
            stream.step()
        for group in self.groups:
            group.step()

    def abort(self, client: Client) -> None:
        client.aborted = True
        self.failover.abort(AbortReq(rid=client.rid))

    def inject(self) -> None:
        """Replay an old output on any channel, as if two incarnations shared a socket."""
        rids, message = self.random.choice(self.stray)
        live = {
            request.entry.attempt.wire_rid
            for request in self.failover.dispatcher.in_flight.values()
            if request.entry.attempt
        }
        channels = [channel for channel in self.failover.groups.channels.values() if channel.lifecycle.is_up_to_date]
        if channels and not live & set(rids) and self.should_inject("output of a fenced attempt", 0.1):
            rows = zip(rids, tokens_of(message), message.output_strs, message.finished_reasons, strict=True)
            self.random.choice(channels).put(str_batch(*[(r, list(ids), s, f) for r, ids, s, f in rows]))

    # -- invariants

    def check(self) -> None:
        actor = self.failover
        check_invariants(actor.journal)
        now = self.loop.now
        per_group: dict[tuple[int, int], int] = {}
        nowhere: dict[str, Any] = {}
        for rid, request in actor.dispatcher.in_flight.items():
            assert rid in self.open or request.ended, f"{rid} is in flight, and its client has gone"
            attempt = request.entry.attempt
            held = rid in actor.dispatcher.waiting
            assert not (held and attempt), f"{rid} is held and runs"
            if attempt is not None:
                key = (attempt.group, attempt.epoch)
                per_group[key] = per_group.get(key, 0) + 1
                assert key[0] in actor.groups.channels and actor.groups.channels[key[0]].epoch == key[1], (
                    f"{rid} runs nowhere"
                )
            else:
                if not held and not request.abort_requested:
                    nowhere[rid] = request  # allowed for one step: a rejection follows a moment later
        # A client may have used its id again.
        forgotten = [rid for rid, request in nowhere.items() if self.nowhere.get(rid) is request]
        assert not forgotten, f"{forgotten} are forgotten"
        self.nowhere = nowhere
        assert self.open.keys() <= actor.dispatcher.in_flight.keys(), "a client waits for a request that nobody has"
        for group, load in actor.groups.router._loads.items():
            assert load.requests == per_group.get((group, load.lifecycle.epoch), 0), f"group {group} has another load"
        new, moved = (held_of(actor.dispatcher.waiting, moved) for moved in (False, True))
        assert len(new) <= self.args.hold_queue, "too many wait"
        for held_request in [*new.values(), *moved.values()]:
            # Waiting for a trial does not count.
            late = max(held_request.deadline, self.tried_at + self.args.hold_timeout, self.well_since) <= now - 1
            assert not late, f"{held_request.rid} is held beyond its time"
        self.check_bounds(now)
        if not actor.dispatcher._pumping:
            self.given_out = now
        elif self.well_since <= now - 1:
            assert self.given_out > now - 1, "some were given out, and then no more"
        if len(actor.dispatcher.trials) or actor.dispatcher.trials.closed_group is not None:
            self.tried_at = now
        # After a crash some requests wait for their trial. The actor checks the trial's deadline four times a second.
        if actor.groups.router.groups and not actor.dispatcher._pumping and now - self.tried_at > 0.5:
            waiting = [rid for rid in moved if self.served(rid)]
            assert not waiting, f"redirected {waiting} wait while a group serves"
            if self.control.rolling is None:
                assert not new, "a request waits while a group serves"
        self.check_queues(now)

    def check_queues(self, now: float) -> None:
        """No request waits while a group could run it. This looks at the groups, and not at what the actor knows."""
        serving, requests = self.failover.groups.router.groups, self.failover.dispatcher
        groups = [group for group in self.groups if group.id in serving]
        idle = [group for group in groups if len(group.runs) + len(group.queue) + len(group.input) < self.places]
        before, self.passed_over = self.passed_over, {}
        if not idle or self.control.rolling is not None or now - max(self.well_since, self.tried_at) < 1:
            return
        for wire in (message.rid for group in groups for message, *_ in group.queue):
            entry = self.failover.journal.running(wire)
            request = None if entry is None else requests.in_flight[entry.rid]
            if (
                request is not None
                and request.retry is None
                and requests.detector.standing(request) is SuspectState.FREE
            ):
                since = self.passed_over[wire] = before.get(wire, now)
                # Outputs are delayed by up to a second, so the actor learns late of a free place.
                assert now - since < 1.5 + MIN_WAIT_S * 2**entry.moves, f"{entry.rid} is queued beside a free place"

    def check_bounds(self, now: float) -> None:
        actor = self.failover
        assert len(actor.dispatcher.waiting) <= len(actor.dispatcher.in_flight) == len(actor.journal)
        assert actor.dispatcher.redirected <= actor.dispatcher.in_flight.keys()
        # Tasks of channels that were just closed may still be finishing.
        assert len(actor._tasks) <= 20 * len(self.groups), "tasks pile up"
        assert actor._inbox.qsize() <= 100, "events pile up"
        if self.control.rolling is not None or self.places:
            # Some wait for a place, or for a group with the old weights; `quiet` checks that none waits for ever.
            self.served_since = now
        elif actor.groups.router.groups:
            since = max(self.well_since, self.served_since)
            for client in self.open.values():
                if client.rid in actor.dispatcher.trials:  # `quiet` checks that no suspect waits for ever
                    client.moved_at = now
                assert now - max(since, client.moved_at) < TIMEOUT_S, f"{client.rid}: nothing happens"
        else:
            self.served_since = now

    async def main(self) -> None:
        events = CheckedEvents(NoMetrics(), wall_clock=self.loop.time)
        events.sim = self
        groups = FakeGroups(self, self.args, self.kill, self.internal_error)
        self.failover = make_failover(
            clients=self, groups=groups, plan=plan(self.args), paths=Paths("run"), incarnation="i", events=events,
            metrics=NoMetrics(), kind=self._actor,
        )  # fmt: skip
        self.failover.journal.weights = str(self.weights)
        running = self.loop.create_task(self.failover.run())
        try:
            for _ in range(self.steps):
                await self.one(running)
            await self.quiet(running)
        finally:
            running.cancel()
            self.failover.close()

    def internal_error(self, group: int, epoch: int, queue_key: frozenset[Hashable]) -> None:
        self.dispatch(self.membership.on_internal_error(group, epoch, self.loop.now, queue_key))

    async def one(self, running: asyncio.Task[None]) -> None:
        self.step()
        await asyncio.sleep(self.pause)
        if self.errors:
            raise self.errors[0]
        if running.done():
            running.result()
        if not self.failover.lock.locked():
            self.check()

    async def quiet(self, running: asyncio.Task[None]) -> None:
        """With no more faults, every request ends and every group serves."""
        self.faults.over = True
        for group in self.groups:
            self.drain(group, False)
        self.failover.route()
        end = self.loop.now + QUIET + TRIAL_S * len(self.failover.dispatcher.waiting)
        actor = self.failover
        while self.loop.now < end and (
            actor.dispatcher.in_flight
            or self.batches
            or self.streams
            or self.control.rolling
            or len(actor.groups.router.groups) < actor.worker_groups.active
        ):
            await self.one(running)
        assert self.control.rolling is None, f"a weight update does not end: {self.control.driver.status()}"
        assert not actor.dispatcher.calls and actor.journal.other_weights is None
        assert not self.open, f"never ended: {list(self.open)}"
        assert not self.streams, f"responses never ended: {[stream.client.rid for stream in self.streams]}"
        assert (
            not self.failover.dispatcher.in_flight
            and not len(self.failover.dispatcher.waiting)
            and not len(self.failover.journal)
        )
        assert len(self.failover.groups.router.groups) == self.failover.worker_groups.active
        await asyncio.sleep(1.0)
        assert len(actor._tasks) <= 2 * len(self.groups), "tasks of closed channels are left"
        for group in self.groups:
            group.read()
        if all(group.phase == "ready" for group in self.groups):
            told = {group.id: group.plan for group in self.groups if group.plan is not None}
            assert len(told) == 3 and all(plan.content == str(self.weights) for plan in told.values())
            for each in told.values():
                assert each.target is not None and self.groups[int(each.target.name)].epoch == each.target.epoch


def simulate(
    seed: int,
    only: frozenset[str] | None = None,
    steps: int = STEPS,
    actor: type[SglangFailover] = SglangFailover,
    is_full: bool = False,
) -> Sim:
    """Raises AssertionError, with the world in the error's ``world``. ``is_full``: requests queue for a few places."""
    sim = Sim(seed, actor, only)
    sim.steps = steps
    if is_full:
        sim.capacity, sim.places, sim.idle_share = 100 * CAPACITY, 6, 0.8
    with (
        patch.object(outputs_module, "FastPathWriter", partial(ObservedFastPathWriter, sim)),
        patch.object(requests_module, "DISPATCH_TOKENS_PER_ITERATION", requests_module.REQUEST_COST * (1 + seed % 3)),
        known(sim),
    ):
        run_virtual(sim.main(), sim.loop)
    return sim
