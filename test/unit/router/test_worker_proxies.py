"""Workers behind proxies, in both router modes. The workers are mocks; a proxy is a mock, nginx or HAProxy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.mock_fleet import RIGHT, SHORT_HANG, SHORT_LEASE, Fleet, fleets
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.net import balancer
from kevlar_testing.net.worker_proxies import NOT_FOUND, UNAVAILABLE, Reply, worker_proxy
from sglang_kevlar.router.workers import model_info, monitor, source, worker_channel
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.probe import NotReadyError

pytestmark = [pytest.mark.gate, pytest.mark.io]

JSON = "application/json"
slow = pytest.mark.slow


def real(kind: str) -> Any:
    why = balancer.unavailable(kind)
    return pytest.param(kind, marks=[slow, pytest.mark.skipif(why is not None, reason=str(why))])


each_proxy = pytest.mark.parametrize("kind", ["mock", real("nginx"), real("haproxy")])
streamed_or_not = pytest.mark.parametrize(
    "stream", [pytest.param(True, id="streamed"), pytest.param(False, id="whole", marks=slow)]
)


@pytest.fixture(params=["relay", "token"])
def fleet(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.02)
    return fleets(request.param, tmp_path, monkeypatch)


def behind(kind: str = "mock", **options: Any) -> Callable[[StandIn], Any]:
    return lambda worker: worker_proxy(kind, worker.url, **options)


def status_of(ours: Fleet, group: int = 0) -> dict[str, Any]:
    return ours.failover.worker_groups.snapshot()[group]


def is_request(path: str) -> bool:
    return path == "/generate"


@asynccontextmanager
async def server(**info: Any) -> AsyncIterator[StandIn]:
    started = await StandIn(info=info).start()
    try:
        yield started
    finally:
        await started.die()


# ---- a proxy answers for a worker that is gone -----------------------------------------------------------------------


@each_proxy
@streamed_or_not
async def test_no_request_gets_the_404_of_an_ingress_whose_worker_is_gone(fleet, kind: str, stream: bool) -> None:
    async with fleet(behind=behind(kind), **SHORT_LEASE) as ours:
        ours.proxies[0].set_route(False)
        await ours.workers[0].die()
        assert await asyncio.gather(*(ours.ask(stream, 3) for _ in range(40))) == [RIGHT] * 40
        await eventually(lambda: status_of(ours)["state"] == "down")
        await ours.workers[0].start()
        ours.proxies[0].set_route(True)
        await eventually(lambda: ours.serving == [0, 1])


#: None of these shows that the request has reached the worker.
MISROUTED = {
    "login-page": Reply(200, "<!DOCTYPE html><title>Sign in</title>"),
    "default-backend-json": Reply(200, '{"status": "ok"}', JSON),
    "default-backend-text": Reply(200, "OK", "text/plain"),
    "no-content": Reply(204),
    "redirect": Reply(302),
    "permanent-redirect": Reply(308),
    "envoy-404": Reply(404),
    "kong-404": Reply(404, '{"message": "no Route matched with those values"}', JSON),
    "fastapi-404": Reply(404, '{"detail": "Not Found"}', JSON),
    "404-in-sglangs-format": Reply(404, '{"error": {"message": "no such deployment"}}', JSON),
}


IN_GATE = ("login-page", "default-backend-json", "redirect")


@streamed_or_not
@pytest.mark.parametrize("reply", [pytest.param(name, marks=() if name in IN_GATE else slow) for name in MISROUTED])
async def test_misrouted_request_goes_elsewhere_without_waiting_for_the_lease(fleet, reply: str, stream: bool) -> None:
    async with fleet(behind=behind()) as ours:
        ours.proxies[0].reply = MISROUTED[reply]
        assert await ours.ask(stream, 3) == RIGHT and "/generate" in ours.proxies[0].intercepted
        await eventually(lambda: ours.serving == [1])
        assert "not as SGLang does" in status_of(ours)["cause"] and not ours.failovers


@each_proxy
@streamed_or_not
async def test_requests_wait_for_the_only_worker_while_its_sidecar_answers_503(fleet, kind: str, stream: bool) -> None:
    async with fleet(1, behind=behind(kind), **SHORT_LEASE) as ours:
        results = [await ours.begin(stream, tokens=150)]
        await ours.workers[0].die()
        results += [ours.ask(stream, 3) for _ in range(11)]
        await eventually(lambda: ours.failovers)
        await ours.workers[0].start()
        assert await asyncio.gather(*results) == [RIGHT] * 12


@slow
@pytest.mark.parametrize(
    "reply",
    [
        NOT_FOUND,
        MISROUTED["login-page"],
        MISROUTED["default-backend-json"],
        Reply(503, '{"error": {"code": 503, "message": "no healthy upstream"}}', JSON),
        Reply(504, "<html>Gateway Time-out</html>"),
    ],
    ids=lambda reply: f"{reply.status}-{reply.content_type[-4:]}",
)
async def test_request_waits_for_the_only_worker_whatever_its_proxy_answers(fleet, reply: Reply) -> None:
    async with fleet(1, behind=behind(), **SHORT_LEASE) as ours:
        ours.proxies[0].reply = reply
        result = ours.ask(tokens=3)
        await eventually(lambda: ours.failovers)
        ours.proxies[0].reply = None
        assert await result == RIGHT


@slow
@pytest.mark.parametrize("reply", [NOT_FOUND, UNAVAILABLE], ids=["404", "503"])
async def test_streams_stay_and_new_requests_leave_when_a_proxy_drops_the_route(fleet, reply: Reply) -> None:
    async with fleet(behind=behind()) as ours:
        stream = await ours.begin(tokens=100_000)
        ours.proxies[0].reply = reply
        assert await asyncio.gather(*(ours.ask(tokens=3) for _ in range(4))) == [RIGHT] * 4
        assert "/generate" in ours.proxies[0].intercepted
        assert ours.tries == [1, 4] and not stream.done() and not ours.failovers
        stream.cancel()


async def test_requests_that_fail_together_share_their_polls(fleet, monkeypatch) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 60.0)
    async with fleet(1, behind=behind()) as ours:
        ours.proxies[0].reply = UNAVAILABLE
        channel = ours.failover.groups.channels[0]
        answers = await asyncio.gather(*(channel._is_replaced_by_proxy() for _ in range(1000)))
        assert all(answers) and ours.proxies[0].intercepted.count("/model_info") <= 3


@slow
async def test_poison_request_crashes_two_workers_behind_sidecars(fleet) -> None:
    async with fleet(5, behind=behind(), **SHORT_LEASE) as ours:
        for worker in ours.workers:
            worker.poison = lambda body: True
        assert "one after the other" in (await ours.ask(stream=False)).message and sum(ours.tries) == 2


# ---- a proxy answers for a worker that passes its polls --------------------------------------------------------------


@streamed_or_not
@pytest.mark.parametrize(
    ("reply", "status", "tries"),
    [
        (NOT_FOUND, 502, 4),
        (UNAVAILABLE, 503, 4),
        (Reply(429, "slow down"), 429, 2),
        (Reply(413, "<html>too large</html>"), 413, 1),
        (Reply(403, "<html>blocked</html>"), 403, 1),
    ],
    ids=["404", "503", "429", "413", "403"],
)
async def test_request_that_every_proxy_refuses_ends_within_its_budget(fleet, stream, reply, status, tries) -> None:
    async with fleet(behind=behind(), error_budget=1) as ours:
        for proxy in ours.proxies:
            proxy.reply, proxy.is_intercepted = reply, is_request
        assert (await ours.ask(stream)).status == status
        assert sum(len(proxy.intercepted) for proxy in ours.proxies) == tries and not ours.failovers


@slow
async def test_proxy_that_sheds_load_with_503_ends_no_stream_and_no_epoch(fleet, monkeypatch) -> None:
    monkeypatch.setattr(worker_channel, "QUEUE_FULL_INTERVAL_S", 0.01)
    async with fleet(behind=behind(), error_budget=1) as ours:
        shedding = ours.proxies[1]
        shedding.reply, shedding.is_intercepted = UNAVAILABLE, is_request
        assert [await ours.ask(tokens=2) for _ in range(4)] == [RIGHT] * 4 and ours.serving == [0, 1]
        stream = await ours.begin(tokens=150)
        shedding.intercepted.clear()
        ours.failover.worker_groups.kill(0, 1, "a test")
        await eventually(lambda: len(shedding.intercepted) > 10)
        shedding.reply = None
        assert await stream == RIGHT


@pytest.mark.parametrize("was_suspect", [False, True])
async def test_429_for_a_poll_is_no_evidence_either_way(fleet, was_suspect: bool) -> None:
    async with fleet(behind=behind()) as ours:
        proxy, serving = ours.proxies[0], [1] if was_suspect else [0, 1]
        if was_suspect:
            proxy.reply = UNAVAILABLE
            await eventually(lambda: ours.serving == [1])
        proxy.reply, proxy.intercepted = Reply(429), []
        await eventually(lambda: proxy.intercepted.count("/model_info") > 3)
        assert ours.serving == serving and not ours.failovers


@slow
async def test_long_response_outlasts_a_rate_limit_on_polls_and_probes(fleet) -> None:
    async with fleet(1, behind=behind(), **SHORT_HANG) as ours:
        result = await ours.begin(stream=False, tokens=1000)
        ours.proxies[0].reply = Reply(429)
        assert await result == RIGHT and ours.tries == [1] and not ours.failovers


#: what nginx sends beyond `limit_req` or `limit_conn`, and ingress-nginx for a Service without endpoints
NGINX_503 = Reply(503, "<html><body><center><h1>503 Service Temporarily Unavailable</h1></center></body></html>")


async def test_response_outlasts_nginxs_rate_limit_while_new_requests_go_elsewhere(fleet) -> None:
    async with fleet(behind=behind(), **SHORT_LEASE) as ours:
        proxy = ours.proxies[0]
        result = await ours.begin(stream=False, tokens=100_000)
        proxy.reply = NGINX_503
        assert await asyncio.gather(*(ours.ask(tokens=3) for _ in range(4))) == [RIGHT] * 4
        await eventually(lambda: proxy.intercepted.count("/model_info") > 30 or ours.failovers)
        assert not ours.failovers and not result.done()
        await ours.workers[0].die()
        await eventually(lambda: ours.failovers)
        result.cancel()


@slow
@pytest.mark.parametrize(
    ("reply", "stream", "flags"),
    [(NGINX_503, True, {}), (UNAVAILABLE, False, {}), (NGINX_503, False, {"hold_timeout": 1.0})],
    ids=["a silent stream", "another proxy's 503", "after the hold timeout"],
)
async def test_worker_is_lost_although_its_proxy_keeps_a_request_open(fleet, reply, stream: bool, flags) -> None:
    async with fleet(behind=behind(), **SHORT_LEASE | {"hold_timeout": 3600.0} | flags) as ours:
        result = await ours.begin(stream, tokens=100_000)
        if stream:
            await eventually(lambda: ours.failover.groups.channels[0].has_streams)
        ours.workers[0].hangs = True
        ours.proxies[0].reply = reply
        await eventually(lambda: ours.failovers)
        result.cancel()


async def test_worker_joins_behind_a_rate_limit_that_allows_no_burst(monkeypatch) -> None:
    monkeypatch.setattr(model_info, "THROTTLED_INTERVAL_S", 0.0)
    async with server() as worker, worker_proxy("mock", worker.url) as proxy:
        proxy.reply, proxy.is_intercepted = Reply(429), lambda path: len(proxy.intercepted) < 2
        worker.update_weights("/models/new", "v2")
        with closing(WorkerHttp(proxy.url, None)) as http:
            assert (await model_info.model_info(http, {"model_path": "m"})).weight_version == "v2"
            proxy.is_intercepted = lambda path: True
            with pytest.raises(NotReadyError, match="status 429"):
                await model_info.model_info(http, {"model_path": "m"})


@slow
@pytest.mark.parametrize("reply", [NOT_FOUND, Reply(403), MISROUTED["login-page"]], ids=["404", "403", "page"])
async def test_worker_serves_behind_a_proxy_that_does_not_forward_model_info(fleet, reply: Reply) -> None:
    async with fleet(1, behind=behind(), restart_backoff=0.01) as ours:
        (proxy,) = ours.proxies
        proxy.reply, proxy.is_intercepted = reply, lambda path: path.endswith("model_info")
        ours.failover.worker_groups.kill(0, 1, "a test")
        await eventually(lambda: proxy.intercepted.count("/model_info") > 4)
        await eventually(lambda: status_of(ours)["state"] == "ready")
        assert await ours.ask(tokens=3) == RIGHT


@slow
async def test_dead_worker_is_lost_behind_a_proxy_that_forbids_model_info(fleet) -> None:
    async with fleet(behind=behind(), lease=0.5) as ours:
        proxy = ours.proxies[0]
        proxy.reply, proxy.is_intercepted = Reply(403), lambda path: path.endswith("model_info")
        await ours.workers[0].die()
        await eventually(lambda: ours.failovers)
        assert ours.failovers == ["hang"], "and not for the router's key, after --hold-timeout"


@slow
async def test_429_is_no_evidence_behind_a_proxy_that_does_not_forward_model_info(fleet) -> None:
    async with fleet(behind=behind(), lease=0.1) as ours:
        proxy = ours.proxies[0]

        def is_intercepted(path: str) -> bool:
            proxy.reply = NOT_FOUND if path.endswith("model_info") else Reply(429)
            return True

        proxy.reply, proxy.is_intercepted = NOT_FOUND, is_intercepted
        await eventually(lambda: proxy.intercepted.count("/server_info") > 8)
        assert ours.serving == [0, 1] and not ours.failovers


@slow
@pytest.mark.parametrize("change", ["strips", "buffers"])
async def test_stream_passes_a_proxy_that_strips_its_type_or_buffers_it(fleet, change: str) -> None:
    async with fleet(1, behind=behind()) as ours:
        setattr(ours.proxies[0], change, True)
        result = await ours.begin(tokens=100)
        if change == "strips":
            await eventually(lambda: any(each.delivered_tokens for each in ours.failover.dispatcher.in_flight.values()))
        assert await result == RIGHT and ours.tries == [1]


@pytest.mark.parametrize("fleet", ["relay"], indirect=True)
async def test_client_gets_the_404_of_a_route_that_the_worker_lacks(fleet) -> None:
    async with fleet(behind=behind()) as ours:
        for method in ("GET", "POST"):
            assert (await ours._front.ask("/no/such/route", method=method)).status == 404
        assert ours.serving == [0, 1]


# ---- a URL leads to another server -----------------------------------------------------------------------------------


@each_proxy
async def test_no_response_comes_from_another_model_at_which_a_proxy_is_pointed(fleet, kind: str) -> None:
    async with (
        server(model_path="other") as other,
        fleet(behind=behind(kind, other_url=other.url), model_id="m") as ours,
    ):
        other.differs = True
        ours.proxies[0].point_at(other.url)
        await eventually(lambda: "--model-id is m" in status_of(ours)["cause"])
        assert [await ours.ask(tokens=3) for _ in range(12)] == [RIGHT] * 12
        assert ours.failovers == ["network"] and not other.asked
        ours.proxies[0].point_at(ours.workers[0].url)
        await eventually(lambda: ours.serving == [0, 1])


async def test_another_model_is_noticed_although_old_connections_stay_with_the_worker(fleet, monkeypatch) -> None:
    monkeypatch.setattr(model_info, "NEW_CONNECTION_INTERVAL_S", 0.05)
    async with fleet() as ours:
        old = ours.workers[0]
        await next(iter(old._runner.sites)).stop()  # as when a Service gets other pods
        other = await StandIn(old.port, info={"model_path": "other"}).start()
        try:
            await eventually(lambda: "other workers could not resume" in status_of(ours)["cause"])
        finally:
            await other.die()


@pytest.mark.parametrize("reports_in_server_info", [False, True], ids=["1.0", "0.5.10"])
async def test_weight_update_moves_no_request(fleet, reports_in_server_info: bool) -> None:
    async with fleet(info={"served_model_name": "m", "tokenizer_path": "m"}, model_id="m") as ours:
        stream = await ours.begin(tokens=100_000)
        ours.workers[0].update_weights("/models/new", "v2")
        if reports_in_server_info:
            ours.workers[0]._info |= {"model_path": "/models/new", "weight_version": "v2"}
        await eventually(lambda: ours.failover.worker_groups.known(0).weights.left)
        assert ours.serving == [0, 1] and ours.tries == [1, 0] and not ours.failovers and not stream.done()
        stream.cancel()


@slow
async def test_name_with_several_workers_of_one_model_keeps_its_epoch(fleet) -> None:
    same = {"served_model_name": "name"}
    async with server(model_path="/b/m", weight_version="v2", **same) as sibling, fleet(2, same, behind()) as ours:
        ours.proxies[0].targets += [sibling.url] * 6
        await eventually(lambda: ours.failover.worker_groups.known(0).weights.is_shared)
        assert [await ours.ask(tokens=3) for _ in range(6)] == [RIGHT] * 6
        assert ours.serving == [0, 1] and not ours.failovers and sibling.asked


@slow
async def test_name_with_workers_of_two_models_does_not_return(fleet) -> None:
    async with server(model_path="other") as other, fleet(behind=behind()) as ours:
        proxy = ours.proxies[0]
        proxy.targets += [ours.workers[0].url] * 3 + [other.url] * 3
        await eventually(lambda: "leads to servers of different models" in status_of(ours)["cause"])
        assert ours.serving == [1]
        proxy.point_at(ours.workers[0].url)
        await eventually(lambda: ours.serving == [0, 1])


# ---- a proxy's idle timeout ------------------------------------------------------------------------------------------


@each_proxy
async def test_response_that_outlasts_the_idle_timeout_starts_four_times(fleet, kind: str) -> None:
    async with fleet(behind=behind(kind, idle_timeout_s=0.15 if kind == "mock" else 0.4)) as ours:
        result = await ours.ask(stream=False, tokens=3000)
        assert (result.status, sum(ours.tries)) == (502, 4) and "idle timeout" in result.message


@pytest.mark.parametrize("fleet", ["relay"], indirect=True)
async def test_error_after_idle_timeouts_invites_no_retry(fleet) -> None:
    async with fleet(1, behind=behind(idle_timeout_s=0.15), max_redirects=0) as ours:
        response = await ours._front.ask("/generate", {"input_ids": [1], "sampling_params": {"max_new_tokens": 10**5}})
        assert (response.status, response.headers["x-should-retry"], ours.tries) == (502, "false", [1])
