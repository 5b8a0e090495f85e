"""The rules that we compare with, each written from its documents, with their default settings.

After a kill, each rule places the replica's requests again at once, and they resume after their last token. The real
routers do less than that, so the comparison is of placement alone.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import statistics
from collections import Counter, defaultdict
from random import Random

from placement.engine import Engine, Job
from placement.traces import TRACE_BLOCK


class Baseline:
    """One router, which counts only its own requests."""

    def __init__(self, chance: Random) -> None:
        self._random = chance
        self.engines: dict[int, Engine] = {}
        self._engine_of: dict[Job, Engine] = {}

    def choose(self, job: Job) -> Engine:
        raise NotImplementedError

    def submit(self, job: Job) -> None:
        engine = self._engine_of[job] = self.choose(job)
        engine.submit(job)

    def add(self, replica: int, engine: Engine) -> None:
        self.engines[replica] = engine
        engine.listeners.append(self)

    def remove(self, replica: int) -> None:
        lost = self.engines.pop(replica)
        for job in [job for job, engine in self._engine_of.items() if engine is lost]:
            self.submit(job)

    def close(self) -> None: ...

    def on_start(self, job: Job) -> None: ...

    def on_tokens(self, jobs: list[Job]) -> None:
        for job in jobs:
            if job.response.done():
                self._engine_of.pop(job, None)

    def on_pass(self, engine: Engine) -> None: ...

    def _cheapest(self, costs: dict[Engine, float]) -> Engine:
        least = min(costs.values())
        return self._random.choice([engine for engine, cost in costs.items() if cost == least])


class RoundRobin(Baseline):
    """As SGLang's ``--dp-size``."""

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._turns = itertools.count()

    def choose(self, job: Job) -> Engine:
        return [*self.engines.values()][next(self._turns) % len(self.engines)]


class CacheAware(Baseline):
    """sglang-router's ``cache_aware``, from the description at the top of its ``cache_aware.rs``.

    The router remembers where it has sent each prefix, and does not learn of evictions. For a prompt without a match,
    earlier descriptions name the worker with the smallest tree, and later ones the least loaded worker, as here.
    """

    CACHE_THRESHOLD, BALANCE_ABS_THRESHOLD, BALANCE_REL_THRESHOLD = 0.3, 64, 1.5

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._sent_to: dict[int, Engine] = {}

    def choose(self, job: Job) -> Engine:
        requests = Counter(self._engine_of.values())
        loads: dict[Engine, float] = {engine: requests[engine] for engine in self.engines.values()}
        most, least, blocks = max(loads.values()), min(loads.values()), job.row.hash_ids
        is_imbalanced = most - least > self.BALANCE_ABS_THRESHOLD and most > self.BALANCE_REL_THRESHOLD * least
        matched = [*itertools.takewhile(lambda block: self._sent_to.get(block) in loads, blocks)]
        if is_imbalanced or len(matched) * TRACE_BLOCK <= self.CACHE_THRESHOLD * job.row.prompt_tokens:
            engine = self._cheapest(loads)
        else:
            engine = self._sent_to[matched[-1]]
        self._sent_to.update(dict.fromkeys(blocks, engine))
        return engine


class Smg(Baseline):
    """``cache_aware`` of smg 1.13, which succeeds sglang-router, from the help of its flags. `real_smg` checks it.

    A prompt goes to the least loaded worker that was sent its longest known prefix, unless that is much busier than the
    mean. Workers whose last load report shows a long queue or a nearly full KV pool are left out.
    """

    CACHE_THRESHOLD, SPILL_REL_THRESHOLD = 0.3, 1.5
    MIN_SPILL_MARGIN, MAX_SPILL_MARGIN = 4, 64
    POLL_INTERVAL_S, OVERLOAD_WAITING, OVERLOAD_KV_SHARE = 10.0, 8, 0.8

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._sent_to: defaultdict[int, set[Engine]] = defaultdict(set)
        self._overloaded: set[Engine] = set()
        self._poll()

    def _poll(self) -> None:
        self._overloaded = {
            engine
            for engine in self.engines.values()
            if len(engine.queue) >= self.OVERLOAD_WAITING
            or engine.used_tokens >= self.OVERLOAD_KV_SHARE * engine.gpu.pool_tokens
        }
        asyncio.get_running_loop().call_later(self.POLL_INTERVAL_S, self._poll)

    def choose(self, job: Job) -> Engine:
        engine = self._pick(job, self._candidates(job))
        for block in job.row.hash_ids:
            self._sent_to[block].add(engine)
        return engine

    def _pick(self, job: Job, candidates: list[Engine]) -> Engine:
        return self._random.choice(candidates)

    def _candidates(self, job: Job) -> list[Engine]:
        """The workers that are equally good."""
        requests, blocks = Counter(self._engine_of.values()), job.row.hash_ids
        engines = [each for each in self.engines.values() if each not in self._overloaded] or [*self.engines.values()]
        matched = [*itertools.takewhile(self._sent_to.__contains__, blocks)]
        if len(matched) > self.CACHE_THRESHOLD * len(blocks):
            mean = statistics.fmean(requests[engine] for engine in engines)
            margin = min(self.MAX_SPILL_MARGIN, max(self.MIN_SPILL_MARGIN, 2 * math.sqrt(mean)))
            most = max(mean + margin, self.SPILL_REL_THRESHOLD * mean)
            holders = self._sent_to[matched[-1]]
            engines = [engine for engine in engines if engine in holders and requests[engine] <= most] or engines
        fewest = min(requests[engine] for engine in engines)
        return [engine for engine in engines if requests[engine] == fewest]


class Dynamo(Baseline):
    """The cost of Dynamo's KV router, from its page "Router Design", with an overlap weight of 1 and temperature 0.

    A worker costs the tokens that it has to prefill plus the KV of its active requests, both with the new request. The
    router knows each cache exactly, as with KV events that have no delay.
    """

    def __init__(self, chance: Random) -> None:
        super().__init__(chance)
        self._active_blocks: defaultdict[Engine, Counter[int]] = defaultdict(Counter)
        #: the uncached tokens of each request, until its first token
        self._prefills: defaultdict[Engine, dict[Job, int]] = defaultdict(dict)

    def choose(self, job: Job) -> Engine:
        engine = self._cheapest({engine: self._cost(job, engine) for engine in self.engines.values()})
        self._active_blocks[engine].update(job.row.hash_ids)
        self._prefills[engine][job] = job.context_tokens - engine.cache.cached_tokens(job.row)
        return engine

    def _cost(self, job: Job, engine: Engine) -> float:
        prefill = sum(self._prefills[engine].values()) + job.context_tokens - engine.cache.cached_tokens(job.row)
        active, blocks = self._active_blocks[engine], job.row.hash_ids
        shared = sum(1 for _ in itertools.takewhile(active.__contains__, blocks))
        decode = TRACE_BLOCK * (len(active) + len(blocks) - shared) + sum(each.generated for each in engine.decoding)
        return prefill + decode

    def on_tokens(self, jobs: list[Job]) -> None:
        for job in filter(self._engine_of.__contains__, jobs):
            engine = self._engine_of[job]
            self._prefills[engine].pop(job, None)
            if job.response.done():
                active = self._active_blocks[engine]
                for block in job.row.hash_ids:
                    active[block] -= 1
                    if not active[block]:
                        del active[block]
        super().on_tokens(jobs)
