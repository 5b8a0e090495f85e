"""Carries out `core.fleet` and `server.kubelet_probes` in the frontend of a server with replicas of its own."""

from __future__ import annotations

import logging
import os
from functools import partial
from typing import TYPE_CHECKING

from starlette.responses import JSONResponse, Response

from sglang_kevlar.core import clock
from sglang_kevlar.core.dispatcher import ABORTS_PER_ITERATION
from sglang_kevlar.core.fleet import GIVEN_BACK, ReplicaOutage, stays_as_suspect
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.loop_budget import PerIterationLimiter
from sglang_kevlar.http_common.admin_routes import status_response
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.pod_protocol.outage import NO_REPLICA_FIELD, ROUTER_HEADER
from sglang_kevlar.server import kubelet_probes, middleware
from sglang_kevlar.server.canary import CanarySender
from sglang_kevlar.server.outcome import RequestOutcome, outcome_of
from sglang_kevlar.server.plugin import Frontend, ServerPlugin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from fastapi import FastAPI, Request
    from starlette.types import ASGIApp, Receive, Scope, Send

    from sglang_kevlar.config.plan import KevlarArgs
    from sglang_kevlar.server.failover import SglangFailover
    from sglang_kevlar.server.in_flight import SglangRequest

logger = logging.getLogger(__name__)

#: While siblings lend their replicas, a request waits this long for capacity there before it is given back.
SIBLING_WAIT_S = 1.0
#: After this long kubelet has sent each of its probes, so the log can say what is wrong with them before a crash does.
PROBES_KNOWN_AFTER_S = 600.0


class OutagePlugin(ServerPlugin):
    """For a server that is not one of a fleet. Only ``/ready`` says more during an outage, for our router."""

    def attach(self, frontend: Frontend) -> None:
        self._failover = frontend.failover
        self._watch = _OutageWatch(frontend.failover)
        self._has_warned = False
        frontend.failover.hooks.append(self._watch)

    def wrap_app(self, app: FastAPI) -> None:
        middleware.add_outermost(app, _Probes, self._answer)

    def _answer(self, path: str, is_kubelet: bool) -> Response | None:
        """The response to a GET request; None leaves it to the route."""
        if is_kubelet and (response := self._answer_kubelet(path)) is not None:
            return response
        if path == "/ready" and (lost_for_s := self._watch.outage.lost_for_s(clock.monotonic())) is not None:
            return JSONResponse({NO_REPLICA_FIELD: round(lost_for_s, 3)}, 503)
        return None

    def _answer_kubelet(self, path: str) -> Response | None:
        is_health = path in ("/health", "/health_generate")
        if is_health and not self._has_warned and len(self._failover.worker_groups.ids()) == 1:
            self._has_warned = True
            logger.warning(
                "Kubernetes probes %s, which answers 503 while this server's only replica restarts. If that is a "
                "liveness probe, Kubernetes then kills the pod with all requests that wait for the replica. Probe %s "
                "instead.",
                path,
                FRONTEND_READY,
            )
        return None


class FleetPlugin(OutagePlugin):
    """For --fleet on."""

    def __init__(self, args: KevlarArgs) -> None:
        self._args = args
        self._probes = kubelet_probes.KubeletProbes()

    def attach(self, frontend: Frontend) -> None:
        super().attach(frontend)
        frontend.failover.hooks += [_GiveBack(frontend.failover, self._watch.outage), CanarySender(frontend.failover)]
        if "KUBERNETES_SERVICE_HOST" in os.environ:
            frontend.failover.hooks.append(_ProbeAdvice(self._probes, self._watch.outage))
        if self._args.early_keep_alive:
            logger.warning("--early-keep-alive has no effect in a fleet, whose router must be able to retry.")

    async def admit_call(self, request: Request | None) -> None:
        if (outcome := outcome_of(request)) is None:
            return
        outcome.in_fleet = True
        is_taken_over = outcome.kept is not None and outcome.kept.recorded is not None
        is_from_own_router = any(name == ROUTER_HEADER for name, _ in outcome.headers)
        if not is_taken_over and not is_from_own_router:
            outcome.is_retried_by_router = True
            outcome.on_dispatch = None  # headers would fix the status, so they wait for the first token

    def _answer_kubelet(self, path: str) -> Response | None:
        self._probes.note(path)
        if self._failover.groups.router.any_serves():
            return None
        duration_s = self._watch.outage.duration_s(clock.monotonic()) or 0.0
        is_worth_waiting = duration_s < self._failover.dispatcher.waiting.queue.timeout_s
        passes = self._probes.passes_without_replica(path, is_worth_waiting)
        return None if passes is None else status_response(passes)


