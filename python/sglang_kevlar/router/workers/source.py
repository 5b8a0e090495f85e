"""Monitors external workers: which of them are ready, and when one is lost.

There are three failure detectors. An idle connection closes when the worker's process exits. A cheap request every
second shows that its HTTP server responds. The tokens of its requests show that its scheduler makes progress
(`silence`). A worker that comes back at the same address begins a new epoch.

A worker that runs SGLang-Kevlar outlives its replicas, and says in ``/ready`` that it has none. It is then lost as soon
as another worker serves. Until then its requests stay, because it has their KV. A request that the router cannot resume
stays in any case, and keeps the epoch from ending.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.dp_rank_choice import DpRankChoice
from sglang_kevlar.core.drain import Drainer
from sglang_kevlar.core.evidence import FailureFacts
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.fleet import NO_REPLICA_FIELD
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import GroupSource, Place
from sglang_kevlar.core.membership import Event, GroupChanged, GroupReady
from sglang_kevlar.core.step_times import hardware_name
from sglang_kevlar.router.workers.addresses import is_unreachable, wait_for_exit, wait_for_other_server
from sglang_kevlar.router.workers.admin_key import admin_key_of
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.workers.kv_events import follow, publishers_of
from sglang_kevlar.router.workers.pd_pairs import PdPairs
from sglang_kevlar.router.workers.probe import (
    PROBE_INTERVAL_S,
    PROBE_TIMEOUT_S,
    SERVER_INFO_PATHS,
    NotReadyError,
    ServerInfo,
    UnusableWorkerError,
    connection_error,
    model_names,
    server_info,
)
from sglang_kevlar.router.workers.published_prefixes import PublishedPrefixes
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of, first_difference
from sglang_kevlar.router.workers.silence import MAX_POLL_GAP_S, WorkerPoll, WorkerSilence
from sglang_kevlar.router.workers.table import (
    ExternalWorker,
    ExternalWorkerTable,
    TooManyWorkersError,
    WorkerAddress,
)
from sglang_kevlar.router.workers.worker_channel import WorkerChannel, WorkerEpoch

logger = logging.getLogger(__name__)

#: Beyond this share of its KV cache in use, a worker may keep the next request waiting although its queue is empty.
#: SGLang reserves the rest for the tokens that running requests will generate.
FULL_KV_SHARE = 0.6

#: Interval between two polls of a responsive worker.
POLL_INTERVAL_S = 1.0
#: Interval between two polls of an unresponsive worker.
FAST_POLL_INTERVAL_S = 0.1
#: A worker that takes longer to respond to a poll is suspect.
POLL_TIMEOUT_S = 1.0
#: Prompt tokens that a worker prefills in one batch (SGLang's --max-prefill-tokens).
PREFILL_BATCH_TOKENS = 16_384
#: SGLang tokenizes a prompt on its event loop, before it checks the length. This is added to --lease for each million
#: estimated tokens that were just sent, and is about four times what a fast tokenizer takes.
ENCODE_S_PER_MTOKEN = 25.0
#: A prompt counts as just sent until the worker has answered so many polls.
ENCODE_POLLS = 3
#: The ids of the requests with which a silent worker is probed begin with this.
PROBE_RID_PREFIX = "kevlar-probe-"
#: SGLang's health check takes a second on an idle worker.
PAUSE_PROBE_S = 3.0
#: A worker that runs SGLang-Kevlar is lost when it has had no replica for this long. A warm standby takes less. It
#: exceeds `POLL_INTERVAL_S`, so that workers which fail together are not given each other's requests.
NO_REPLICA_GRACE_S = 1.5
#: Names of the same route, newest first.
_LIVENESS_PATHS = ("/model_info", "/get_model_info")


@dataclass
class _EpochState:
    """The state of one epoch of a worker."""

    facts: ServerFacts
    http: WorkerHttp
    silence: WorkerSilence
    #: Chooses each request's DP rank; None leaves that to the worker.
    ranks: DpRankChoice | None
    channel: WorkerChannel | None = None
    #: Why the worker should get no new requests; empty if it should.
    unready: str = ""
    #: Monotonic time since which generation is paused; None if it is not.
    paused_since: float | None = None
    #: Whether the worker says that it has no replica.
    lacks_replica: bool = False
    #: Asks the worker for a token while `WorkerSilence.needs_probe`.
    probe: asyncio.Task[None] | None = None
    passed_probes: int = 0


class ExternalWorkers(GroupSource):
    def __init__(
        self,
        args: KevlarArgs,
        first: int,
        named: Sequence[WorkerAddress],
        on_event: Callable[[Event], None],
        open_channel: Callable[[WorkerEpoch], WorkerChannel] = WorkerChannel,
    ) -> None:
        """``first``: the group id of the first worker. ``named``: the initial workers. ``on_event``: receives
        membership changes. ``open_channel``: constructs the channel to a worker that has become ready.
        """
        self.table: ExternalWorkerTable
        super().__init__(ExternalWorkerTable(args, first), on_event)
        for each in named:
            self.table.add(each)
        self._states: dict[int, _EpochState] = {}
        self._args, self._open_channel = args, open_channel
        self.pairs = PdPairs(args, lambda lifecycle: self.act([GroupChanged(lifecycle.group, lifecycle.epoch)]))
        self._tasks: dict[ExternalWorker, asyncio.Task[None]] = {}
        #: The model of the frontend's own worker groups, in the format of ``/server_info``; None if there are none.
        self.own_model: ServerInfo | None = None
        #: The facts of the worker that joined last.
        self.last_joined: ServerFacts | None = None
        #: Awaited before a worker that differs from its predecessors becomes the only ready one. Receives the reason
        #: why that worker cannot resume their responses, or an empty string if it can.
        self.on_other_model: Callable[[WorkerAddress, str], Awaitable[object]] = _ignore
        #: Awaited with a worker's ``/server_info`` before the worker begins to serve.
        self.on_join: Callable[[WorkerAddress, ServerInfo], Awaitable[object]] = _ignore
        #: Called when a worker begins or ceases to serve.
        self.on_change: Callable[[], None] = lambda: None
        #: That of the failover core; None while there is no core, and so no request.
        self.drainer: Drainer | None = None

    def start(self) -> None:
        for g in self.table.groups.values():
            self._start_watch(g)

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        self.pairs.close()

    def _start_watch(self, g: ExternalWorker) -> None:
        self._tasks[g] = asyncio.get_running_loop().create_task(self._watch(g))

    def add(self, named: WorkerAddress) -> None:
        """Add a worker, evicting an unreachable one if the table is full. Raises TooManyWorkersError."""
        try:
            g = self.table.add(named)
        except TooManyWorkersError:
            if (gone := self.table.longest_unreachable()) is None:
                raise
            self.forget(gone)
            g = self.table.add(named)
        self._start_watch(g)

    def forget(self, g: ExternalWorker) -> None:
        """Remove a worker. Its remaining requests are migrated."""
        events = self.table.forget(g, clock.monotonic())
        self._tasks.pop(g).cancel()
        self._states.pop(g.id, None)
        self.act(events)

    def open(self, ready: GroupReady) -> WorkerChannel:
        g, state = ready.lifecycle.known, self._states[ready.group]
        assert isinstance(g, ExternalWorker)
        host = urlsplit(g.url).hostname or ""
        place = Place(g.url, host=host, local=False, version=f"sglang {state.facts.version}")
        is_alive = partial(_is_still_alive, ready.lifecycle, state.http)
        pairs = self.pairs if state.facts.worker_type == "decode" else None
        epoch = WorkerEpoch(ready.lifecycle, place, state.facts, state.http, is_alive, pairs, state.ranks)
        state.channel = self._open_channel(epoch)
        if state.facts.worker_type:
            self.pairs.add(state.channel)
        return state.channel

    def end(self, order: KillGroupMessage) -> None:
        """An external worker is never killed. It gets no requests, and is probed again as after a crash."""

    def describe(self, group: ExternalWorker) -> dict[str, Any]:
        state = self._states.get(group.id)
        return {
            "name": group.url,
            "host": urlsplit(group.url).hostname,
            "version": "" if state is None else f"sglang {state.facts.version}",
            "link": "http",
            "cause": group.withheld or group.unfit or group.lifecycle.cause or "; ".join(group.lifecycle.suspicions),
            "shadow": None,
            "kv": None,
            "obeys_seeds": state is not None and state.facts.obeys_seeds,
        }

    def facts(self, worker: ExternalWorker) -> ServerFacts:
        """The facts of a worker that has been ready at least once."""
        return self._states[worker.id].facts

    # ---- one worker ------------------------------------------------------------------------------------------------

    async def _watch(self, g: ExternalWorker) -> None:
        while True:
            http = WorkerHttp(g.url, g.named.key, admin_key_of(g.named, self._args))
            try:
                idle = await http.connect()
            except OSError as error:
                why = f"the worker {await connection_error(http, error)}"
                if g.unreachable_since is None:
                    logger.warning("Not routing to %s: %s", g.url, why)
                self.table.mark_unreachable(g, why, clock.monotonic())
            else:
                g.unreachable_since = None
                try:
                    if (facts := await self._probe(g, http)) is not None:
                        await self._serve(g, facts, http, idle)
                except Exception as error:
                    logger.exception("Monitoring of worker %s failed", g.url)
                    loss = Loss("unfit", f"monitoring failed: {type(error).__name__}: {error}", clock.monotonic())
                    self.act(self.table.ends(g, g.epoch, loss, loss.since))
                finally:
                    idle.close()
                    http.close()
            await asyncio.sleep(PROBE_INTERVAL_S)

    async def _probe(self, g: ExternalWorker, http: WorkerHttp) -> ServerFacts | None:
        """Probe a worker. Returns None if it cannot serve yet, or is incompatible with the other workers."""
        try:
            info = await server_info(http, self._args.model_id)
            _, schema = await http.ask("/openapi.json", seconds=PROBE_TIMEOUT_S)
            facts = facts_of(info, schema)
        except NotReadyError as why:
            if not g.unfit:
                logger.warning("Not routing to %s: the worker %s", g.url, why)
            g.unfit = f"the worker {why}"
            return None
        except OSError:
            return None  # the worker has just gone away
        except UnusableWorkerError as why:
            self._exclude(g, f"the worker {why}")
            return None
        if g.needs_token_check and not await _generates_tokens(http, facts):
            self._exclude(g, f"the worker responds, but generates no token: {g.lifecycle.cause}")
            return None
        if (own := self.own_model) is not None and not model_names(info) & model_names(own):
            self._exclude(
                g, f"the worker serves {facts.model_path}, but this frontend's groups serve {own['model_path']}"
            )
            return None
        if not self._other_ready_workers(g) and (before := self.last_joined) is not None:
            difference = facts.difference(before)
            if difference or facts.model_path != before.model_path:
                logger.warning(
                    "%s serves %s in place of %s. %s", g.url, facts.model_path, before.model_path, difference
                )
                await self.on_other_model(g.named, difference)
        await self.on_join(g.named, info)
        if difference := first_difference(facts, self._other_ready_workers(g)):
            self._exclude(g, f"other workers could not resume its responses: {difference}")
            return None
        self.last_joined = facts
        return facts

    def act(self, events: list[Event]) -> None:
        super().act(events)
        if events:
            self.on_change()

    def _other_ready_workers(self, g: ExternalWorker) -> list[tuple[str, ServerFacts]]:
        """The URL and facts of every other ready worker."""
        others = (other for other in self.table.groups.values() if other is not g and other.lifecycle.is_ready)
        return [(other.url, self.facts(other)) for other in others]

    def _exclude(self, g: ExternalWorker, why: str) -> None:
        if g.unfit != why:
            logger.error("Not routing to %s: %s", g.url, why)
        g.unfit = why
        g.role = "standby"  # it needs an operator, so no request waits for it

    async def _serve(self, g: ExternalWorker, facts: ServerFacts, http: WorkerHttp, idle: ServerConnection) -> None:
        """Run one epoch of a worker. Returns when the epoch ends."""
        ranks = DpRankChoice(facts.ranks, self._args) if self._args.dp_aware and facts.ranks > 1 else None
        state = self._states[g.id] = _EpochState(facts, http, WorkerSilence(self._args), ranks)
        logger.info("worker group %d is the SGLang %s at %s", g.id, facts.version, g.url)
        self.act(self.table.answers(g, facts, began := clock.monotonic()))
        lifecycle = g.lifecycle
        detectors = (
            wait_for_exit(http, idle),
            wait_for_other_server(http, facts),
            self._poll_until_lost(g),
            self._poll_readiness(g),
        )
        watches = [asyncio.ensure_future(watch) for watch in detectors]
        subscriptions = self._subscribe_to_kv_events(g, lifecycle)
        try:
            while lifecycle.is_ready:
                done, _ = await asyncio.wait(watches, timeout=POLL_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)
                for watch in done:
                    self.act(self.table.ends(g, lifecycle.epoch, watch.result(), clock.monotonic()))
        finally:
            for task in (*watches, *subscriptions):
                task.cancel()
            _stop_probe(state)
        if lifecycle.kill is not None:  # the worker is alive, but was fenced
            await asyncio.sleep(g.backoff.failed(clock.monotonic() - began))
        if state.lacks_replica:
            await _wait_for_replica(http)

    def _subscribe_to_kv_events(self, g: ExternalWorker, lifecycle: GroupLifecycle) -> list[asyncio.Task[None]]:
        """Subscribe to the worker's KV events, which correct the routing's estimate of its cached prefixes."""
        state, tasks = self._states[g.id], []
        for rank, endpoint in enumerate(publishers_of(g.url, state.facts.publisher)):
            indexes = [lifecycle.prompts, *([state.ranks.prompts[rank]] if state.ranks is not None else [])]
            following = follow(endpoint, state.facts.publisher["topic"], PublishedPrefixes(indexes))
            tasks.append(asyncio.get_running_loop().create_task(following))
        return tasks

    async def _poll_until_lost(self, g: ExternalWorker) -> Loss:
        """Poll the worker. Returns when its HTTP server has been silent for --lease, or its scheduler hangs."""
        state = self._states[g.id]
        polled_at = first_unanswered_at = clock.monotonic()
        silent_for, tokens = 0.0, 0
        #: `WorkerChannel.tokens_to_encode` at the last polls that the worker answered
        encoded = deque([0], maxlen=ENCODE_POLLS)
        while True:
            await asyncio.sleep(FAST_POLL_INTERVAL_S if silent_for else POLL_INTERVAL_S)
            channel = state.channel
            if not silent_for:
                first_unanswered_at = clock.monotonic()
            waiting, to_encode = (len(channel.on_next_answer), channel.tokens_to_encode) if channel else (0, 0)
            silent = await self._why_silent(g)
            poll, now = await self._poll(g, responds=not silent), clock.monotonic()
            # Only time during which we polled counts, and a worker that generates tokens is alive however slow it is.
            elapsed, polled_at = min(now - polled_at, MAX_POLL_GAP_S), now
            silent_for = silent_for + elapsed if silent and poll.tokens == tokens else 0.0
            if poll.tokens != tokens:
                state.paused_since = None
            if self._may_be_silent(g, now):
                state.silence = WorkerSilence(self._args)
            tokens = poll.tokens
            just_sent = channel.tokens_to_encode - encoded[0] if channel else 0
            if silent_for >= self._args.lease + ENCODE_S_PER_MTOKEN * just_sent / 1e6:
                facts = FailureFacts(is_from_outside=await is_unreachable(state.http))
                return Loss("hang", silent, now - silent_for, first_unanswered_at, facts)
            if not silent and channel is not None:
                encoded.append(to_encode)
                for callback in channel.on_next_answer[:waiting]:
                    callback()
                del channel.on_next_answer[:waiting]
                if (loss := self._judge_scheduler(g, channel, poll, now)) is not None:
                    return loss
            self.act(self.table.suspect(g, silent or state.silence.suspicion or state.unready))

    def _may_be_silent(self, g: ExternalWorker, now: float) -> bool:
        """Whether a lack of tokens is no reason to take the worker's requests away."""
        state = self._states[g.id]
        is_paused = state.paused_since is not None and now - state.paused_since < self._args.hold_timeout
        # SGLang-Kevlar detects its own hangs, and its --hold-timeout bounds the wait for its replica.
        recovers_by_itself = state.lacks_replica or (state.facts.is_kevlar and not self._another_serves(g))
        return is_paused or recovers_by_itself

    async def _poll_readiness(self, g: ExternalWorker) -> Loss:
        """Follow the worker's ``/ready``. Returns when the worker has no replica, and others take its requests."""
        state = self._states[g.id]
        interval_s = POLL_INTERVAL_S
        while True:
            await asyncio.sleep(interval_s)
            interval_s = POLL_INTERVAL_S
            try:
                status, lost_for_s = await _readiness(state.http)
            except OSError:
                continue
            state.lacks_replica = lost_for_s is not None
            if lost_for_s is None:
                await _explain_readiness(state, status)
                continue
            state.unready = f"{g.url} has no replica"
            if lost_for_s < NO_REPLICA_GRACE_S:
                interval_s = min(POLL_INTERVAL_S, max(FAST_POLL_INTERVAL_S, NO_REPLICA_GRACE_S - lost_for_s))
            elif self._another_serves(g) and not await self._keeps_requests(g, state.unready):
                return Loss("report", state.unready, clock.monotonic() - lost_for_s)
            self.act(self.table.suspect(g, state.unready))

    def _another_serves(self, g: ExternalWorker) -> bool:
        """The other may also be a worker group of the frontend's own."""
        loads = () if self.drainer is None else self.drainer.groups.router.groups.values()
        others = (load.lifecycle for load in loads if load.lifecycle.known is not g)
        return any(not other.suspicions and other.known.worker_type != "prefill" for other in others)

    async def _keeps_requests(self, g: ExternalWorker, cause: str) -> bool:
        return self.drainer is not None and await self.drainer.spare_unresumable(g.lifecycle, cause)

    async def _why_silent(self, g: ExternalWorker) -> str:
        """Empty if the worker's HTTP server responds. The response also updates the worker's weight version."""
        try:
            status, model_info = await self._states[g.id].http.ask(*_LIVENESS_PATHS, seconds=POLL_TIMEOUT_S)
        except OSError as error:
            return f"{g.url} does not respond: {type(error).__name__} {error}"
        if status >= 500:
            return f"{g.url} returned status {status}"
        if isinstance(model_info, dict) and isinstance(version := model_info.get("weight_version"), str):
            g.lifecycle.weight_version = version
        return ""

    def _judge_scheduler(self, g: ExternalWorker, channel: WorkerChannel, poll: WorkerPoll, now: float) -> Loss | None:
        """Act on what a poll shows of the worker's scheduler. Returns the loss if the scheduler hangs."""
        state = self._states[g.id]
        loss, silent_requests = state.silence.look(poll, now)
        if loss is not None:
            certain_since = loss.certain_since if state.paused_since is None else state.paused_since
            return Loss(loss.kind, f"{g.url}: {loss.cause}", loss.since, certain_since)
        channel.report_silent(silent_requests)
        if not state.silence.needs_probe:
            _stop_probe(state)
        elif state.probe is None or state.probe.done():
            state.probe = asyncio.ensure_future(_probe_for_token(state, channel))
        return None

    async def _poll(self, g: ExternalWorker, responds: bool) -> WorkerPoll:
        channel = self._states[g.id].channel
        if channel is None:
            return WorkerPoll(requests=0, tokens=0, prompts=0)
        mine = channel.running
        if responds:
            try:
                _, content = await channel.http.ask("/v1/loads?include=core", seconds=POLL_TIMEOUT_S)
                channel.set_loads(content["loads"])
                device = content.get("accelerator") or channel.place.host
                g.lifecycle.hardware = g.lifecycle.hardware or hardware_name(device, channel.server.info)
            except (OSError, LookupError, TypeError, msgspec.ValidationError):
                channel.set_loads([])  # older releases lack this route, or ask the scheduler
        g.lifecycle.is_kv_full = any(load.token_usage > FULL_KV_SHARE for load in channel.loads)
        channel.report_queues(max(mine, channel.running))
        waiting = sum(load.prefill_backlog for load in channel.loads)
        # A prompt yields a token as soon as it is prefilled, however many are queued behind it. The lengths of other
        # clients' prompts are unknown.
        longest = max(channel.prompt_tokens.values(), default=0)
        if g.lifecycle.foreign_requests:
            longest = channel.server.info.get("max_req_input_len") or waiting
        prompts = min(max(waiting, sum(channel.prompt_tokens.values())), longest + PREFILL_BATCH_TOKENS)
        return WorkerPoll(
            channel.running - len(channel.paused),
            channel.tokens,
            prompts,
            channel.loads,
            channel.watched(),
            self._states[g.id].passed_probes,
        )


