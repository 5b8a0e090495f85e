"""A server without a replica, in a fleet and alone: which requests it gives back, and what its probes say."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.suspects import advance, crash
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.fleet import GIVEN_BACK
from sglang_kevlar.http_common.admin_routes import status_response
from sglang_kevlar.http_common.early_keep_alive import EarlyKeepAlive
from sglang_kevlar.http_common.limits import Limits
from sglang_kevlar.pod_protocol.outage import NO_REPLICA_FIELD, ROUTER_HEADER
from sglang_kevlar.server.canary import CanarySender
from sglang_kevlar.server.fleet import PROBES_KNOWN_AFTER_S, SIBLING_WAIT_S, FleetPlugin, OutagePlugin
from sglang_kevlar.server.middleware import OutcomeMiddleware
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome

ARGS = KevlarArgs(worker_groups=1, hold_timeout=600.0, fleet="on")
KUBELET = {"user-agent": "kube-probe/1.34"}
STREAM_START = {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"text/event-stream")]}


class Pod(World):
    """The failover actor with the plugin, behind an endpoint that starts its stream at once, as ``/generate`` does."""

    def __init__(self, loop: Any, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.plugin = FleetPlugin(args) if args.in_fleet else OutagePlugin()
        self.plugin.attach(SimpleNamespace(failover=self.actor))
        inner = Limits(OutcomeMiddleware(self._endpoint), args, frozenset(), self.actor.metrics, self.actor.slots)
        app = SimpleNamespace(build_middleware_stack=lambda: EarlyKeepAlive(inner, args))
        self.plugin.wrap_app(app)
        self.app = app.build_middleware_stack()

    async def ready(self, *groups: int, **how: Any) -> None:
        """Its canaries pass."""
        await super().ready(*groups, **how)
        for rid in [*self.actor.hook(CanarySender)._sent] if isinstance(self.plugin, FleetPlugin) else ():
            await self.output(0, (rid, [7], "x", LENGTH))

    async def _endpoint(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["method"] == "GET":
            needs_replica = scope["path"] not in ("/v1/models", "/ready/frontend")
            return await status_response(not needs_replica or self.actor.groups.router.any_serves())(scope, None, send)
        await receive()
        outcome = scope[SCOPE_KEY]
        await send(STREAM_START)
        await self.plugin.admit_call(SimpleNamespace(scope=scope))
        if rid := scope["query_string"].decode():
            self.submit(rid, outcome=outcome)
            outcome.submitted = True
        while outcome.failure is None:
            await asyncio.sleep(0.01)
            if outcome.first_token:
                await send({"type": "http.response.body", "body": b"data: token\n\n", "more_body": True})
                outcome.first_token = False

    async def stream(self, rid: str, headers: dict[str, str] | None = None) -> Exchange:
        """Without a ``rid`` the request stays in the endpoint, like one that waits for --media-memory."""
        client = Exchange(self.app, "POST", f"/generate?{rid}", b'{"stream": true}', headers)
        await asyncio.sleep(0.05)
        return client

    async def whole(self, rid: str, prompt: int = 3, outcome: RequestOutcome | None = None) -> RequestOutcome:
        outcome = outcome or RequestOutcome()
        await self.plugin.admit_call(SimpleNamespace(scope={SCOPE_KEY: outcome}))
        self.submit(rid, prompt, outcome)
        return outcome

    async def get(self, path: str, headers: dict[str, str] = KUBELET) -> Exchange:
        return await Exchange(self.app, "GET", path, headers=headers).end()

    async def statuses(self, *paths: str) -> list[int]:
        return [(await self.get(path)).status for path in paths]


def in_pod(script: Callable[[Pod], Coroutine[Any, Any, None]], **flags: Any) -> None:
    async def started(pod: Any) -> None:
        await pod.ready(0)
        await script(pod)

    play(started, msgspec.structs.replace(ARGS, **flags), Pod)


# ---- requests


@pytest.mark.parametrize("headers", [{}, {"originator": "codex_cli_rs"}], ids=["any", "Codex"])
def test_after_5_s_requests_without_a_byte_get_503_and_streams_that_have_begun_wait(headers: dict[str, str]) -> None:
    async def script(pod: Pod) -> None:
        begun, queued = await pod.stream("begun", headers), await pod.stream("queued", headers)
        whole = await pod.whole("whole")
        await advance(pod, 40, "begun", "whole")
        await asyncio.sleep(30)  # longer than --stream-keep-alive
        await crash(pod, "begun", restarts=False)
        held = await pod.stream("held", headers)
        await asyncio.sleep(4.8)
        assert not (pod.refusals() or queued.sent or held.sent)
        await asyncio.sleep(0.5)
        assert (queued.status, held.status, whole.failure) == (503, 503, GIVEN_BACK)
        assert queued.headers["retry-after"] == "5"
        late = await pod.stream("late", headers)
        await asyncio.sleep(0.3)
        assert late.status == 503
        await asyncio.sleep(90)
        await pod.ready(0, epoch=2)
        assert (begun.status, begun.complete, list(pod.actor.dispatcher.in_flight)) == (200, False, ["begun"])

    in_pod(script, early_keep_alive=not headers)


@pytest.mark.parametrize(
    ("flags", "headers"), [({"fleet": "off"}, {}), ({}, {ROUTER_HEADER.decode(): "1"})], ids=["alone", "our router"]
)
def test_requests_that_no_router_retries_wait_for_the_restart(flags: dict[str, Any], headers: dict[str, str]) -> None:
    async def script(pod: Pod) -> None:
        queued = await pod.stream("queued", headers)
        assert queued.status == 200
        await crash(pod, "queued", restarts=False)
        await pod.stream("held", headers)
        await asyncio.sleep(90)
        assert len(pod.actor.dispatcher.waiting) == 2

    in_pod(script, **flags)


def test_each_outage_has_its_own_5_s() -> None:
    async def script(pod: Pod) -> None:
        for epoch in (1, 2, 3):
            pod.lose(0, epoch)
            await pod.whole(f"r{epoch}", prompt=epoch)
            await asyncio.sleep(4)
            await pod.ready(0, epoch=epoch + 1)
        assert not pod.refusals()

    in_pod(script)


def test_requests_that_wait_ahead_of_the_hold_queue_get_503_too() -> None:
    async def script(pod: Pod) -> None:
        await pod.stream("begun")
        await advance(pod, 1, "begun")
        in_endpoint, without_slot = await pod.stream(""), await pod.stream("third")
        assert len(pod.actor.slots.queue) == 1
        await crash(pod, "begun", restarts=False)
        await asyncio.sleep(5.5)
        assert (in_endpoint.status, without_slot.status, pod.actor.slots.free) == (503, 503, 1)

    in_pod(script, max_concurrent_requests=2)


def test_with_lenders_requests_ahead_of_the_hold_queue_get_503_only_behind_a_stuck_one() -> None:
    async def script(pod: Pod) -> None:
        await pod.stream("stuck")
        await advance(pod, 1, "stuck")
        pod.actor.groups.borrowing.may_lend_new_requests = lambda: True
        await crash(pod, "stuck", restarts=False)
        await asyncio.sleep(6)
        in_endpoint, without_slot = await pod.stream(""), await pod.stream("third")
        await asyncio.sleep(SIBLING_WAIT_S / 2)
        assert without_slot.status == 503 and not in_endpoint.sent
        await asyncio.sleep(SIBLING_WAIT_S)
        assert in_endpoint.status == 503

        pod.actor.abort(pod.actor.make_abort(rid="stuck"))
        in_endpoint = await pod.stream("")
        await asyncio.sleep(30)
        assert not in_endpoint.sent

    in_pod(script, max_concurrent_requests=2)


def test_suspects_of_two_failures_wait_with_the_rest_of_their_batch() -> None:
    async def script(pod: Pod) -> None:
        batch = await pod.whole("a", prompt=1)
        await pod.whole("b", prompt=2)
        await advance(pod, 1, "a", "b")
        await crash(pod)
        await pod.whole("once", prompt=4)
        await asyncio.sleep(1)
        await advance(pod, 1, "a", "b", "once")
        await crash(pod, restarts=False)
        await pod.whole("sibling of a", 5, batch)
        await asyncio.sleep(90)
        assert pod.refusals() == {"once": "no_group"}

    in_pod(script)


@pytest.mark.parametrize(("fleet", "status"), [("on", 400), ("off", 500)])
def test_a_poison_request_and_its_repetition_get_400_in_a_fleet(fleet: str, status: int) -> None:
    async def script(pod: Pod) -> None:
        first = await pod.whole("a")
        for _ in range(2):
            await advance(pod, 0, "a")
            await crash(pod)
        again = await pod.whole("again")
        await asyncio.sleep(0.1)
        assert [(each.failure.kind, each.failure.status) for each in (first, again)] == [("poison", status)] * 2

    in_pod(script, fleet=fleet)


def test_a_weight_update_is_no_outage() -> None:
    async def script(pod: Pod) -> None:
        pod.known[0].lifecycle.mark_out_of_date()
        pod.actor.route()
        outcome = await pod.whole("a")
        await asyncio.sleep(90)
        assert outcome.failure is None and not (await pod.get("/ready", {})).body
        pod.lose(0)
        await asyncio.sleep(5.5)
        assert outcome.failure == GIVEN_BACK

    in_pod(script)


def test_a_drained_server_gives_back_new_requests_and_finishes_the_others() -> None:
    async def script(pod: Pod) -> None:
        await pod.whole("running")
        pod.drain(0)
        pod.actor.route()
        await pod.whole("new")
        await asyncio.sleep(6)
        assert pod.refusals() == {"new": "no_group"}
        assert not (await pod.get("/ready", {})).body, "our router would take the running request away"

    in_pod(script)


@pytest.mark.parametrize("fleet", ["on", "off"])
def test_ready_says_for_how_long_there_has_been_no_replica(fleet: str) -> None:
    async def script(pod: Pod) -> None:
        pod.lose(0)
        await asyncio.sleep(2)
        response = await pod.get("/ready", {})
        assert (response.status, response.json()) == (503, {NO_REPLICA_FIELD: 2.0})
        await pod.ready(0, epoch=2)
        assert (await pod.get("/ready", {})).status == 200

    in_pod(script, fleet=fleet)


# ---- probes

ONLY = "Kubernetes probes only"
GUESS = "probe of /health for liveness"
#: the paths of the startup probe, and of liveness and readiness; the statuses of the last two in a restart; the log
PROBES = {
    "OME": (["/health_generate"], ["/health", "/health_generate"], [200, 503], GUESS),
    "llm-d": (["/v1/models"], ["/health", "/v1/models"], [200, 503], GUESS),
    "model info": ([], ["/health", "/get_model_info"], [200, 503], GUESS),
    "a wrong guess": ([], ["/health_generate", "/health"] * 2, [503, 200] * 2, "If it is the reverse"),
    "named readiness": ([], ["/health", "/ready"], [200, 503], ""),
    "both on /health": ([], ["/health", "/health"], [503, 503], f"{ONLY} /health,"),
    "and another at startup": (["/health_generate"] * 2, ["/health", "/health"], [503, 503], ONLY),
    "both on /v1/models": ([], ["/v1/models", "/v1/models"], [503, 503], f"{ONLY} /v1/models,"),
    "TCP": ([], [], [], "stays in its Service"),
    "ours": ([], ["/ready/frontend", "/ready"], [200, 503], ""),
    "our liveness": ([], ["/ready/frontend", "/health"], [200, 503], ""),
}


@pytest.mark.parametrize("name", PROBES)
def test_a_restarting_pod_leaves_its_service_and_lives_if_its_probes_can_show_both(name, monkeypatch, caplog) -> None:
    startup, periodic, expected, advice = PROBES[name]
    caplog.set_level(logging.INFO)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "api")

    async def script(pod: Pod) -> None:
        assert set(await pod.statuses(*startup, *periodic)) <= {200}
        pod.lose(0)
        for _ in range(5):
            await asyncio.sleep(60)
            assert await pod.statuses(*periodic) == expected
        router_sees = [(await pod.get(path, {})).status for path in ("/health", "/health_generate", "/v1/models")]
        assert router_sees == [503, 503, 200]
        await pod.ready(0, epoch=2)
        assert set(await pod.statuses(*periodic)) <= {200}

    in_pod(script)
    logged = [each.message for each in caplog.records if each.name.endswith("server.fleet")]
    assert [advice in line for line in logged] == [True] * bool(advice)


def test_liveness_fails_once_no_request_would_wait_any_longer() -> None:
    async def script(pod: Pod) -> None:
        await pod.statuses("/health", "/health_generate")
        pod.lose(0)
        await asyncio.sleep(ARGS.hold_timeout - 1)
        assert await pod.statuses("/health") == [200]
        await asyncio.sleep(2)
        assert await pod.statuses("/health") == [503]

    in_pod(script)


@pytest.mark.parametrize("in_kubernetes", [True, False])
def test_the_log_says_what_to_change_before_any_crash(in_kubernetes: bool, monkeypatch, caplog) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "api")
    if not in_kubernetes:
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST")

    async def script(_: Pod) -> None:
        await asyncio.sleep(PROBES_KNOWN_AFTER_S - 10)
        assert not caplog.text
        await asyncio.sleep(20)

    with caplog.at_level(logging.WARNING):
        in_pod(script)
    assert caplog.text.count("Give it a readiness probe of /ready") == in_kubernetes


@pytest.mark.parametrize(
    ("replicas", "agent", "warnings"), [(1, "kube-probe/1.34", 1), (2, "kube-probe/1.34", 0), (1, "curl/8", 0)]
)
def test_outside_a_fleet_probes_fail_and_a_lone_replica_is_warned_of(replicas, agent, warnings, caplog) -> None:
    async def script(pod: Pod) -> None:
        pod.lose(0)
        await asyncio.sleep(10)
        paths = "/health", "/v1/models", "/health"
        assert [(await pod.get(path, {"user-agent": agent})).status for path in paths] == [503, 200, 503]

    in_pod(script, fleet="off", worker_groups=replicas)
    assert caplog.text.count("Probe /ready/frontend instead") == warnings