class _Probes:
    """An ASGI middleware that lets ``answer`` respond to GET requests ahead of their routes."""

    def __init__(self, app: ASGIApp, answer: Callable[[str, bool], Response | None]) -> None:
        self._app = app
        self._answer = answer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        response = None
        if scope.get("method") == "GET":
            agent = next((value for name, value in scope["headers"] if name == b"user-agent"), b"")
            path = scope["path"].removeprefix(scope.get("root_path", ""))
            response = self._answer(path, agent.startswith(kubelet_probes.USER_AGENT))
        await (response or self._app)(scope, receive, send)


class _OutageWatch(RequestHooks):
    def __init__(self, failover: SglangFailover) -> None:
        self._channels = failover.groups.channels
        self.outage = ReplicaOutage()
        self._has_polled = False

    async def poll(self) -> None:
        if not self._has_polled:  # a frontend may start during an outage, and then sees no change
            self._has_polled = True
            self.on_groups_changed()

    def on_groups_changed(self) -> None:
        self.outage.observe([channel.lifecycle for channel in self._channels.values()], clock.monotonic())


class _GiveBack(RequestHooks):
    """Refuses the requests that a router can retry, wherever they wait in this frontend."""

    def __init__(self, failover: SglangFailover, outage: ReplicaOutage) -> None:
        self._failover = failover
        self._dispatcher = failover.dispatcher
        self._outage = outage
        self._endings = PerIterationLimiter(ABORTS_PER_ITERATION)
        #: by ``id``: the requests that were ahead of the hold queue at the last poll, each with the time since when
        self._unsubmitted: dict[int, tuple[RequestOutcome, float]] = {}

    async def poll(self) -> None:
        now, borrowing = clock.monotonic(), self._failover.groups.borrowing
        seen_before, self._unsubmitted = self._unsubmitted, {}
        if not self._outage.gives_back(now):
            return
        held = [self._dispatcher.in_flight[each.rid] for each in self._dispatcher.waiting]
        wait_s = SIBLING_WAIT_S if borrowing.may_lend_new_requests() else 0.0
        overdue = [each for each in held if now - each.waits_since >= wait_s]
        # A batch is retried as a whole, so one suspect keeps all of it here, as does a request that a sibling runs.
        staying = {id(each.outcome) for each in (*filter(self._is_suspect, held), *self._on_siblings())}
        for request in overdue:
            if _can_be_retried(request.outcome) and id(request.outcome) not in staying:
                self._endings.enter(partial(self._refuse_if_held, request))
        if wait_s and not overdue:
            return  # requests are being prepared for a sibling, or wait for those that run there

        def has_waited(outcome: RequestOutcome) -> bool:
            if not _can_be_retried(outcome) or outcome.submitted:
                return False
            _, since = self._unsubmitted[id(outcome)] = seen_before.get(id(outcome), (outcome, now))
            return now - since >= wait_s

        # These wait for a slot of --max-concurrent-requests or for --media-memory, which the streams may keep.
        self._failover.slots.refuse_waiting(GIVEN_BACK)
        for _ in range(middleware.fail_unstarted_responses(GIVEN_BACK, has_waited)):
            self._failover.metrics.refused(GIVEN_BACK.kind)

    def _on_siblings(self) -> Iterator[SglangRequest]:
        for channel in self._failover.groups.borrowed.values():
            yield from self._dispatcher.requests_on(channel.group, channel.epoch)

    def _is_suspect(self, request: SglangRequest) -> bool:
        standing = self._dispatcher.detector.standing(request)
        return stays_as_suspect(standing) or self._failover.groups.borrowing.is_suspect(request)

    def _refuse_if_held(self, request: SglangRequest) -> None:
        if request.entry.attempt is None:
            self._dispatcher.refuse(request, GIVEN_BACK)


def _can_be_retried(outcome: object) -> bool:
    return isinstance(outcome, RequestOutcome) and outcome.is_retried_by_router and not outcome.delivered


class _ProbeAdvice(RequestHooks):
    """Logs what to change in the pod's probes, once they are known or begin to matter."""

    def __init__(self, probes: kubelet_probes.KubeletProbes, outage: ReplicaOutage) -> None:
        self._probes = probes
        self._outage = outage
        self._known_at = clock.monotonic() + PROBES_KNOWN_AFTER_S
        self._logged = ""

    async def poll(self) -> None:
        now = clock.monotonic()
        if now < self._known_at and not self._outage.gives_back(now):
            return
        advice = self._probes.advice()
        line = advice or self._probes.guess()
        if line and line != self._logged:
            self._logged = line
            logger.log(logging.WARNING if advice else logging.INFO, "%s", line)
