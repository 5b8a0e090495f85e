"""The channel to one epoch of an external worker, as both router modes use it. Each request runs as one asyncio task.

The channel tracks what the worker has to do, for hang detection, poison requests and PD disaggregation. Relay mode
sends it a `ChannelTask`. Token mode's subclass (`token_mode.resume.channel`) also takes SGLang's messages.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import islice
from typing import Any

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.adapter_holders import without_other_adapters
from sglang_kevlar.core.dp_rank_choice import DpRankChoice, DpRankLoad
from sglang_kevlar.core.faults import RETURNABLE_ABORT, AttemptBudget, Fault, FaultKind, Situation, Step
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Place, QueuedChannel
from sglang_kevlar.core.interfaces import Abort
from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.workers import faults
from sglang_kevlar.router.workers.http import WorkerHttp, message_of, parsed
from sglang_kevlar.router.workers.partial_events import PartialEvents
from sglang_kevlar.router.workers.pd_pairs import PdPairs, PrefillRefusedError, prefill_crash
from sglang_kevlar.router.workers.prefill_throttle import MAX_PAUSE_S, MAX_PREFILL_S, PrefillThrottle
from sglang_kevlar.router.workers.queue_signs import QueueSigns, Watch
from sglang_kevlar.router.workers.senders import Sender, sender_of
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.router.workers.silence import RankLoad, RequestPoll

logger = logging.getLogger(__name__)

#: Interval between two tries at a worker whose queue is full.
QUEUE_FULL_INTERVAL_S = 0.5
#: Timeout of the question whether a worker is paused. The end of a response may wait for it.
READINESS_TIMEOUT_S = 1.0
#: How many prompts a worker is assumed to prefill at once.
MAX_CONCURRENT_PREFILLS = 8
#: Timeout of a control request.
CONTROL_TIMEOUT_S = 60.0
#: The route whose aborted responses have token ids. Trainers use it.
NATIVE_PATH = "/generate"
#: The faults that do not suggest a crash.
_REFUSALS = (FaultKind.ABORT, FaultKind.QUEUE_FULL, FaultKind.NO_ADAPTER, FaultKind.TOO_LONG, FaultKind.NOT_RESUMED)
#: The faults of a prefill worker that its client gets.
_FINAL_AT_PREFILL = (FaultKind.TOO_LONG, FaultKind.NO_ADAPTER)


@dataclass(frozen=True)
class WorkerEpoch:
    """What `source.ExternalWorkers` knows of a worker that has become ready."""

    lifecycle: GroupLifecycle
    place: Place
    facts: ServerFacts
    http: WorkerHttp
    #: `WorkerMonitor.is_alive` and `WorkerMonitor.is_replaced_by_proxy`, for this epoch.
    is_alive: Callable[..., Awaitable[bool]]
    is_replaced_by_proxy: Callable[[], Awaitable[bool]]
    #: `WeightsProbes.before_resume`
    renew_probe: Callable[[WorkerChannel], Awaitable[None]]
    #: Provides prefill workers; None unless this is a decode worker.
    pairs: PdPairs | None = None
    #: Chooses each request's DP rank; None leaves that to the worker.
    ranks: DpRankChoice | None = None
    #: `WorkerMonitor.attempt_header`
    attempt_header: Callable[[str], bytes] = lambda wire_rid: b""
    #: `WorkerMonitor.confirm_reports`
    confirm_reports: Callable[[], bool] = lambda: True


class ChannelTask(ABC):
    """An attempt that talks to the worker by itself. An abort or the fence cancels it."""

    #: the attempt's wire id
    rid: str
    #: False for the router's own work. No abort cancels it; the core aborts all requests of a worker that joins.
    is_request = True

    @abstractmethod
    async def run(self, channel: WorkerChannel) -> None: ...


class WorkerChannel(QueuedChannel):
    remote = True
    reports_progress = False

    def __init__(self, epoch: WorkerEpoch) -> None:
        super().__init__(epoch.lifecycle, epoch.place)
        self.server, self.http, self.pairs = epoch.facts, epoch.http, epoch.pairs
        self.is_alive, self._ranks = epoch.is_alive, epoch.ranks
        self._is_replaced_by_proxy = epoch.is_replaced_by_proxy
        self._renew_probe = epoch.renew_probe
        self.attempt_header = epoch.attempt_header
        self._confirm_reports = epoch.confirm_reports
        #: Whether polls keep the label of the worker's weights up to date.
        self.is_label_polled = True
        #: For each request, that label when the core last let the request go here.
        self._labels: dict[str, str] = {}
        self._runs: dict[str, asyncio.Task[None]] = {}
        #: The keys in `_runs` that are no client's request, see `ChannelTask.is_request`.
        self._own_runs: dict[str, AttemptBudget] = {}
        self._background_tasks: set[asyncio.Task[None]] = set()
        #: Tokens to prefill for each request that has produced no output yet.
        self.prompt_tokens: dict[str, int] = {}
        #: The requests whose prompts have media.
        self.with_media: set[str] = set()
        #: The route that each request's client has called.
        self.paths: dict[str, str] = {}
        #: The requests that do not run the model, such as ``/server_info``.
        self.questions: set[str] = set()
        #: Requests that the worker has accepted and that have no output yet, with the callback that reports each as
        #: started. None once it was called.
        self._accepted: dict[str, Callable[[], object] | None] = {}
        self._throttle = PrefillThrottle()
        #: Migrated requests in prefill on this worker: token count, monotonic start time, and `MAX_PREFILL_S` timer.
        self._prefilling: dict[str, tuple[int, float, asyncio.TimerHandle]] = {}
        self._watches: set[Watch] = set()
        #: those of `_watches` that get each token as it is generated
        self._streams: set[Watch] = set()
        self._signs = QueueSigns(self.server.capacity // self.server.ranks)
        #: For each request whose output limit this worker has refused: the limit to send instead.
        self.output_limits: dict[str, int] = {}
        self._has_refused_abort = False
        self.partial_events = PartialEvents()
        #: Called once the worker has answered a poll that began after they were added.
        self.on_next_answer: list[Callable[[], None]] = []
        #: Estimated tokens of all prompts so far that the worker had to tokenize, with an allowance for each resume.
        self.tokens_to_encode = 0
        #: Requests whose output is not being read, because their clients are slow.
        self.paused: set[str] = set()
        #: Tokens received from the worker so far. In relay mode it only grows whenever output arrives.
        self.tokens = 0
        self._probes = 0
        #: The last load report of each of the worker's schedulers: without our queued probes, and parsed as it came.
        self.load_report: list[Any] = []
        self.loads: list[RankLoad] = []
        #: Whether that report has more requests than we have had there at any time since the one before.
        #: `GroupLifecycle.foreign_requests` is an estimate, which may count a request of ours between two polls.
        self.is_shared = False
        self._most_running = 0

    def assigns_shadow(self) -> bool:
        return False

    @property
    def running(self) -> int:
        return len(self._runs)

    @property
    def runs_model(self) -> bool:
        return any(rid not in self.questions for rid in self._runs)

    @property
    def generates(self) -> bool:
        """Whether a client's request generates here."""
        return bool(self._watches)

    def set_loads(self, report: Any) -> None:
        """``report``: the member ``loads`` of the worker's ``/v1/loads``. Raises msgspec.ValidationError."""
        loads = msgspec.convert(report, list[RankLoad], strict=False)
        if loads != self.loads:
            self.is_shared = sum(load.requests for load in loads) > self._most_running + self._probes
            self._most_running = self.running
        self.loads, self.load_report, probes = loads, [], self._probes
        for rank, load in zip(report, self.loads, strict=True):
            clients = max(0, load.num_waiting_reqs - probes)
            probes -= load.num_waiting_reqs - clients
            self.load_report.append({**rank, "num_waiting_reqs": clients})

    @contextmanager
    def probing(self) -> Iterator[None]:
        """Within the block, the worker has a request of the router's own. If the worker has a queue, the probe is taken
        to be in it, and is left out of the load: it must keep no client's request from moving there."""
        self._probes += 1
        try:
            yield
        finally:
            self._probes -= 1

    def report_queues(self, ours: int) -> None:
        """Call this after each poll of the worker's load. ``ours``: our most requests there during that poll."""
        loads = msgspec.convert(self.load_report, list[RankLoad], strict=False)
        self.lifecycle.foreign_requests = self._signs.count_foreign(loads, ours)
        watches, now = [watch for watch in self._watches if watch.rid not in self.paused], clock.monotonic()
        self.lifecycle.ranks.clear()  # a poll may fail
        self.lifecycle.report_queues(self._signs.update(loads, watches, now), now)
        self.lifecycle.passed_over = self._signs.passed_over

    @property
    def held_requests(self) -> int:
        return len(self.lifecycle.waiting_for_capacity) + self._throttle.waiting

    def queued(self) -> Iterable[tuple[str, float]]:
        return self._signs.retracted().items()

    def confirm_reports(self) -> bool:
        return self._confirm_reports()

    def awaits_output(self, wire_rid: str) -> bool:
        return wire_rid in self.prompt_tokens

    def rank_loads(self) -> Sequence[RankLoad]:
        return self.loads

    def choose_rank(self, prompt_tokens: int, blocks: Callable[[], Sequence[int]]) -> int | None:
        """The DP rank for a request, or None if the worker decides. ``blocks`` returns the prompt's block hashes."""
        if self._ranks is None:
            return None
        self._ranks.observe(DpRankLoad(r.dp_rank, r.timestamp, r.requests, r.num_total_tokens) for r in self.loads)
        return self._ranks.choose(prompt_tokens, blocks=blocks())

    # ---- requests ------------------------------------------------------------------------------------------------

    def send(self, message: Any) -> None:
        if self.closed:
            return
        if isinstance(message, ChannelTask):
            if not message.is_request:
                self._own_runs[message.rid] = AttemptBudget()
            self._start(message.rid, message.run(self))
        elif isinstance(message, Abort):
            self._cancel(message)

    def _start(self, rid: str, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._runs[rid] = asyncio.get_running_loop().create_task(coroutine)
        task.add_done_callback(lambda _: self._forget(rid))
        self._labels[rid] = self.lifecycle.identity.label
        self._most_running = max(self._most_running, self.running)

    def _cancel(self, abort: Abort) -> list[str]:
        """Cancel the requests that an abort names. Returns their ids."""
        if abort.rid in self._runs and not abort.abort_all:
            rids = [abort.rid]
        else:  # the worker's other clients keep their requests, even when all of ours are aborted
            rids = [rid for rid in self._runs if abort.abort_all or rid.startswith(abort.rid or "\0")]
        rids = [rid for rid in rids if rid not in self._own_runs]
        for rid in rids:
            self._runs.pop(rid).cancel()
        return rids

    def _forget(self, rid: str) -> None:
        self._runs.pop(rid, None)
        self._own_runs.pop(rid, None)
        self._labels.pop(rid, None)
        self.prompt_tokens.pop(rid, None)
        self.with_media.discard(rid)
        self.paths.pop(rid, None)
        self.questions.discard(rid)
        self._accepted.pop(rid, None)
        self.output_limits.pop(rid, None)
        self.paused.discard(rid)
        self._end_prefill(rid)

    async def admit_migrated(self, rid: str, tokens: int, priority: Any) -> None:
        """Wait until the worker may prefill a migrated stream (`prefill_throttle`). ``priority``: as it was sent."""
        await self._throttle.begin(tokens, QueueRules.from_flags(self.server.info).priority_of(priority))
        expiry = asyncio.get_running_loop().call_later(MAX_PREFILL_S, self._end_prefill, rid)
        self._prefilling[rid] = tokens, clock.monotonic(), expiry

    def accepted(self, rid: str, on_started: Callable[[], object]) -> None:
        """The worker has the request. ``on_started`` is called once the worker may be prefilling it."""
        self._accepted.setdefault(rid, on_started)
        self._report_started()

    def prefilled(self, rid: str) -> None:
        """The request's prefill is done."""
        self._accepted.pop(rid, None)
        self._report_started()
        self._end_prefill(rid, pause=True)

    def _report_started(self) -> None:
        """Report the requests that the worker may be prefilling, so that a crash can be attributed to one of them.

        The worker reports nothing before a request's first token, but it starts requests in order, and only a few at a
        time.
        """
        for rid, on_started in list(islice(self._accepted.items(), MAX_CONCURRENT_PREFILLS)):
            if on_started is not None:
                self._accepted[rid] = None
                on_started()

    def _end_prefill(self, rid: str, pause: bool = False) -> None:
        """Release the prefill throttle. ``pause``: let the streams that this prefill stalled decode before the next."""
        if rid not in self._prefilling:
            return
        tokens, since, expiry = self._prefilling.pop(rid)
        expiry.cancel()
        if tokens:
            self._throttle.end(tokens, min(clock.monotonic() - since, MAX_PAUSE_S) if pause else 0.0)

    # ---- faults --------------------------------------------------------------------------------------------------

    async def check_sender(self, path: str, status: int, body: bytes) -> None:
        """Raises FaultError if a proxy has sent this whole response in the worker's place."""
        sender = sender_of(path, status, body)
        if sender is Sender.PROXY or (sender is Sender.UNCERTAIN and await self._is_replaced_by_proxy()):
            raise faults.FaultError(faults.of_proxy(status, self.http.url))

    async def confirm_weights(self, rid: str) -> None:
        """Call this before a stream resumes here. If the worker has got other weights unnoticed, the stream migrates.

        Raises CannotResumeError if it cannot.
        """
        expected = self.lifecycle.identity
        await self._renew_probe(self)
        if expected.differs_from(self.lifecycle.identity):
            why = f"{self.http.url} no longer has the weights on which it began"
            await self.recover(rid, faults.not_resumed(why, groups_differ=True))
            raise CannotResumeError(why)

    def expects_label(self, rid: str) -> bool:
        return self.is_label_polled and bool(self._labels.get(rid))

    async def poll_label(self) -> str:
        """The worker's weight version, by a poll that begins now."""
        await self.is_alive()
        return self.lifecycle.identity.label

    def check_label(self, rid: str, version: object) -> None:
        """Raises FaultError if the first output of a resumed response has another weight version than it began with.

        No poll shows an update before it is done, and the request may have waited for that.
        """
        if self.expects_label(rid) and isinstance(version, str) and version != self._labels[rid]:
            why = f"{self.http.url} now has weight version {version}, not {self._labels[rid]}"
            raise faults.FaultError(Fault(FaultKind.UPDATED, 502, why))

    async def ask(
        self, path: str, body: Mapping[str, Any], headers: bytes, timeout_s: float | None = None
    ) -> tuple[int, Any]:
        """`WorkerHttp.ask` for a client's request. Raises OSError, and FaultError as `check_sender` does."""
        exchange = self.http.stream(path, body, headers, may_use_reserve=timeout_s is not None)
        async with asyncio.timeout(timeout_s), exchange as (status, connection):
            content = await connection.read()
        await self.check_sender(path, status, content)
        return status, parsed(content)

    async def recover(self, rid: str, fault: Fault) -> bool:
        """Let the core decide about a fault. Returns True to send the request here again, False to pass the fault on.

        If the request migrates or fails instead, its task is cancelled.
        """
        if fault.kind is FaultKind.ABORT and not await self._is_paused():
            return False  # someone wanted this abort
        if fault.kind is FaultKind.ABORT and self.paths.get(rid) == NATIVE_PATH:
            fault = RETURNABLE_ABORT
        if fault.kind not in _REFUSALS:
            # A crash is the fence's business, which also finds poison requests.
            await self.is_alive(was_misrouted=fault.is_misrouted)
        if (own := self._own_runs.get(rid)) is not None:
            step = own.decide(fault, Situation(self.group), clock.monotonic()).step
        else:
            step = await self.on_fault(self, rid, fault)
        if step is Step.END:
            if (task := self._runs.pop(rid, None)) is not None:
                task.cancel()
            raise asyncio.CancelledError
        if rid in self._labels:
            self._labels[rid] = self.lifecycle.identity.label
        if step is Step.WAIT:
            await self._wait_for_capacity(rid)
        return self._shorten(rid, fault) if step is Step.SHORTEN else step is not Step.PASS_ON

    def _shorten(self, rid: str, fault: Fault) -> bool:
        """Returns False if the request was already sent with a limit that should fit."""
        # SGLang never starts a request with ``ignore_eos`` that fills its pool (`worker.pool_reserve`).
        reserve = 2 * (self.server.info.get("page_size") or 1) + 1
        space = self.server.limits.max_req_len - fault.prompt_tokens - reserve
        if not 0 < space < self.output_limits.get(rid, fault.max_new_tokens):
            return False
        self.output_limits[rid] = space
        return True

    async def _is_paused(self) -> bool:
        """SGLang's ``/pause_generation`` makes the worker unready before it aborts the requests.

        A worker that is shutting down is unready too, but fails its health check at once.
        """
        is_unready = False
        with suppress(OSError):
            if is_unready := (await self.http.ask("/ready", seconds=READINESS_TIMEOUT_S))[0] == 503:
                return (await self.http.ask("/health_generate", seconds=READINESS_TIMEOUT_S))[0] == 200
        return is_unready

    async def _wait_for_capacity(self, rid: str) -> None:
        """Wait before a retry. Meanwhile the request counts as queued, so `core.rebalance` may move or withdraw it."""
        self.lifecycle.waiting_for_capacity.add(rid)
        try:
            await asyncio.sleep(QUEUE_FULL_INTERVAL_S)
        finally:
            self.lifecycle.waiting_for_capacity.discard(rid)

    @contextmanager
    def watching(self, rid: str, outputs: Callable[[], int], is_streamed: bool, rank: Any) -> Iterator[None]:
        """Watch one try for silence. ``rank``: the request's field for the DP rank, which may have any type."""
        is_streamed = is_streamed and self.server.info.get("stream_interval", 1) == 1
        watch = Watch(rid, outputs, is_streamed, rank if isinstance(rank, int) else None)
        self._watches.add(watch)
        if is_streamed:
            self._streams.add(watch)
        try:
            yield
        finally:
            self._watches.remove(watch)
            self._streams.discard(watch)

    def watched(self) -> dict[Hashable, RequestPoll]:
        watches = (watch for watch in self._watches if watch.rid not in self.paused)
        return {watch: RequestPoll(watch.outputs(), watch.is_streamed, watch.rank) for watch in watches}

    @property
    def has_streams(self) -> bool:
        """Whether a try gets each token as it is generated, and has had one."""
        return any(each.rid not in self.paused and each.outputs() for each in self._streams)

    @property
    def streamed(self) -> int:
        """How many tries get each token as it is generated, with those that have had none yet."""
        if not self.paused:  # this is read five times a second, so the usual case visits no request
            return len(self._streams)
        return sum(each.rid not in self.paused for each in self._streams)

    def report_silent(self, silent: Mapping[Any, float]) -> None:
        """``silent``: `silence.Verdict.silent`."""

        async def report(rid: str, seconds: float) -> None:
            why = f"{self.http.url} sent nothing for it for {seconds:.0f} s"
            await self.on_fault(self, rid, Fault(FaultKind.SILENCE, 504, why, blames_worker=True))

        for watch, seconds in silent.items():
            self._spawn(report(watch.rid, seconds))

    # ---- PD disaggregation, and aborts ---------------------------------------------------------------------------

    async def compute(self, path: str, body: Mapping[str, Any], prompt_tokens: int, headers: bytes = b"") -> Any:
        """Prefill a request that another worker decodes. Returns this worker's response.

        Raises FaultError, PrefillRefusedError.
        """
        key, task = f"prefill {body['bootstrap_room']}", asyncio.current_task()
        assert task is not None
        self._runs[key], self.prompt_tokens[key] = task, prompt_tokens
        try:
            status, content = await self.ask(path, body, headers)
        except asyncio.CancelledError:
            if isinstance(body["rid"], str):
                self.abort_at_worker(body["rid"])
            raise
        except (OSError, faults.FaultError) as error:
            failed = faults.of_error(error, self.http.url)
            if not await self.is_alive(was_misrouted=failed.is_misrouted):
                raise prefill_crash(self.http.url) from error
            raise faults.FaultError(failed) from error
        finally:
            self._forget(key)
        self.tokens += 1
        if status == 200:
            return content
        message = message_of(content, status)
        if (fault := faults.of_status(status, message)) is None or fault.kind in _FINAL_AT_PREFILL:
            raise PrefillRefusedError(status, without_other_adapters(message))
        # The decode worker is not to blame, and may get another prefill worker.
        why = f"prefill worker {self.http.url} failed ({message})"
        raise faults.FaultError(fault if fault.kind is FaultKind.QUEUE_FULL else faults.broken(why))

    def abort_at_worker(self, rid: str) -> None:
        """``rid``: the id under which the worker knows the request."""

        async def abort() -> None:
            with suppress(OSError):  # the worker also aborts a request whose connection closes
                status, _ = await self.http.ask("/abort_request", body={"rid": rid}, seconds=CONTROL_TIMEOUT_S)
                if status in (401, 403) and not self._has_refused_abort:
                    self._has_refused_abort = True
                    logger.warning(
                        "%s refuses aborts with status %d: set --worker-admin-api-key", self.http.url, status
                    )

        self._spawn(abort())

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._background_tasks.add(task)
        task.add_done_callback(self._background_tasks.discard)

    def close(self) -> None:
        super().close()
        for task in self._runs.values():
            task.cancel()
        self._runs.clear()
