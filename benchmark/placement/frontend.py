"""The real core of our server (`sglang_kevlar.core`), with simulated engines as its worker groups.

The core learns what a server's frontend learns: starts, tokens, queue reports and SGLang's load reports. It is told
neither what an engine has cached, nor how long an output will be, nor the engines' constants. KV is not replicated.
"""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Callable, Hashable
from types import SimpleNamespace
from typing import Any

from placement.engine import Engine, Job
from placement.traces import TRACE_BLOCK
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_messages import HARDWARE
from sglang_kevlar.core.group_source import Channel, GroupSource, Place, QueuedChannel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Attempt, Entry, Journal
from sglang_kevlar.core.membership import Event, GroupReady, GroupTable
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.queue_report import LAST_NEW_TOKEN_RATIO, RankReport
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.worker.queue_reporter import REPORT_INTERVAL_S

#: what clients give as ``max_new_tokens``
OUTPUT_LIMIT_TOKENS = 32_768


class TraceRequest(InFlight):
    def __init__(self, entry: Entry, job: Job) -> None:
        super().__init__(entry, None)
        self.job = job
        parts = TRACE_BLOCK // BLOCK
        blocks = (parts * block + part for block in job.row.hash_ids for part in range(parts))
        self._blocks = array("q", blocks)[: job.row.prompt_tokens // BLOCK]

    @property
    def blocks(self) -> array[int]:
        return self._blocks

    @property
    def fingerprint(self) -> frozenset[Hashable]:
        return frozenset()

    def digest(self) -> bytes:
        return self.entry.rid.encode()

    def for_attempt(self, attempt: Attempt, other_host: bool = False) -> TraceRequest:
        return self

    def avoid_cached_kv(self) -> None: ...

    def close(self) -> None: ...


class EngineChannel(QueuedChannel):
    """Writes to the journal directly, as the fast path does, because messages would take most of a run's time."""

    def __init__(self, ready: GroupReady, frontend: Frontend, pool_tokens: int) -> None:
        super().__init__(ready.lifecycle, Place(str(ready.group)))
        self.engine = Engine(pool_tokens, self)
        self._frontend = frontend
        self._wire_rids: dict[Job, str] = {}
        self._reported: set[str] = set()
        self._report_due_at = 0.0

    def send(self, message: Any) -> None:
        if isinstance(message, TraceRequest):
            assert message.entry.attempt is not None
            self._wire_rids[message.job] = message.entry.attempt.wire_rid
            self.engine.submit(message.job)
            return
        for job in [job for job, wire_rid in self._wire_rids.items() if wire_rid == message.rid]:
            del self._wire_rids[job]
            self.engine.abort(job)

    def load(self) -> Any:
        engine = self.engine
        return SimpleNamespace(
            total_prefill_uncached_tokens=engine.prefilled_tokens,
            total_prefill_busy_us=1e6 * engine.prefill_s,
            decode_moments=[engine.decode_steps, engine.decoded_tokens, 1e6 * engine.decode_s],
            num_used_tokens=engine.cache.used_tokens,
        )

    def close(self) -> None:
        super().close()
        self.engine.kill()

    def _entry(self, job: Job) -> Entry:
        entry = self._frontend.journal.running(self._wire_rids[job])
        assert entry is not None
        return entry

    def on_start(self, job: Job) -> None:
        self._frontend.journal.mark_started(self._entry(job), 0)
        if self._wire_rids[job] in self._reported:
            self._report_due_at = 0.0

    def on_tokens(self, jobs: list[Job]) -> None:
        for job in jobs:
            entry = self._entry(job)
            self._frontend.journal.append_tokens(entry, [0] * (job.generated - len(entry.delivered)))
            if job.generated >= job.row.output_tokens:
                del self._wire_rids[job]
                self._frontend.dispatcher.close(entry)
        self._frontend.dispatcher.pump()

    def on_pass(self, engine: Engine) -> None:
        """Report the queue when `worker.queue_reporter` would."""
        now, running = clock.monotonic(), len(engine.decoding) + len(engine.prefilling)
        if running and now < self._report_due_at:
            return
        self._report_due_at = now + REPORT_INTERVAL_S
        waiting = {self._wire_rids[job]: job for job in engine.queue}
        for wire_rid in self._reported - waiting.keys():
            self.reported_queue.remove(wire_rid)
        for wire_rid, job in waiting.items():
            if wire_rid not in self._reported:
                self.reported_queue.add(wire_rid, (0, job.generated > 0), now)
        self._reported = set(waiting)
        free_tokens = engine.cache.pool_tokens - engine.cache.used_tokens
        report = RankReport(running, len(waiting), free_tokens, LAST_NEW_TOKEN_RATIO, engine.has_chunked_request)
        self.lifecycle.report_queues({0: report}, now)


class EngineSource(GroupSource):
    def __init__(self, args: KevlarArgs, on_event: Callable[[Event], None], open: Callable[..., Channel]) -> None:
        super().__init__(GroupTable(args), on_event)
        self.table.groups.update({group: KnownGroup(group, "active", args) for group in range(args.worker_groups)})
        self._open = open

    def open(self, ready: GroupReady) -> Channel:
        return self._open(ready)


class Frontend(Failover[TraceRequest]):
    def __init__(self, replicas: int, pool_tokens: int) -> None:
        args, metrics = KevlarArgs(worker_groups=replicas), NoMetrics()
        self._source = EngineSource(args, self.on_event, lambda ready: EngineChannel(ready, self, pool_tokens))
        self._info: dict[str, object] = {"max_total_num_tokens": pool_tokens, HARDWARE: "simulated"}
        self._requests = 0
        groups, events = WorkerGroups([self._source]), FailoverEvents(metrics)
        super().__init__(args, Journal(args, "replay"), groups, self, events, metrics)
        self._running = asyncio.ensure_future(self.run())
        for replica in range(replicas):
            self.restart(replica)

    def submit(self, job: Job) -> None:
        self._raise_error()
        self._requests += 1
        entry = self.journal.open(str(self._requests), job.row.prompt_tokens, OUTPUT_LIMIT_TOKENS)
        self.accept(TraceRequest(entry, job), None)

    def kill(self, replica: int) -> None:
        known, now = self._source.table.groups[replica], clock.monotonic()
        self._source.act(self._source.table.ends(known, known.epoch, Loss("exit", "killed", now), now))

    def restart(self, replica: int) -> None:
        table = self._source.table
        self._source.act(table.begins(table.groups[replica], self._info, clock.monotonic()))

    def close(self) -> None:
        self._raise_error()
        self._running.cancel()
        super().close()

    def _raise_error(self) -> None:
        if self._running.done():
            self._running.result()

    # ---- what a server's SGLang side does

    async def handle_message(self, channel: Channel, message: Any) -> None: ...

    def finish_aborted(self, abort: Any) -> None:
        raise RuntimeError(f"the core has refused a request: {abort.finished_reason}")

    async def prepare_group(self, channel: Channel) -> None: ...

    def group_lost(self, group: int, epoch: int) -> None: ...

    async def discard_kv(self) -> None: ...
