"""`controllers_world` as a router, whose external workers are updated, replaced by rollouts, and crash.

The world knows each worker's weights. The router learns only what a worker would show: a label and a probe.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.frontend_fakes import FakeChannel, TokenizedGenerateReqInput
from kevlar_testing.sim.controllers_replica import Job, Replica
from kevlar_testing.sim.controllers_world import play_controllers
from kevlar_testing.sim.weights_clients import Response, TracingWorld
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.membership import Event, GroupChanged, GroupLost, GroupReady
from sglang_kevlar.core.weights_identity import Probe, WeightsIdentity
from sglang_kevlar.router.workers.table import ExternalWorkerTable, WorkerAddress
from sglang_kevlar.router.workers.weights import Sighting, Weights

#: --max-running-requests of each worker
PLACES = 3
#: how far a probe's logprobs move: by another model, by a few steps of training, and by another type of GPU
OTHER_MODEL, FINE_TUNE, OTHER_GPU = 3.0, 0.05, 0.02


class Model(NamedTuple):
    #: the id of each token that it computes
    number: int
    label: str
    logprob: float

    def visibly_differs_from(self, other: Model) -> bool:
        return self.label != other.label or abs(self.logprob - other.logprob) > OTHER_MODEL / 2


@dataclass
class Worker:
    #: that of its flags, which a restart brings back
    at_launch: Model
    model: Model
    rounding: float = 0.0


class WorkerReplica(Replica):
    world: RolloutWorld

    def _next_token(self, job: Job) -> int:
        return self.world.workers[self.group].model.number


class RolloutWorld(TracingWorld):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.models = [first := Model(0, "default", -1.0)]
        self.workers = [Worker(first, first) for _ in self.known]
        #: the model to which all workers were updated at run time; None while an update or a rollout is in progress
        self.current: Model | None = None
        #: the responses that have begun on a worker without that model
        self._outdated: set[str] = set()
        #: the responses whose worker has crashed
        self._struck: set[str] = set()
        self._last_worker: dict[str, int] = {}

    def seed(self, seed: int) -> None:
        super().seed(seed)
        self.is_external = True
        self.workers[0].rounding = self.random.choice([0, 0, OTHER_GPU])

    def _start_frontend(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super()._start_frontend(loop, args)
        self.table = ExternalWorkerTable(args, first=0)
        self.known = [self.table.add(WorkerAddress(f"http://worker-{each.id}")) for each in self.known]

    def opened(self, channel: FakeChannel) -> None:
        replica = self.replicas[channel.group] = WorkerReplica(self, channel)
        self.actor.spawn(replica.run())

    def next_model(self, has_label: bool) -> Model:
        number, last = len(self.models), self.models[-1]
        logprob = last.logprob - self.random.choice([OTHER_MODEL, FINE_TUNE])
        self.models.append(model := Model(number, f"v{number}" if has_label else "default", logprob))
        return model

    # ---- what the router sees, wired as in `router.workers.source` -------------------------------------------------

    def report(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, GroupReady):
                event.init_info.request_places = PLACES
                self.workers[event.group].model = self.workers[event.group].at_launch
                self._observe(event.group, begins_epoch=True)
            elif isinstance(event, GroupLost) and not event.is_on_purpose:
                self.note(f"worker {event.group} is lost")
                self._struck |= {rid for rid, group in self._last_worker.items() if group == event.group}
        super().report([*events, *(GroupChanged(each.id, each.epoch) for each in self.table.compare_weights())])

    def poll(self, group: int) -> None:
        """The router notices an update."""
        self.known[group].lifecycle.change_weights(self.workers[group].model.label)
        self._observe(group, begins_epoch=False)
        self.report([])

    def _observe(self, group: int, begins_epoch: bool) -> None:
        known, worker = self.known[group], self.workers[group]
        self.note(f"worker {group} has {worker.model}")
        probe = Probe(((worker.model.logprob + worker.rounding,),) * 2)
        known.lifecycle.identity = WeightsIdentity(known.lifecycle.weights, worker.model.label, probe=probe)
        now, at_launch = (Weights(f"/models/{each.number}", each.label) for each in (worker.model, worker.at_launch))
        self.table.observe_weights(known, Sighting(now, at_launch, f"process {known.epoch}"), begins_epoch)

    # ---- the checks ----------------------------------------------------------------------------------------------

    def sent(self, channel: FakeChannel, message: Any) -> None:
        super().sent(channel, message)
        if not isinstance(message, TokenizedGenerateReqInput):
            return
        entry = self.actor.journal.entry_of_attempt(message.rid, channel.group, channel.epoch)
        self._last_worker[entry.rid] = channel.group
        if entry.delivered:
            return
        self._outdated.discard(entry.rid)
        current = [each.id for each in self.known if each.lifecycle.is_ready and self._is_current(each.id)]
        if current and channel.group not in current:
            self._outdated.add(entry.rid)
            idle = [group for group in current if self._is_idle(group)]
            self.expect(not idle, f"an outdated worker gets {entry.rid}, although workers {idle} are idle")

    def _is_current(self, group: int) -> bool:
        return self.workers[group].model == self.current

    def _is_idle(self, group: int) -> bool:
        lifecycle = self.known[group].lifecycle
        return lifecycle.serves and not lifecycle.suspicions and not self.has_requests(group)

    def has_requests(self, group: int) -> bool:
        return bool(self.actor.journal.running_on(group, self.known[group].epoch))

    def check_output(self, response: Response, entry: Entry, is_last: bool) -> None:
        first, *others = (self.models[number] for number in dict.fromkeys(response.tokens))
        is_marked = "unknown_weights" in entry.marks
        self.expect(not any(map(first.visibly_differs_from, others)), f"a response mixes models: {response}")
        self.expect(is_marked or not others, f"a response changes its weights without a mark: {response}")
        is_uniform = len(self.models) == 1 and not any(worker.rounding for worker in self.workers)
        self.expect(not (is_marked and is_uniform), f"a response is marked, but all workers are equal: {response}")
        is_outdated = response.rid in self._outdated
        self.expect("outdated_weights" in entry.marks or not is_outdated, f"outdated, without a mark: {response}")

    def check_error(self, response: Response, kind: str) -> None:
        self.expect(response.rid in self._struck, f"a response fails ({kind}), but no crash has struck it: {response}")
        self.expect(response.is_streamed or kind != "weights", f"a response does not start again: {response}")


# ---- what the operator does ------------------------------------------------------------------------------------------


async def _drain(w: RolloutWorld, group: int) -> None:
    await w.controllers.drain_group(group, 0.0)
    await w.until(lambda: w.known[group].lifecycle.is_ready and not w.has_requests(group), "the worker is idle")


async def rollout(w: RolloutWorld) -> None:
    """Replace each worker by one with another model, which often has the same label."""
    w.current = None
    model = w.next_model(has_label=w.random.random() < 0.5)
    for group, worker in enumerate(w.workers):
        await _drain(w, group)
        worker.at_launch = model
        w.end(group, "operator")
        await w.controllers.undrain_group(group)
        await w.until(lambda group=group: w.known[group].lifecycle.serves, "the new worker serves")


async def update_all(w: RolloutWorld) -> None:
    """Update the workers at run time, one by one, and again those that restart meanwhile."""
    w.current = None
    model = w.next_model(has_label=w.random.random() < 0.7)
    for group in [*range(len(w.workers))] * 3:
        if w.workers[group].model != model:
            await _drain(w, group)
            w.workers[group].model = model
            w.poll(group)
            await w.controllers.undrain_group(group)
    w.current = model
    await asyncio.sleep(15)


async def do_nothing(w: RolloutWorld) -> None:
    await asyncio.sleep(10)


OPERATOR_ACTIONS = {rollout: 2, update_all: 2, do_nothing: 1}


async def worker_crashes(w: RolloutWorld) -> None:
    w.end(w.random.randrange(len(w.known)), "exit")


async def worker_is_suspect(w: RolloutWorld) -> None:
    known = w.random.choice(w.known)
    w.report(w.table.suspect(known, "it does not answer a poll"))
    await asyncio.sleep(w.random.uniform(0.5, 3))
    w.report(w.table.suspect(known, ""))


FAULTS = {worker_crashes: 4, worker_is_suspect: 1}


def simulate(seed: int, actions: dict[Callable[..., Any], float] = OPERATOR_ACTIONS) -> None:
    async def operate(w: RolloutWorld) -> None:
        for action in w.random.choices([*actions], [*actions.values()], k=2):
            w.note(action.__name__)
            await action(w)

    async def script(w: RolloutWorld) -> None:
        await w.amid(operate(w), FAULTS)
        await w.until(lambda: w.all_serve() and not w.responses, "all workers serve, and all requests end", 100)

    play_controllers(script, 2 + seed % 3, seed, kind=RolloutWorld)
