"""The frontend's controllers together: failover, trials, stall relief, slow-group relief, switches, audits and drains.

A run is a series of episodes in any order. In each, one kind of fault strikes while streams run, new requests arrive
and an operator may drain a group. The checks look at the replicas and the clients, and not at what the frontend knows.
"""

from __future__ import annotations

import asyncio
import os
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Coroutine
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import msgspec

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import FakeChannel
from kevlar_testing.sim.controllers_frontend import Controllers
from kevlar_testing.sim.controllers_replica import RULES, STEP_S, LoadFault, Poison, Replica
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.batch_sizes import BATCH_LIMIT, BatchSize
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.core.heartbeat import Observation
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import Event, GroupLost, GroupMembership
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.integrity.standing import DAY_S

HANG_TIMEOUT_S, HOLD_TIMEOUT_S = 6.0, 30.0
#: the feature that some episodes break
FEATURE = "kv-replication"
#: the prompt length of ordinary requests; each bad request has a longer one of its own
PROMPT = 3


class ControllersWorld(World):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        self._run_dir = tempfile.TemporaryDirectory()
        self._start_frontend(loop, args)
        self.args, self.random, self.is_external = args, random.Random(0), False
        self.replicas: dict[int, Replica] = {}
        #: by the length of their prompts
        self.poisons: dict[int, Poison] = {}
        #: how many replicas each bad request has crashed or hung
        self.harm: Counter[Poison] = Counter()
        #: the length of each response that has to be complete
        self.wanted: dict[str, int] = {}
        self.submitted = 0
        #: multiplies each group's step time
        self.slowness = [1.0] * len(self.known)
        #: from when until when each group is frozen, or cut off
        self.outages = [(0.0, 0.0)] * len(self.known)
        #: what each group has in its run directory
        self.switches: list[dict[str, Switch]] = [{} for _ in self.known]
        #: whether `FEATURE` crashes each decode step, and whether its rank can tell
        self.has_faulty_feature = self.feature_is_named = False
        self._had_crashed: set[int] = set()
        self.load_fault: LoadFault | None = None
        self.load_crashes = 0
        #: the largest batches that any replica has finished
        self.ran_well = BatchSize()
        #: --max-queued-requests of each replica
        self.max_queued: int | None = None
        #: returns how long a restart takes
        self.restart_s: Callable[[], float] = lambda: self.random.choice([0.3, 2, 8])
        #: through how many more starts each group's weights are corrupt, and when each last gave a client a token
        self.corrupt_for, self.served_at = [0] * len(self.known), [0.0] * len(self.known)
        #: when each group last gave a client a token without the mark for corruption
        self.unmarked_at = [0.0] * len(self.known)
        #: the standard deviation of the logprobs of a healthy probe
        self.rounding = 0.0
        #: what a restart would lose, as `ControlRequests.why_restart_harms` says it
        self.restart_would_lose = ""
        #: when audits have restarted each group, and whether that lost something
        self.audit_restarts: list[list[float]] = [[] for _ in self.known]
        self.has_lost_in_restart = False
        #: what went wrong in other tasks than the episode's; `until` raises the first
        self.errors_elsewhere: list[Exception] = []

    def seed(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.is_external = seed % 4 == 3

    def _start_frontend(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.table = GroupMembership(args)
        self.table.examine = self._examine
        self.known = [*self.table.groups.values()]
        self.actor.journal.weights = AT_START
        self.controllers = Controllers(self, self._run_dir.name)

    async def crash_frontend(self) -> None:
        """Its requests end with it. The next frontend finds the groups as they are."""
        running = [known.id for known in self.known if known.lifecycle.is_ready]
        drains = [set(known.drains) for known in self.known]
        self.actor.close()
        self.actor.hooks.clear()
        self.wanted.clear()
        self._start_frontend(self.loop, self.args)
        assert [set(known.drains) for known in self.known] == drains, "a drain has ended with its frontend"
        self.actor.spawn(self.watched(self.actor.run()))
        for group in running:
            self._announce(group)
        await asyncio.sleep(0.5)

    async def watched(self, task: Coroutine[Any, Any, None]) -> None:
        try:
            await task
        except Exception as error:
            self.errors_elsewhere.append(error)

    def why_restart_harms(self) -> str:
        return self.restart_would_lose

    # ---- the replicas' side --------------------------------------------------------------------------------------

    def opened(self, channel: FakeChannel) -> None:
        replica = self.replicas[channel.group] = Replica(self, channel)
        self.actor.spawn(replica.run())

    async def prepare_group(self, channel: FakeChannel) -> str | None:
        await self.controllers.switches.prepare_group(channel)
        return await super().prepare_group(channel)

    def sent(self, channel: FakeChannel, message: Any) -> None:
        self.replicas[channel.group].receive(message)

    def report(self, events: list[Event]) -> None:
        for event in events:
            self.actor.on_event(event)
            if isinstance(event, GroupLost):
                self.replicas[event.group].wake()
                down_s = max(0.0, self.outages[event.group][1] - self.loop.now) + self.restart_s()
                self.loop.call_later(down_s, self.start, event.group)

    def kill(self, group: int, epoch: int, cause: str, planned: bool = False) -> None:
        if planned:  # the simulated operator calls `end` itself
            self.audit_restarts[group].append(self.loop.now)
            self.has_lost_in_restart |= bool(self.why_restart_harms())
        self.end(group, "operator" if planned else "unfit", cause)

    def start(self, group: int) -> None:
        self.corrupt_for[group] = max(0, self.corrupt_for[group] - 1)
        self._announce(group)

    def _announce(self, group: int) -> None:
        info = InitInfo(max_total_num_tokens=10**7, hardware="A10", had_crashed=group in self._had_crashed)
        info.switches = {BATCH_LIMIT: Switch("on")} | self.switches[group]
        if not self.is_external:
            info.batch_rules = RULES
        self._had_crashed.discard(group)
        self.report(self.table.begins(self.known[group], info, self.loop.now))

    def end(self, group: int, kind: Any, cause: str = "sim", since: float | None = None, **facts: Any) -> None:
        """``facts``: fields of `FailureFacts`."""
        known, now = self.known[group], self.loop.now
        if kind == "exit":
            facts.setdefault("exit_status", 1)
        loss = Loss(kind, cause, now if since is None else since, facts=FailureFacts(**facts))
        self.report(self.table.ends(known, known.epoch, loss, now))

    def _examine(self, group: int, epoch: int, loss: Loss) -> FailureFacts:
        replica = self.replicas.get(group)
        is_current = replica is not None and replica.channel.epoch == epoch
        return msgspec.structs.replace(loss.facts, batch=replica.record if is_current else None)

    def crash(self, group: int, diagnosis: Diagnosis | None = None, **facts: Any) -> None:
        self._had_crashed.add(group)
        self.end(group, "exit", "rank0 exited", diagnosis=diagnosis, **facts)

    def observe(self, replica: Replica, observation: Observation) -> None:
        replica.channel.lifecycle.watch.on_report()
        self.report(self.table.on_observation(replica.group, replica.channel.epoch, observation, self.loop.now))

    def is_frozen(self, group: int) -> bool:
        return self.outages[group][0] <= self.loop.now < self.outages[group][1]

    def feature_crashes(self, replica: Replica) -> bool:
        switches = self.switches[replica.group]
        if not self.has_faulty_feature or FEATURE in switches:
            return False
        if self.feature_is_named:
            switches[FEATURE] = Switch("off", "crash", "sim", replica.channel.epoch)
        self.crash(replica.group, Diagnosis(BlameVerdict.FEATURE, FEATURE) if self.feature_is_named else None)
        return True

    # ---- the clients' side ---------------------------------------------------------------------------------------

    async def deliver(self, batch: Any) -> None:
        for entry in filter(None, map(self.actor.journal.get, batch.rids)):
            if entry.attempt is not None and "corruption" not in entry.marks:
                self.unmarked_at[entry.attempt.group] = self.loop.now
        await super().deliver(batch)

    def ask(self, tokens: int, poison: Poison | None = None) -> str:
        self.submitted += 1
        rid, prompt = f"r{self.submitted}", PROMPT
        if poison is None:
            self.wanted[rid] = tokens
        else:
            prompt = next((n for n, each in self.poisons.items() if each is poison), PROMPT + 1 + len(self.poisons))
            self.poisons[prompt] = poison
        self.submit(rid, prompt, max_new_tokens=tokens)
        return rid

    async def streams(self, count: int, shortest: int = 40, longest: int = 90) -> None:
        """Begin some streams, and wait until each has had tokens."""
        for _ in range(count):
            self.ask(self.random.randint(shortest, longest))
        await asyncio.sleep(self.random.uniform(3, 8) * STEP_S)

    async def arrivals(self, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(self.random.uniform(0, 2))
            self.ask(self.random.randint(1, 40))

    async def maybe_drain(self) -> bool:
        if drains := self.random.random() < 0.2:
            await asyncio.sleep(self.random.uniform(0, 3))
            await self.controllers.drain_group(group := self.random.randrange(len(self.known)), 0.0)
            await asyncio.sleep(self.random.uniform(0, 3))
            await self.controllers.undrain_group(group)
        return drains

    async def until(self, condition: Callable[[], object], what: str, timeout_s: float = 3000) -> None:
        deadline = self.loop.now + timeout_s
        while not (self.errors_elsewhere or condition()):
            assert self.loop.now < deadline, f"never: {what}"
            await asyncio.sleep(0.5)
        if self.errors_elsewhere:
            raise self.errors_elsewhere[0]

    async def settle(self, may_lose: int = 0) -> None:
        """Every ordinary request is complete, and the server is at full strength."""
        await self.until(lambda: not self.actor.dispatcher.in_flight, "all requests end")
        lost = {rid: self.refusals().get(rid) for rid, n in self.wanted.items() if self.text.get(rid) != "x" * n}
        assert len(lost) <= may_lose, f"requests beside the fault are lost: {lost}"
        self.wanted.clear()
        self.batches.clear()
        await self.until(self.all_serve, "all groups serve", 100)
        await asyncio.sleep(1.5)

    def all_serve(self) -> bool:
        return all(known.lifecycle.serves for known in self.known)

    def out_of_service(self) -> list[int]:
        """The groups that audits have drained."""
        return [known.id for known in self.known if "audit" in known.drains]

    def check_audit_restarts(self) -> None:
        assert not self.has_lost_in_restart, "an audit's restart has lost a trainer's work"
        for times in self.audit_restarts:
            assert all(b - a >= DAY_S for a, b in pairwise(times)), f"audits restart a replica in a loop: {times}"

    def check_features_are_on(self) -> None:
        off = [feature for switches in self.switches for feature, switch in switches.items() if switch.is_off]
        assert not off, f"features are switched off: {off}"

    def limits(self) -> list[Switch]:
        """The batch limits that the replicas keep."""
        kept = (switches.get(BATCH_LIMIT) for switches in self.switches)
        return [switch for switch in kept if switch is not None and switch.limit]

    def enable_features(self) -> None:
        """As `ctl enable all` and `ctl restart --all` do."""
        board = self.controllers.board
        for feature in {feature for switches in self.switches for feature in switches}:
            board.enable(feature)
        for group, switches in enumerate(self.switches):
            board.take_orders(group)
            switches.clear()
            self.actor.dispatcher.detector.limits.forget(group)
            self.end(group, "operator")


# ---- episodes ------------------------------------------------------------------------------------------------------


async def bad_request(w: ControllersWorld, poison: Poison, bound: int, beside: int, arrivals: int = 0) -> None:
    """``bound``: how many replicas it may crash or hang."""
    length = 400 if poison.survives > 32 else 90
    await w.streams(beside, length // 2, length)
    rid = w.ask(10_000, poison)
    _, has_drained = await asyncio.gather(w.arrivals(arrivals), w.maybe_drain())
    if has_drained and poison.how == "hangs":
        # A drain may take it off a group whose hang is not noticed yet. Two groups then seem to fail for one cause.
        bound = max(bound, 4) + 1
    await w.until(lambda: rid in w.refusals() or w.harm[poison] > bound, "the bad request ends")
    assert w.harm[poison] <= bound, f"{poison} has cost {w.harm[poison]} replicas"
    harm, retry = w.harm.pop(poison), w.ask(10_000, poison)
    await w.settle()
    assert w.refusals()[retry] == "poison" and not w.harm[poison], f"the retry of {poison} has cost replicas ({harm})"
    w.check_features_are_on()


async def poison_episode(w: ControllersWorld, beside: int) -> None:
    draw, arrivals = w.random, w.random.choice([0, 0, 3])
    at, how = draw.choice([1, 5, 30]), draw.choice(["aborts", "hangs"])
    poison, bound = draw.choice(
        [
            (Poison("raises", draw.choice([None, at])), 1),
            # A request that arrives meanwhile may be a second one without a token.
            (Poison(how, None), 3 + bool(arrivals or w.is_external)),
            # A request that arrives meanwhile may be without a token at two failures, and so be singled out first.
            (Poison(how, at, draw.choice([0, 0, 7, 31])), 4 + bool(arrivals)),
            (Poison("aborts", at, draw.randint(33, 45)), w.args.max_redirects + 1),
        ]
    )
    await bad_request(w, poison, bound, beside, arrivals)


async def expensive_episode(w: ControllersWorld, beside: int) -> None:
    await w.streams(min(beside, 8), 10**5, 10**5)
    await asyncio.sleep(14)
    poison = Poison("is expensive")
    w.ask(10**5, poison)

    shared_at = w.loop.now

    def stays_apart() -> bool:
        nonlocal shared_at
        if not any(len(each.running) == 1 and each.running[0].poison for each in w.replicas.values()):
            shared_at = w.loop.now
        return w.loop.now - shared_at > 60

    await w.until(stays_apart, "the expensive request stays apart from the others", 500)
    await _abort_all(w)


async def slow_gpu_episode(w: ControllersWorld, beside: int) -> None:
    await w.streams(min(beside, 8), 10**5, 10**5)
    await asyncio.sleep(14)
    w.slowness[group := w.random.randrange(len(w.known))] = 6
    await w.until(lambda: not w.replicas[group].running, "the streams leave the slow GPU", 200)
    w.slowness[group] = 1
    await _abort_all(w)


async def _abort_all(w: ControllersWorld) -> None:
    """End the endless streams. The restarts reset what is known of the groups' speeds."""
    for request in [*w.actor.dispatcher.in_flight.values()]:
        w.actor.dispatcher.abort_attempt(request)
        w.actor.dispatcher.close(request.entry)
    w.wanted.clear()
    for group in range(len(w.known)):
        w.end(group, "operator")
    await w.settle()


async def crash_episode(w: ControllersWorld, beside: int) -> None:
    """One group crashes or hangs for a reason of its own, or two crash one after the other."""
    await w.streams(beside)
    first, second = w.random.sample(range(len(w.known)), 2)
    if w.random.random() < 0.3:
        w.outages[first] = w.loop.now, w.loop.now + w.random.choice([4, 20])
        w.replicas[first].wake()
    else:
        w.end(first, "exit")
        if w.random.random() < 0.5:
            await asyncio.sleep(w.random.uniform(3, 30) * STEP_S)
            w.end(second, "exit")
    await asyncio.gather(w.arrivals(3), w.maybe_drain())
    await w.settle()
    await w.until(lambda: not w.is_frozen(first), "the hang ends")
    await w.settle()
    w.check_features_are_on()


async def broken_gpu_episode(w: ControllersWorld, beside: int) -> None:
    """ECC errors end epoch after epoch, in any group, as soon as it runs something."""
    await w.streams(beside)
    for _ in range(4):
        await w.until(lambda: any(each.running and not each.is_over for each in w.replicas.values()), "a group runs")
        busy = [group for group, each in w.replicas.items() if each.running and not each.is_over]
        w.crash(w.random.choice(busy), Diagnosis(BlameVerdict.DEVICE))
    await w.settle()
    w.check_features_are_on()


async def outage_episode(w: ControllersWorld, beside: int, without_token: int | None = None) -> None:
    """All groups fall silent for one cause, within a second. Nobody has a failover to spare for that."""
    await w.streams(w.random.choice([0, 1, beside]))
    ends_at = w.loop.now + w.random.uniform(2, HOLD_TIMEOUT_S - 10)
    epochs = [known.epoch for known in w.known]
    is_partition = w.random.random() < 0.3
    for group, replica in w.replicas.items():
        w.outages[group] = (began_at := w.loop.now + w.random.random()), ends_at
        w.loop.call_at(began_at + 1e-3, replica.wake)
        if is_partition:
            w.loop.call_at(began_at + 1, w.end, group, "network", "sim", began_at)
    await asyncio.sleep(w.random.uniform(1.01, 1.5))
    for _ in range(w.random.choice([0, 1, 1, 4]) if without_token is None else without_token):
        w.ask(4)
    await w.until(lambda: w.loop.now > ends_at and all(each.lifecycle.serves for each in w.known), "the outage ends")
    lost = sum(known.epoch > epoch for known, epoch in zip(w.known, epochs, strict=True))
    left = {w.actor.journal.attempts_left(request.entry) for request in w.actor.dispatcher.in_flight.values()}
    assert min(left, default=w.args.max_redirects) == w.args.max_redirects or lost < 2, "failovers are used up"
    await w.settle()
    w.check_features_are_on()


async def feature_episode(w: ControllersWorld, beside: int) -> None:
    """A feature crashes each decode step. If it does so by a signal, only safe mode can end that."""
    w.has_faulty_feature, w.feature_is_named = True, w.random.random() < 0.6
    for _ in range(10):
        await w.streams(min(beside, 8))
        await w.settle(may_lose=0 if w.feature_is_named else 8)
        w.actor.dispatcher.detector.refused._entries.clear()  # all ordinary requests are equal here
        if all(FEATURE in switches for switches in w.switches):
            break
    else:
        raise AssertionError(f"the faulty feature stays on: {w.switches}")
    await w.streams(2)
    await w.settle()
    w.has_faulty_feature = False
    w.enable_features()
    await w.settle()


async def corrupt(w: ControllersWorld, groups: list[int], starts: int, beside: int) -> float:
    """The weights of these groups go bad, until they have started so often. Returns when an audit has found that."""
    await w.controllers.auditor.audit_now()
    await w.streams(min(beside, 8))
    for group in groups:
        w.corrupt_for[group] = starts
    if w.random.random() < 0.3:
        await w.crash_frontend()
    await w.controllers.auditor.audit_now()
    await asyncio.sleep(0.01)
    return w.loop.now


async def cure(w: ControllersWorld, found_at: float) -> None:
    """The operator replaces what is still broken, and the findings end."""
    for group in [group for group, starts in enumerate(w.corrupt_for) if starts]:
        assert w.unmarked_at[group] <= found_at, "a replica that is known to be corrupt serves without a mark"
        await w.until(lambda group=group: w.known[group].lifecycle.is_up_to_date, "the replica is back", 30)
        w.corrupt_for[group] = 1
        w.end(group, "operator")
    await w.settle()
    findings = w.controllers.report.findings
    await w.until(lambda: not any(finding.is_open for finding in findings), "the finding is settled", 30)
    w.check_audit_restarts()


async def corruption_episode(w: ControllersWorld, beside: int) -> None:
    """A group's weights go bad, a restart may not help, and the frontend may crash at any time of the repair."""
    group = w.random.randrange(len(w.known))
    w.restart_would_lose = w.random.choice(["", "", "", "its ranks are in a trainer's process group"])
    may_restart = not (w.restart_would_lose or w.audit_restarts[group])
    found_at = await corrupt(w, [group], w.random.choice([1, 1, 3]), beside)
    operator = asyncio.ensure_future(w.maybe_drain())
    while w.corrupt_for[group] and w.loop.now < found_at + 40:
        assert w.served_at[group] <= found_at, "a replica that is known to be corrupt serves"
        if w.random.random() < 0.05:
            await w.crash_frontend()
        w.ask(5), w.ask(5)
        await asyncio.sleep(0.7)
    await operator
    assert w.audit_restarts[group] or not may_restart, "the corrupt replica is never restarted"
    await cure(w, found_at)
    w.restart_would_lose = ""


async def last_replica_episode(w: ControllersWorld, beside: int) -> None:
    """Audits keep a group out of service, and then all others crash and take long to return."""
    group, usual_restart_s = w.random.randrange(len(w.known)), w.restart_s
    found_at = await corrupt(w, [group], 9, beside)
    await asyncio.sleep(30)
    assert w.out_of_service() == [group], "a replica that is known to be corrupt serves"
    w.restart_s = lambda: 25
    for other in set(range(len(w.known))) - {group}:
        w.end(other, "exit")
    w.restart_s = usual_restart_s
    rid = w.ask(5)
    await w.until(lambda: rid in w.text, "the last replica serves", 15)
    await w.until(lambda: w.out_of_service() == [group], "it leaves again when another has passed", 60)
    await cure(w, found_at)


async def common_corruption_episode(w: ControllersWorld, beside: int) -> None:
    """Most groups fail their audits, as they would with a wrong threshold."""
    groups = w.random.sample(range(len(w.known)), w.random.randint(2, len(w.known)))
    passing, restarts = len(w.known) - len(groups), sum(map(len, w.audit_restarts))
    found_at = await corrupt(w, groups, 9, beside)
    for _ in range(30):
        assert len(w.out_of_service()) <= passing, "audits have taken out more replicas than pass"
        w.ask(5), w.ask(5)
        await asyncio.sleep(0.7)
    assert sum(map(len, w.audit_restarts)) - restarts <= passing, "audits have restarted more replicas than pass"
    await cure(w, found_at)


async def false_findings_episode(w: ControllersWorld, beside: int) -> None:
    """For half an hour, a group fails an audit now and then, although its responses are right."""
    await w.controllers.auditor.audit_now()
    for _ in range(20):
        await w.streams(beside)
        w.corrupt_for[0] = 9
        await w.controllers.auditor.audit_now()
        await asyncio.sleep(2)
        w.corrupt_for[0] = 0
        await asyncio.sleep(90)
    await w.until(w.all_serve, "the replica returns", 600)
    await w.settle()
    w.check_audit_restarts()
    assert len(w.discards) <= 10, f"false findings discard the KV in a loop: {len(w.discards)} times"


async def quiet_hour(w: ControllersWorld, rounding: float) -> None:
    """Nothing fails, but no two probes get the same scores."""
    w.rounding = rounding
    for _ in range(60):
        await w.streams(2, 5, 10)
        await w.controllers.auditor.audit_now()
        assert not w.controllers.report.findings, "rounding is taken for corruption"
        await asyncio.sleep(60)
    await w.settle()
    assert w.controllers.report.status()["audits"]["healthy"] >= 60 * len(w.known)
    assert [known.epoch for known in w.known] == [1] * len(w.known) and not w.discards


EPISODES = {
    corruption_episode: 2,
    last_replica_episode: 0.5,
    common_corruption_episode: 0.5,
    poison_episode: 10,
    outage_episode: 4,
    crash_episode: 3,
    feature_episode: 1.5,
    broken_gpu_episode: 1,
    expensive_episode: 0.4,
    slow_gpu_episode: 0.3,
}


def play_controllers(
    script: Callable[[ControllersWorld], Coroutine[Any, Any, None]],
    groups: int,
    seed: int = 0,
    hold_timeout_s: float = HOLD_TIMEOUT_S,
    kind: type[ControllersWorld] = ControllersWorld,
    **flags: Any,
) -> None:
    async def main(w: ControllersWorld) -> None:
        w.seed(seed)
        for group in range(groups):
            w.start(group)
        await asyncio.sleep(1)
        with w._run_dir:
            await script(w)

    args = KevlarArgs(worker_groups=groups, hang_timeout=HANG_TIMEOUT_S, hold_timeout=hold_timeout_s, **flags)
    with patch.dict(os.environ):
        os.environ.pop(NO_SLOW_DETECTION_ENVIRONMENT, None)
        play(main, args, kind)


def simulate(seed: int) -> None:
    async def script(w: ControllersWorld) -> None:
        is_crowded = seed % 100 == 50
        for episode in w.random.choices([*EPISODES], [*EPISODES.values()], k=2):
            print(episode.__name__)
            await episode(w, 256 if is_crowded else w.random.choice([1, 3, 8]))

    play_controllers(script, 2 + seed % 2, seed)
