"""A week of `controllers_world` with quiet and busy hours, and rare crashes that do not depend on the batch.

Six million steps would take hours. So the minutes around each crash run step by step, until no suspect is left, and of
the other time a sample of each ten minutes. The clock jumps over the rest, which counts with the sample's throughput.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import NamedTuple

from kevlar_testing.sim.controllers_replica import STEP_S
from kevlar_testing.sim.controllers_world import ControllersWorld, play_controllers
from kevlar_testing.sim.slow_restarts import HOLD_TIMEOUT_S, PROMPTS
from sglang_kevlar.core.blame import LOOP_INTERVAL_S

HOUR_S = 3600.0
BUSY_HOURS = range(9, 17)
#: Each client sends its next request when it has a response.
QUIET_CLIENTS, BUSY_CLIENTS = 2, 32
MEAN_FAILURE_INTERVAL_S = 5 * HOUR_S
SAMPLE_S, SAMPLE_INTERVAL_S = 2.0, 600.0
#: how each failure ends an epoch
FAILURES = (
    ("exit", {"exception": "KeyError", "place": "scheduler:1"}),
    ("exit", {"exception": "KeyError", "place": "scheduler:1"}),
    ("exit", {"exit_status": -11}),
    ("hang", {}),
)


class Outcome(NamedTuple):
    failures: int
    #: of the worst busy hour: the share of the throughput that is missing while a replica serves
    loss: float


class Week:
    def __init__(self, w: ControllersWorld) -> None:
        self._w = w
        self._began_at = w.loop.now
        #: by hour: the decode steps, and the tokens that they have made
        self._steps: Counter[int] = Counter()
        self._tokens: Counter[int] = Counter()
        self.failures = 0

    @property
    def _hour(self) -> int:
        return int((self._w.loop.now - self._began_at) / HOUR_S)

    def _send_requests(self) -> None:
        w = self._w
        clients = BUSY_CLIENTS if self._hour % 24 in BUSY_HOURS else QUIET_CLIENTS
        for _ in range(clients - len(w.actor.dispatcher.in_flight)):
            w.submitted += 1
            w.submit(f"c{w.submitted}", w.random.choice(PROMPTS), max_new_tokens=w.random.randint(200, 2000))

    async def _run(self, seconds: float, weight: float = 1.0) -> None:
        w = self._w
        for _ in range(round(seconds / STEP_S)):
            self._send_requests()
            await asyncio.sleep(STEP_S)
            serving = [replica for replica in w.replicas.values() if replica.channel.lifecycle.serves]
            if serving:
                self._steps[self._hour] += weight
                self._tokens[self._hour] += weight * sum(len(replica.running) for replica in serving)
        assert not w.refusals(), f"innocent requests are refused: {w.refusals()}"
        w.batches.clear()
        w.text.clear()

    async def _skip_until(self, at: float) -> None:
        w = self._w
        while (left_s := at - w.loop.now) > 2 * SAMPLE_S:
            skipped_s = min(left_s, SAMPLE_INTERVAL_S, HOUR_S - (w.loop.now - self._began_at) % HOUR_S)
            hour, began_at = self._hour, w.loop.now
            await self._run(SAMPLE_S, weight=0.0)  # for the first requests of an hour, and a limit that has ended
            if self._hour == hour:
                await self._run(STEP_S, weight=skipped_s / STEP_S)
            w.loop.now = max(w.loop.now, began_at + skipped_s + 1e-3)

    async def _fail(self) -> None:
        """The same failure may come again soon after the restart. A third one would be a crash loop."""
        w = self._w
        kind, facts = w.random.choice(FAILURES)
        for _ in range(w.random.choice([1, 2])):
            self.failures += 1
            w.end(w.random.randrange(len(w.known)), kind, **facts)
            while not w.all_serve():
                await self._run(1.0)
            await self._run(w.random.uniform(0, 1) ** 3 * 30 + STEP_S)
        dispatcher = w.actor.dispatcher
        while any(map(dispatcher.detector.has_streak, dispatcher.in_flight.values())):
            await self._run(1.0)

    async def live(self, days: float) -> Outcome:
        w = self._w
        ends_at = self._began_at + days * 24 * HOUR_S
        while (at := w.loop.now + LOOP_INTERVAL_S + w.random.expovariate(1 / MEAN_FAILURE_INTERVAL_S)) < ends_at:
            await self._skip_until(at)
            await self._fail()
        await self._skip_until(ends_at)
        busy = [hour for hour, steps in self._steps.items() if steps and hour % 24 in BUSY_HOURS]
        worst = min(self._tokens[hour] / self._steps[hour] for hour in busy)
        return Outcome(self.failures, 1 - worst / BUSY_CLIENTS)


def simulate_week(seed: int, groups: int = 1, days: float = 7) -> Outcome:
    """The throughput counts running requests, because a step of the simulated replica takes as long in any batch."""
    outcomes = []

    async def script(w: ControllersWorld) -> None:
        w.restart_s = lambda: w.random.choice([3.0, 3.0, 120.0])  # a reset, or new processes
        outcomes.append(await Week(w).live(days))

    play_controllers(script, groups, 4 * seed, HOLD_TIMEOUT_S)
    return outcomes[0]
