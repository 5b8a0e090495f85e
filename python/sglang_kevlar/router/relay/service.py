"""Enters relayed requests into the failover core, and sends admin requests to all workers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any

from starlette.types import Receive, Scope, Send

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import traced_rids
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Attempt
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.queue_rules import NEVER_QUEUED
from sglang_kevlar.http_common import client_connection, request_ids
from sglang_kevlar.http_common.midstream_errors import RelayedResponses, StartedResponse
from sglang_kevlar.http_common.routing_hints import routing_key
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.observability.stall_reports import StallReports
from sglang_kevlar.router.relay import prompt_estimate
from sglang_kevlar.router.relay.attempt import RelayAttempt, RelayContext
from sglang_kevlar.router.relay.client_response import ClientResponse
from sglang_kevlar.router.relay.http_request import HttpRequest
from sglang_kevlar.router.relay.mode_report import ModeReport
from sglang_kevlar.router.relay.planned_attempt import PlannedAttempt
from sglang_kevlar.router.relay.request import RelayedRequest, RelayJob
from sglang_kevlar.router.relay.resume import coverage, probe
from sglang_kevlar.router.relay.resume.stream import ResumeSettings
from sglang_kevlar.router.relay.resume.transcript import MIN_DEFAULT_MIB, TranscriptBudget
from sglang_kevlar.router.relay.version_constraint import EnforcingWorkers
from sglang_kevlar.router.relay.worker_client import WorkerClient, runs_model
from sglang_kevlar.router.workers import own_trouble
from sglang_kevlar.router.workers.adapters import adapters_of
from sglang_kevlar.router.workers.admin_key import admin_key_of
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.sibling_holders import SiblingHolders
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.router.workers.worker_channel import ChannelTask, WorkerChannel

#: each worker's timeout for a request that is broadcast to all
BROADCAST_TIMEOUT_S = 30.0


class _ResumeProbe(ChannelTask):
    """A task of the worker's channel, so that the fence cancels it if the worker crashes or hangs."""

    rid = "resume probe"
    is_request = False

    def __init__(self, settings: ResumeSettings, lock: asyncio.Lock) -> None:
        self._settings, self._lock = settings, lock

    async def run(self, channel: WorkerChannel) -> None:
        no_client = HttpRequest(b"POST", "", b"", (), b"", {})
        worker = WorkerClient(channel, self.rid, no_client, prompt_estimate.estimate({}))
        async with self._lock:
            with channel.probing():
                await probe.probe(worker, self._settings)