async def _ignore(*_: object) -> None: ...


async def _is_still_alive(lifecycle: GroupLifecycle, http: WorkerHttp) -> bool:
    """Whether the worker is alive after a connection to it broke. Waits until it responds or its epoch ends."""
    while lifecycle.is_ready:
        with suppress(OSError):
            if (await http.ask(*_LIVENESS_PATHS, seconds=POLL_TIMEOUT_S))[0] < 500:
                break
        await asyncio.sleep(FAST_POLL_INTERVAL_S)
    return lifecycle.is_ready


async def _probe_for_token(state: _EpochState, channel: WorkerChannel) -> None:
    # Without a load report, nothing would show that the probe is only queued.
    with channel.probing():
        if await (_generates_tokens(channel.http, channel.server) if channel.loads else _is_healthy(channel.http)):
            state.passed_probes += 1


def _stop_probe(state: _EpochState) -> None:
    if state.probe is not None:
        state.probe.cancel()
        state.probe = None


async def _generates_tokens(http: WorkerHttp, facts: ServerFacts) -> bool:
    """Whether the worker generates a token on request.

    A busy scheduler passes SGLang's health check by itself, even if the detokenizer hangs. So the health check decides
    only for a worker that does not generate alone, or that refuses the request.
    """
    if not (facts.worker_type or facts.info.get("is_embedding")):
        body = {"input_ids": [0], "sampling_params": {"max_new_tokens": 1, "temperature": 0}, "log_metrics": False}
        try:
            rid = f"{PROBE_RID_PREFIX}{uuid.uuid4().hex}"
            if (await http.ask("/generate", body={**body, "rid": rid}, seconds=PROBE_TIMEOUT_S))[0] == 200:
                return True
        except OSError:
            return False
    return await _is_healthy(http)


