"""The real core of our server and router (`sglang_kevlar.core`), with simulated engines as its worker groups.

The core learns what it would learn from real groups. It is told neither what an engine has cached, nor how long an
output will be, nor the engines' speeds.
"""

from __future__ import annotations

import asyncio
import math
from array import array
from collections.abc import Callable, Hashable
from typing import Any

from placement.engine import PROMOTION_TOKEN_S, Engine, Job
from placement.traces import TRACE_BLOCK
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_source import Channel, GroupSource, Place, QueuedChannel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Attempt, Entry, Journal
from sglang_kevlar.core.membership import Event, GroupReady, GroupTable
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.core.queue_report import LAST_NEW_TOKEN_RATIO, RankReport
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.pod_protocol.sibling_report import SiblingReport
from sglang_kevlar.router.workers.monitor import FULL_KV_SHARE, POLL_INTERVAL_S
from sglang_kevlar.router.workers.queue_signs import QueueSigns, Watch
from sglang_kevlar.router.workers.silence import RankLoad
from sglang_kevlar.worker.queue_reporter import REPORT_INTERVAL_S

#: what clients give as ``max_new_tokens``
OUTPUT_LIMIT_TOKENS = 32_768
#: Relay mode estimates tokens from bytes, and finds this share of them in a text of 3.5 bytes per token.
RELAY_TOKEN_SHARE = 7 / 8


class TraceRequest(InFlight):
    def __init__(self, entry: Entry, job: Job, token_share: float) -> None:
        super().__init__(entry, None)
        self.job = job
        parts = int(token_share * TRACE_BLOCK) // BLOCK
        blocks = (parts * block + part for block in job.row.hash_ids for part in range(parts))
        self._blocks = array("q", blocks)[: entry.prompt_tokens // BLOCK]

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

    def __init__(self, ready: GroupReady, frontend: Frontend, engine: Engine) -> None:
        super().__init__(ready.lifecycle, Place(str(ready.group)))
        self.engine = engine
        self._frontend = frontend
        self._wire_rids: dict[Job, str] = {}
        engine.listeners.append(self)

    def send(self, message: Any) -> None:
        if isinstance(message, TraceRequest):
            assert message.entry.attempt is not None
            self._wire_rids[message.job] = message.entry.attempt.wire_rid
            self.engine.submit(message.job)
            return
        for job in [job for job, wire_rid in self._wire_rids.items() if wire_rid == message.rid]:
            del self._wire_rids[job]
            self.engine.abort(job)

    def load(self) -> RankLoad:
        engine = self.engine
        queued_tokens = sum(job.context_tokens - engine.cache.cached_tokens(job.row) for job in engine.queue)
        return RankLoad(
            timestamp=clock.monotonic(),
            num_running_reqs=len(engine.decoding) + len(engine.prefilling),
            num_waiting_reqs=len(engine.queue),
            num_waiting_uncached_tokens=queued_tokens + sum(job.prefill_left for job in engine.prefilling),
            num_used_tokens=engine.used_tokens,
            total_prefill_uncached_tokens=engine.prefilled_tokens,
            total_prefill_busy_us=int(1e6 * engine.prefill_s),
            decode_moments=[engine.decode_steps, engine.decoded_tokens, 1e6 * engine.decode_s],
        )

    def _entry(self, job: Job) -> Entry:
        entry = self._frontend.journal.running(self._wire_rids[job])
        assert entry is not None
        return entry

    def on_start(self, job: Job) -> None: ...

    def on_pass(self, engine: Engine) -> None: ...

    def on_tokens(self, jobs: list[Job]) -> None:
        for job in filter(self._wire_rids.__contains__, jobs):
            entry = self._entry(job)
            if not entry.started:
                self._frontend.journal.mark_started(entry, 0)
            self._frontend.journal.append_tokens(entry, [0] * (job.generated - len(entry.delivered)))
            if job.response.done():
                del self._wire_rids[job]
                self._frontend.dispatcher.close(entry)
        self._frontend.dispatcher.pump()


class PolledChannel(EngineChannel):
    """An external worker, of which the router sees the output, and a load report once a second."""

    remote = True
    reports_progress = False

    def __init__(self, ready: GroupReady, frontend: Frontend, engine: Engine) -> None:
        super().__init__(ready, frontend, engine)
        self._signs = QueueSigns(engine.gpu.pool_tokens)
        self._watches: dict[Job, Watch] = {}
        self._poll()

    def load(self) -> RankLoad:
        return self._load

    def _poll(self) -> None:
        if self.closed:
            return
        self._load = load = super().load()
        self._watches = {
            job: self._watches.get(job) or Watch(wire_rid, lambda job=job: job.generated, True, None)
            for job, wire_rid in self._wire_rids.items()
        }
        lifecycle = self.lifecycle
        lifecycle.foreign_requests = self._signs.count_foreign([load], len(self._watches))
        lifecycle.is_kv_full = load.num_used_tokens > FULL_KV_SHARE * self.engine.gpu.pool_tokens
        lifecycle.report_queues(self._signs.update([load], self._watches.values(), load.timestamp), load.timestamp)
        lifecycle.passed_over = self._signs.passed_over
        if self.engine.holder is not None:
            lifecycle.sibling = SiblingReport(self.engine.server, self.engine.holder, PROMOTION_TOKEN_S)
        asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._poll)