class Relay(RequestHooks):
    def __init__(
        self,
        args: KevlarArgs,
        failover: Failover[Any],
        source: ExternalWorkers,
        events: FailoverEvents,
        stalls: StallReports,
        metrics: NoMetrics,
    ) -> None:
        """``events``, ``stalls``: those of ``failover``."""
        self._args = args
        self._failover = failover
        self._metrics = metrics
        #: the current external workers, by group id
        self.workers: Mapping[int, ExternalWorker] = source.table.groups
        self.adapters = source.adapter_sync
        self.limits = failover.groups.limits
        self.enforcing_workers = EnforcingWorkers(failover.groups)
        #: If so, an empty table is an outage that requests wait out, as in a rollout that replaces all pods at once.
        self._expects_workers = args.service_discovery or bool(self.workers)
        budget = TranscriptBudget((args.relay_memory or MIN_DEFAULT_MIB) << 20)
        self.settings = ResumeSettings(
            budget,
            exact_only=args.moved_answers == "exact",
            holds_tool_calls=args.hold_tool_calls,
            holds_structured_output=args.hold_structured_output,
            all_write_records=self._all_write_records,
        )
        self.modes = ModeReport(metrics, partial(coverage.coverage, self.settings))
        #: one probe runs at a time, because each does nothing once another one has succeeded
        self._probe_lock = asyncio.Lock()
        context = RelayContext(failover, events, stalls.latency, stalls.detector, self.modes, self.settings)
        self._make_attempt = partial(_attempt_task, context)
        #: for a graceful shutdown
        self.responses = RelayedResponses()
        failover.hooks += [self, SiblingHolders(failover.groups)]

    # ---- workers -------------------------------------------------------------------------------------------------

    def serving(self) -> list[WorkerChannel]:
        """The channels of the external workers that get requests now, the least busy first."""
        groups = self._failover.groups
        loads = groups.router.groups
        channels = (groups.channels[group] for group in sorted(loads, key=lambda group: loads[group].all_requests))
        return [channel for channel in channels if isinstance(channel, WorkerChannel)]

    def _served_names(self) -> Iterator[str]:
        for channel in self._failover.groups.channels.values():
            if isinstance(channel, WorkerChannel):
                yield channel.server.served_name

    def _all_write_records(self) -> bool:
        channels = self._failover.groups.channels.values()
        return {each.server.writes_records for each in channels if isinstance(each, WorkerChannel)} == {True}

    def choose(self) -> WorkerChannel | None:
        """The worker for the current request, by --policy but without a look at the prompt; None if none serves."""
        chosen, serving = self._failover.groups.router.for_unparsed(routing_key.get()), self.serving()
        return next((channel for channel in serving if channel.group == chosen), serving[0] if serving else None)

    def load(self, worker: ExternalWorker) -> int:
        """The number of this router's requests in flight on the worker, in both modes."""
        return self._failover.groups.router.requests_on(worker.id)

    @property
    def held(self) -> int:
        """The number of requests that wait in this router."""
        return self._failover.count_held()

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        self._expects_workers = True
        if isinstance(channel, WorkerChannel) and self._args.only_routes and channel.server.worker_type != "prefill":
            channel.send(_ResumeProbe(self.settings, self._probe_lock))

    # ---- requests ------------------------------------------------------------------------------------------------

    async def to_one(self, job: RelayJob, scope: Scope, receive: Receive, send: Send) -> None:
        """Relay a request to one worker, and to the next if that one is lost."""
        await self.responses.run(scope, receive, send, partial(self._relay, job, scope, receive))

    async def _relay(self, job: RelayJob, scope: Scope, receive: Receive, downstream: StartedResponse) -> None:
        if not (self.workers or self._expects_workers):
            return await self._refuse(job, downstream, "no worker is registered yet: add one by POST /workers")
        if adapters := adapters_of(job.http.fields, self._served_names()):
            await self.adapters.look_for(adapters)
        bound_to = None
        # A question about the workers is not held. Beside groups of its own, a frontend has to pick an external worker.
        if job.reason is None or not self._args.only_routes:
            if self.workers:
                await self._failover.first_group()
            serving = self.serving()
            if job.constraint is not None:
                serving = [channel for channel in serving if job.constraint.accepts(channel.lifecycle)]
            if not serving:
                return await self._refuse(job, downstream, "no worker can be reached")
            bound_to = None if self._args.only_routes else serving[0].group
        response = ClientResponse(downstream, scope.get(client_connection.SCOPE_KEY))
        request = self._submit(job, adapters, response, bound_to)
        try:
            await response.deliver(receive, partial(self._abandon, request))
        finally:
            self._abandon(request)

    async def _refuse(self, job: RelayJob, downstream: StartedResponse, why: str) -> None:
        if job.reason is not None:  # a health check is no client's request
            self._metrics.refused("no_group")
        await downstream.fail(Failure(503, why, "no_group", RETRY_AFTER_S))

    def _submit(
        self, job: RelayJob, adapters: tuple[str, ...], response: ClientResponse, bound_to: int | None
    ) -> RelayedRequest:
        dispatcher = self._failover.dispatcher
        prompt = prompt_estimate.estimate(job.http.fields, adapters[0] if adapters else None)
        entry = dispatcher.open_entry(
            traced_rids.new_rid(dict(job.http.headers).get(request_ids.HEADER, b"relayed")),
            prompt_tokens=prompt.tokens,
            max_new_tokens=prompt.max_new_tokens,
            non_resumable_reason=None,
            bound_to=bound_to,
            pinned_group=None,
            call=None,
        )
        request = RelayedRequest(entry, job, prompt, adapters, response, self._make_attempt)
        if runs_model(job.http.method, job.http.path) and job.reason is not None:
            request.priority = self._failover.groups.queue_rules.priority_of(job.http.fields.get("priority"))
        else:
            request.priority = NEVER_QUEUED
        request.preferred_group = job.group
        if job.group is None:
            request.preferred_group = self._failover.groups.router.of_key(routing_key.get())
        dispatcher.add(request)
        dispatcher.place(request)
        return request

    def _abandon(self, request: RelayedRequest) -> None:
        """End a request whose client is gone. Closing the connection to its worker aborts it there."""
        dispatcher = self._failover.dispatcher
        if dispatcher.in_flight.get(request.entry.rid) is request:
            request.abort_requested = True
            if request.entry.attempt is not None:
                dispatcher.abort_attempt(request)
            dispatcher.close(request.entry)
            dispatcher.pump()

    async def to_all(self, request: HttpRequest) -> Mapping[str, str]:
        """Broadcast a request to all workers. Returns the errors, by URL."""
        workers = [*self.workers.values()]
        problems = await asyncio.gather(*(_problem_at(worker, request, self._args) for worker in workers))
        return {worker.url: problem for worker, problem in zip(workers, problems, strict=True) if problem}


def _attempt_task(context: RelayContext, request: RelayedRequest, attempt: Attempt) -> RelayAttempt:
    task_type = RelayAttempt if request.entry.attempt is attempt else PlannedAttempt
    return task_type(context, request, attempt)


async def _problem_at(worker: ExternalWorker, request: HttpRequest, args: KevlarArgs) -> str:
    """Send an admin request to a worker. Returns why it failed; empty if it did not."""
    http = WorkerHttp(worker.url, admin_key_of(worker.named, args) or worker.named.key, host=worker.http.host)
    headers = request.header_lines(http.key is not None)
    exchange = http.exchange(request.method, request.target, headers, request.body, may_use_reserve=True)
    try:
        async with asyncio.timeout(BROADCAST_TIMEOUT_S), exchange as (status, connection):
            text = (await connection.read()).decode(errors="replace")
    except OSError as error:
        return own_trouble.cause_of(error, worker.url) or str(error) or type(error).__name__
    finally:
        http.close()
    if status == 401:
        return "status 401: the worker requires another key; if it has an admin key, set --worker-admin-api-key"
    return "" if status < 400 else f"status {status}: {text[:200].strip()}"
