"""A simulated SGLang scheduler with a radix cache, in the event loop's time.

As in SGLang, requests start in order when the KV pool can hold them, prefills go before decode steps, and cached blocks
that no running request uses are evicted, the least recently used first. Unlike SGLang, the engine knows how long an
output will be, and so never retracts a request. No router learns that length.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import NamedTuple, Protocol

from placement.traces import TRACE_BLOCK, Row


class Gpu(NamedTuple):
    name: str
    #: at the start of a context
    prefill_tokens_per_s: float
    #: a decode step's fixed time, and what each token of context in the batch adds
    step_s: float
    step_token_s: float
    pool_tokens: int


#: Estimates for Llama 3.1 8B. All constants of this module were fixed before any rule was measured.
H100 = Gpu("H100", 30_000, 0.007, 4.4e-8, 440_000)
L40S = Gpu("L40S", 11_000, 0.022, 1.7e-7, 200_000)
CHUNK_TOKENS = 8192
#: At this position in a context, attention makes a token's prefill take twice as long.
ATTENTION_PARITY_TOKENS = 40_000
#: the standard deviation of the logarithm of a pass's duration
NOISE = 0.1
#: A store holds so many KV pools. The promotion of a token takes this long, which is 13 GB/s.
STORE_POOLS = 2
PROMOTION_TOKEN_S = 1e-5
#: Decode steps are simulated together for up to this long, or until a request arrives or ends.
MAX_DECODE_S = 0.2

_launches = count()


@dataclass(eq=False)
class Job:
    """A request of the trace, over all its attempts."""

    row: Row
    arrived_at: float
    generated: int = 0
    first_token_at: float = math.inf
    ended_at: float = math.inf
    #: the cache hit of the attempt that made the first token
    cached_tokens: int = 0
    #: the tokens of its prompt that its attempts have prefilled
    prefilled_tokens: int = 0
    #: of the current attempt, once that has started
    prefill_left: int = 0
    #: resolved after the last token
    response: asyncio.Future[None] = field(default_factory=asyncio.Future)

    @property
    def context_tokens(self) -> int:
        return self.row.prompt_tokens + self.generated


class Listener(Protocol):
    """A router. It hears of the jobs of other routers too."""

    def on_start(self, job: Job) -> None: ...

    def on_tokens(self, jobs: list[Job]) -> None:
        """These jobs have new tokens, and may have ended."""

    def on_pass(self, engine: Engine) -> None:
        """The engine has chosen its next batch, or has become idle."""


class RadixCache:
    """A hash id names a whole prefix, so the tree is implicit: a prompt's tail is released first, and evicted first."""

    def __init__(self, pool_tokens: int) -> None:
        self.pool_tokens = pool_tokens
        #: what running requests hold, with all their output
        self.used_tokens = 0
        self._users: Counter[int] = Counter()
        self._evictable: OrderedDict[Hashable, int] = OrderedDict()
        self._evictable_tokens = 0

    def cached_tokens(self, row: Row) -> int:
        blocks = 0
        for block in row.hash_ids:
            if block not in self._users and block not in self._evictable:
                break
            blocks += 1
        return min(row.prompt_tokens - 1, blocks * TRACE_BLOCK)

    def acquire(self, row: Row) -> bool:
        """Returns False if the request has to wait for KV."""
        needed = row.output_tokens + TRACE_BLOCK * sum(block not in self._users for block in row.hash_ids)
        if self.used_tokens + needed > self.pool_tokens:
            return False
        self.used_tokens += needed
        self._users.update(row.hash_ids)
        self._evictable_tokens -= sum(self._evictable.pop(block, 0) for block in row.hash_ids)
        while self.used_tokens + self._evictable_tokens > self.pool_tokens:
            self._evictable_tokens -= self._evictable.popitem(last=False)[1]
        return True

    def store(self, row: Row) -> None:
        if self.acquire(row):
            self.release(row)

    def release(self, row: Row) -> None:
        # The output takes space too, but a trace does not say which later prompt repeats it.
        freed: dict[Hashable, int] = {object(): row.output_tokens}
        for block in reversed(row.hash_ids):
            self._users[block] -= 1
            if not self._users[block]:
                del self._users[block]
                freed[block] = TRACE_BLOCK
        self._evictable.update(freed)
        self.used_tokens -= sum(freed.values())
        self._evictable_tokens += sum(freed.values())