async def _is_healthy(http: WorkerHttp) -> bool:
    try:
        return (await http.ask("/health_generate", seconds=PROBE_TIMEOUT_S))[0] == 200
    except OSError:
        return False


async def _is_paused(http: WorkerHttp) -> bool:
    """Whether an unready worker is paused: it holds new requests back while its scheduler responds.

    SGLang reports a pause nowhere. A worker that is shutting down fails the health check immediately, and
    ``/server_info`` needs the scheduler.
    """
    with suppress(OSError):
        try:
            await http.ask("/health_generate", seconds=PAUSE_PROBE_S)
        except TimeoutError:
            return (await http.ask(*SERVER_INFO_PATHS, seconds=PAUSE_PROBE_S))[0] == 200
    return False


async def _readiness(http: WorkerHttp) -> tuple[int, float | None]:
    """The status of ``/ready``, and for how long the worker has had no replica, if it says so. Raises OSError."""
    status, content = await http.ask("/ready", seconds=POLL_TIMEOUT_S)  # older releases lack this route
    lost_for_s = content.get(NO_REPLICA_FIELD) if status == 503 and isinstance(content, dict) else None
    return status, lost_for_s if isinstance(lost_for_s, int | float) else None


async def _wait_for_replica(http: WorkerHttp) -> None:
    """Returns when the worker has a replica again, or does not respond."""
    with suppress(OSError):
        while True:
            _, lost_for_s = await _readiness(http)
            if lost_for_s is None:
                return
            await asyncio.sleep(PROBE_INTERVAL_S)


async def _explain_readiness(worker: _EpochState, status: int) -> None:
    """Detect a pause, or a graceful shutdown, during which SGLang waits to become idle but still accepts new requests.

    ``status``: of ``/ready``. SGLang also reports itself unready after a single failed health check, and only another
    health check clears that.
    """
    if status == 503 and worker.paused_since is None and await _is_paused(worker.http):
        worker.paused_since, worker.unready = clock.monotonic(), f"{worker.http.url} is paused"
    if status != 503 or await _is_healthy(worker.http):
        worker.paused_since, worker.unready = None, ""
    elif worker.paused_since is None:
        worker.unready = f"{worker.http.url} is warming up, is shutting down, or fails its health check"