class ReportingChannel(EngineChannel):
    """A worker group of our server, which reports starts and its queue."""

    def __init__(self, ready: GroupReady, frontend: Frontend, engine: Engine) -> None:
        super().__init__(ready, frontend, engine)
        self.remote = frontend.has_peers
        self._reported: set[str] = set()
        self._report_due_at = 0.0

    def on_start(self, job: Job) -> None:
        if job not in self._wire_rids:
            return
        self._frontend.journal.mark_started(self._entry(job), 0)
        if self._wire_rids[job] in self._reported:
            self._report_due_at = 0.0

    def on_pass(self, engine: Engine) -> None:
        """Report the queue when `worker.queue_reporter` would."""
        now, running = clock.monotonic(), len(engine.decoding) + len(engine.prefilling)
        if running and now < self._report_due_at:
            return
        self._report_due_at = now + REPORT_INTERVAL_S
        waiting = {self._wire_rids[job]: job for job in engine.queue if job in self._wire_rids}
        for wire_rid in self._reported - waiting.keys():
            self.reported_queue.remove(wire_rid)
        for wire_rid, job in waiting.items():
            if wire_rid not in self._reported:
                self.reported_queue.add(wire_rid, (0, job.generated > 0), now)
        self._reported = set(waiting)
        free_tokens = engine.cache.pool_tokens - engine.used_tokens
        report = RankReport(running, len(engine.queue), free_tokens, LAST_NEW_TOKEN_RATIO, engine.has_chunked_request)
        self.lifecycle.report_queues({0: report}, now)


class EngineSource(GroupSource):
    def __init__(self, args: KevlarArgs, on_event: Callable[[Event], None], open: Callable[..., Channel]) -> None:
        super().__init__(GroupTable(args), on_event)
        self.table.groups.update({group: KnownGroup(group, "active", args) for group in range(args.worker_groups)})
        self._open = open

    def open(self, ready: GroupReady) -> Channel:
        return self._open(ready)


class Partners(RequestHooks):
    """Stands in for the plans of `kv.replication`."""

    def __init__(self, partners: dict[int, int]) -> None:
        self._partners = partners

    def shadow_holder(self, group: int) -> int | None:
        return self._partners.get(group)


class Frontend(Failover[TraceRequest]):
    def __init__(self, replicas: int, partners: dict[int, int], is_relay: bool, has_peers: bool) -> None:
        """``partners``: to whose store each replica sends its KV. ``has_peers``: other frontends use the replicas."""
        args = KevlarArgs(worker_groups=replicas)
        metrics = NoMetrics()
        channel = PolledChannel if is_relay else ReportingChannel
        self.has_peers = has_peers
        self._token_share = RELAY_TOKEN_SHARE if is_relay else 1.0
        self._engines: dict[int, Engine] = {}
        self._source = EngineSource(args, self.on_event, lambda ready: channel(ready, self, self._engines[ready.group]))
        self._requests = 0
        groups = WorkerGroups([self._source])
        super().__init__(args, Journal(args, "replay"), groups, self, FailoverEvents(metrics), metrics)
        self.hooks.append(Partners(partners))
        self._running = asyncio.ensure_future(self.run())

    def submit(self, job: Job) -> None:
        self._raise_error()
        self._requests += 1
        prompt_tokens = math.ceil(self._token_share * job.row.prompt_tokens)
        entry = self.journal.open(str(self._requests), prompt_tokens, OUTPUT_LIMIT_TOKENS)
        self.accept(TraceRequest(entry, job, self._token_share), None)

    def remove(self, replica: int) -> None:
        known, now = self._source.table.groups[replica], clock.monotonic()
        self._source.act(self._source.table.ends(known, known.epoch, Loss("exit", "killed", now), now))

    def add(self, replica: int, engine: Engine) -> None:
        self._engines[replica] = engine
        info = InitInfo(max_total_num_tokens=engine.gpu.pool_tokens, hardware=engine.gpu.name)
        if engine.store is not None and engine.holder is None:
            info.promotion_token_s = PROMOTION_TOKEN_S
            info.inherits_store = True
            info.kv_reuse_tokens = {"kv-replication": engine.store.pool_tokens}
        table = self._source.table
        self._source.act(table.begins(table.groups[replica], info, clock.monotonic()))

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