class Engine:
    """One replica, from its start to its crash."""

    def __init__(self, gpu: Gpu, chance: Random, store: RadixCache | None) -> None:
        """``store``: the KV that other replicas have replicated to this one."""
        self.gpu = gpu
        self.cache = RadixCache(gpu.pool_tokens)
        self.store = store
        #: those to which it replicates its KV
        self.target_stores: list[RadixCache] = []
        #: of a pod with siblings: its id, and that of the sibling that has its KV
        self.server = str(next(_launches))
        self.holder: str | None = None
        #: the prompts that it has prefilled, the latest last
        self.prefilled_rows: list[Row] = []
        self.listeners: list[Listener] = []
        self.queue: deque[Job] = deque()
        self.prefilling: list[Job] = []
        self.decoding: list[Job] = []
        #: whether the current pass leaves a prefill unfinished
        self.has_chunked_request = False
        #: totals since the start, as in SGLang's load report
        self.prefilled_tokens, self.prefill_s = 0, 0.0
        self.decode_steps, self.decoded_tokens, self.decode_s = 0, 0, 0.0
        self._chance = chance
        #: of the promotions before the next prefill
        self._promotion_s = 0.0
        self._loop = asyncio.get_running_loop()
        #: the end of the current pass; None while the engine is idle
        self._timer: asyncio.Handle | None = None
        #: when the current decode steps began, and how long each takes; None during a prefill
        self._steps: tuple[float, float] | None = None

    @property
    def used_tokens(self) -> int:
        """As SGLang reports it: without the output that running requests have yet to generate."""
        to_come = sum(job.row.output_tokens - job.generated for job in (*self.prefilling, *self.decoding))
        return self.cache.used_tokens - to_come

    def submit(self, job: Job) -> None:
        self.queue.append(job)
        if self._timer is None:
            self._timer = self._loop.call_soon(self._next_pass)
        elif self._steps is not None and len(self.queue) == 1:
            began_at, step_s = self._steps
            self._timer.cancel()
            self._decode(began_at, step_s, max(1, math.ceil((self._loop.time() - began_at) / step_s - 1e-6)))

    def abort(self, job: Job) -> None:
        if job in self.queue:
            self.queue.remove(job)
        for batch in (self.prefilling, self.decoding):
            if job in batch:
                batch.remove(job)
                self.cache.release(job.row)

    def send_backlog(self, store: RadixCache) -> None:
        """What a new holder gets. This takes no time."""
        for row in self.prefilled_rows:
            if self.cache.cached_tokens(row) == row.prompt_tokens - 1:
                store.store(row)

    def kill(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _next_pass(self) -> None:
        self._timer = self._steps = None
        chunks = self._next_chunks()
        self.has_chunked_request = any(tokens < job.prefill_left for job, tokens in chunks.items())
        noise = self._chance.lognormvariate(0, NOISE)
        if chunks:
            seconds = noise * max(self.gpu.step_s, sum(self._chunk_s(job, tokens) for job, tokens in chunks.items()))
            self._timer = self._loop.call_later(self._promotion_s + seconds, self._end_prefill, chunks, seconds)
            self._promotion_s = 0.0
        elif self.decoding:
            context_tokens = sum(job.context_tokens for job in self.decoding)
            step_s = noise * (self.gpu.step_s + self.gpu.step_token_s * context_tokens)
            until_an_end = min(job.row.output_tokens - job.generated for job in self.decoding)
            self._decode(self._loop.time(), step_s, min(until_an_end, math.ceil(MAX_DECODE_S / step_s)))
        for listener in self.listeners:
            listener.on_pass(self)

    def _chunk_s(self, job: Job, tokens: int) -> float:
        position = job.context_tokens - job.prefill_left + tokens / 2
        return tokens * (1 + position / ATTENTION_PARITY_TOKENS) / self.gpu.prefill_tokens_per_s

    def _next_chunks(self) -> dict[Job, int]:
        """The tokens of each request in the next prefill batch. At most the last request stays unfinished."""
        chunks = {job: min(CHUNK_TOKENS, job.prefill_left) for job in self.prefilling}
        while self.queue and (budget := CHUNK_TOKENS - sum(chunks.values())):
            job = self.queue[0]
            cached_tokens = self.cache.cached_tokens(job.row)
            if not self.cache.acquire(job.row):
                break
            if self.store is not None:
                promoted_tokens = max(0, self.store.cached_tokens(job.row) - cached_tokens)
                self._promotion_s += PROMOTION_TOKEN_S * promoted_tokens
                cached_tokens += promoted_tokens
            if not job.generated:
                job.cached_tokens = cached_tokens
            job.prefilled_tokens += job.row.prompt_tokens - cached_tokens
            job.prefill_left = job.context_tokens - cached_tokens
            chunks[job] = min(budget, job.prefill_left)
            self.prefilling.append(self.queue.popleft())
            for listener in self.listeners:
                listener.on_start(job)
        return chunks

    def _end_prefill(self, chunks: dict[Job, int], seconds: float) -> None:
        self.prefilled_tokens += sum(chunks.values())
        self.prefill_s += seconds
        for job in self.prefilling:
            job.prefill_left -= chunks[job]
        done = [job for job in self.prefilling if not job.prefill_left]
        self.prefilling = [job for job in self.prefilling if job.prefill_left]
        self.decoding += done
        for job in done:
            self.prefilled_rows.append(job.row)
            for store in self.target_stores:
                store.store(job.row)
        self._generate(done, 1)

    def _decode(self, began_at: float, step_s: float, steps: int) -> None:
        self._steps = began_at, step_s
        self._timer = self._loop.call_at(began_at + steps * step_s, self._end_decode, step_s, steps)

    def _end_decode(self, step_s: float, steps: int) -> None:
        self._steps = None
        self.decode_steps += steps
        self.decoded_tokens += steps * len(self.decoding)
        self.decode_s += steps * step_s
        self._generate([*self.decoding], steps)

    def _generate(self, jobs: list[Job], tokens: int) -> None:
        now = self._loop.time()
        for job in jobs:
            if not job.generated:
                job.first_token_at = now
            job.generated += tokens
            if job.generated >= job.row.output_tokens:
                job.ended_at = now
                job.response.set_result(None)
                self.decoding.remove(job)
                self.cache.release(job.row)
        for listener in self.listeners:
            listener.on_tokens(jobs)
        self._next_pass()
