"""External workers are added and removed at run time, through sglang-router's API."""

from __future__ import annotations

import asyncio
import socket
from functools import partial
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from kevlar_testing.fakes.external_worker_world import Calls, ExternalWorkerWorld, play
from kevlar_testing.fakes.mock_worker import StandIn, answer
from kevlar_testing.fakes.scripted_http import dead_url
from sglang_kevlar.config.files import read_json
from sglang_kevlar.config.plan import KevlarArgs, Paths, Unparsed
from sglang_kevlar.router.token_mode.frontend import source_of, take_over
from sglang_kevlar.router.token_mode.startup.waiting import first_server
from sglang_kevlar.router.workers import source, table
from sglang_kevlar.router.workers.discovery import routes
from sglang_kevlar.router.workers.table import WorkerAddress
from sglang_kevlar.runtime import launch_secret

pytestmark = pytest.mark.gate


def test_removed_worker_is_drained_immediately(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls = Calls(world)
        await world.serving(1)
        at = await calls.add(servers[1].url)
        await world.serving(2)
        clients = [world.ask(f"r{i}", [i, 7], 300) for i in range(6)]
        await world.until(lambda: all(len(client.tokens) > 5 for client in clients))
        assert (await calls.listed())[servers[1].url]["load"] == 3
        servers[1].hangs = True  # so no request finishes there
        assert (await calls.ask("DELETE", at)).status == 202
        await world.until(lambda: world.groups.ids() == [0])
        for client in clients:
            await world.until(client.ended.is_set)
            assert client.tokens == answer(client.prompt, 300)
        assert (await calls.ask("GET", at)).status == (await calls.ask("DELETE", at)).status == 404
        assert list(await calls.listed()) == [servers[0].url]

    play(script, tmp_path, named=1)


def test_requests_on_the_last_worker_finish_there(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        client = world.ask("r", [7], 200)
        await world.until(lambda: client.tokens)
        world.servers.leave(next(iter(world.servers.active_workers())))
        await world.until(client.ended.is_set)
        assert client.tokens == answer([7], 200)
        await world.until(lambda: not world.groups.ids())

    play(script, tmp_path, count=1)


def test_hundreds_of_registrations_leak_no_state(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls, actor = Calls(world), world.actor
        await world.serving(3)
        for i in range(200):
            server = servers[i % 3]
            at = f"/workers/{routes.id_of(server.url)}"
            assert (await calls.ask("DELETE", at)).status == 202
            if i % 2:
                await world.until(lambda: len(world.groups.ids()) == 2)
            assert await calls.add(server.url) == at
            if i % 10 == 0:
                client = world.ask(f"r{i}", [i, 7], 5)
                await world.until(client.ended.is_set)
                assert client.tokens == answer([i, 7], 5)
        await world.serving(3)
        plain = world.groups.plain
        assert world.groups.ids() == [0, 1, 2] and len(plain._tasks) == len(plain._monitors) == 3
        assert len(actor.groups.channels) == len(actor.groups.router._loads) == 3
        assert not actor.outages.last and not actor.drainer._tried
        await world.until(lambda: len(actor._tasks) == 3)  # one receive task for each worker

    play(script, tmp_path, count=3)


def test_no_response_resumes_on_a_different_model(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        compared = []

        async def compare_with(_: Any, server: WorkerAddress) -> None:
            compared.append((server.url, len(world.actor.groups.router.groups)))

        compatibility: Any = SimpleNamespace(compare_with=compare_with, unread=Unparsed())
        world.groups.plain.on_other_model = partial(take_over, world.actor, compatibility, None)
        await world.serving(1)
        other = await StandIn(info={"model_path": "other"}).start()
        other.differs = True
        world.servers.register(WorkerAddress(other.url))
        await world.until(lambda: "model-path" in world.groups.known(1).unfit)
        begun = world.ask("begun", [1, 2], 1000)
        await world.until(lambda: begun.tokens)
        await servers[0].die()
        new = world.ask("new", [1, 2], 5)
        for client in (begun, new):
            await world.until(client.ended.is_set)
        assert compared == [(other.url, 0)]
        assert begun.tokens == answer([1, 2], len(begun.tokens)) and len(new.tokens) == 5
        assert "cannot resume it: neither --model-path" in begun.reason["message"]
        await other.die()

    play(script, tmp_path, count=1)


def test_worker_with_a_different_model_stays_excluded_if_the_old_worker_returns(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        async def come_back(*_: Any) -> None:
            await servers[0].start()
            await world.serving(1)

        await world.serving(1)
        await servers[0].die()
        await world.serving(0)
        world.groups.plain.on_other_model = come_back
        other = await StandIn(info={"model_path": "other"}).start()
        servers.append(other)
        world.servers.register(WorkerAddress(other.url))
        await world.until(lambda: "model-path" in world.groups.known(1).unfit)
        assert list(world.actor.groups.router.groups) == [0]

    play(script, tmp_path, count=1)


def test_worker_must_serve_the_model_of_the_local_groups(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        world.groups.plain.own_model = {"model_path": "/models/mine", "served_model_name": "mine"}
        for server in servers:
            await Calls(world).add(server.url)
        await world.serving(1)
        await world.until(lambda: world.groups.known(0).unfit)
        assert world.groups.known(0).unfit == "the worker serves m, but this frontend's groups serve /models/mine"

    play(script, tmp_path, how=[{}, {"info": {"model_path": "/data/mine"}}], named=0)


def test_api_key_of_a_worker_can_be_changed(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls = Calls(world)
        await calls.add(servers[0].url, api_key="wrong")
        await world.until(lambda: "requires a different API key" in world.groups.known(0).unfit)
        await calls.add(servers[0].url, api_key="right")
        await world.serving(1)

    play(script, tmp_path, how=[{"key": "right"}], named=0)


def test_unreachable_worker_reports_a_cause(tmp_path, caplog, monkeypatch) -> None:
    monkeypatch.setattr(source, "PROBE_INTERVAL_S", 0.01)

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await Calls(world).add(dead_url())
        await world.until(lambda: "is unreachable: Connection refused" in world.groups.snapshot()[0]["cause"])
        await asyncio.sleep(5 * source.PROBE_INTERVAL_S)

    play(script, tmp_path, count=0)
    assert caplog.text.count("the worker is unreachable: Connection refused") == 1


def test_restarted_frontend_restores_the_registered_workers(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls = Calls(world)
        await calls.ask("DELETE", f"/workers/{routes.id_of(servers[0].url)}")
        await calls.add(f"{servers[1].url}/")
        await calls.add(servers[2].url, api_key="theirs")
        unused: Any = None
        found = source_of(world.args, world.paths, unused, lambda event: None, SimpleNamespace(open=None))
        assert [g.named for g in found.table.groups.values()] == [
            WorkerAddress(servers[1].url, None),
            WorkerAddress(servers[2].url, "theirs"),
        ]

    play(script, tmp_path, count=3, named=2)


@pytest.mark.io
async def test_router_without_workers_waits_for_the_first(tmp_path) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    tls = dict.fromkeys(("ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "ssl_keyfile_password"))
    flags = SimpleNamespace(**tls, port=port, api_key="k", admin_api_key=None, log_level="error", log_level_http=None)
    args, paths = KevlarArgs(worker_groups=0), Paths(str(tmp_path))
    waits = asyncio.create_task(asyncio.to_thread(first_server, args, paths, [listener.detach()], flags))
    server = await StandIn(key="k").start()
    headers = {"authorization": "Bearer k"}
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60) as client:
        assert (await client.get("/health", headers={"authorization": ""})).status_code == 200
        assert (await client.get("/readiness")).status_code == 503
        assert (await client.get("/workers", headers={"authorization": ""})).status_code == 401
        assert (await client.get("/workers")).json()["total"] == 0
        early = await client.post("/v1/chat/completions", json={})
        assert early.status_code == 503 and "POST /workers" in early.json()["error"]["message"]
        assert not waits.done()
        refused = await client.post("/workers", json={"url": server.url})
        as_operator = await asyncio.to_thread(launch_secret.headers_for, str(client.base_url))
        added = await client.post("/workers", json={"url": server.url}, headers=as_operator)
        assert (refused.status_code, added.status_code) == (403, 202)
    assert (await asyncio.wait_for(waits, 60))[server.url]["model_path"] == "m"
    await server.die()
    assert read_json(paths.servers, list[WorkerAddress]) == [WorkerAddress(server.url, "k")]


def test_added_worker_never_gets_the_worker_api_key(tmp_path) -> None:
    """A worker added through the API gets its own key or the clients' key, never --worker-api-key."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls = Calls(world, key="clients")
        assert (await calls.ask("POST", "/workers", {"url": servers[1].url})).status == 401
        assert (await calls.ask("GET", "/workers", authorization="Bearer no")).status == 401
        known = {"authorization": "Bearer clients"}
        assert (await calls.ask("POST", "/workers", {"url": servers[1].url}, **known)).status == 202
        assert [g.named.key for g in world.groups.plain.table.groups.values()] == ["secret", "clients"]
        assert (await Calls(world, "clients", "admin").ask("GET", "/workers", **known)).status == 401

    play(script, tmp_path, named=1, key="clients", worker_api_key="secret")


@pytest.mark.parametrize(
    ("body", "kind", "status", "said"),
    [
        ({}, "text/plain", 415, "application/json"),
        ({"url": None}, "application/json", 422, "url is missing"),
        ({"url": 5}, "application/json", 422, "url is missing"),
        ({"url": "ftp://127.0.0.1:1"}, "application/json", 400, "http://HOST:PORT"),
        ({"worker_type": "encode"}, "application/json", 400, "regular, prefill, decode"),
        ({"api_key": "key\r\nX-Other: 1"}, "application/json", 400, "control characters"),
        ({"api_key": 5}, "application/json", 400, "api_key"),
    ],
)
def test_invalid_worker_address_is_refused(tmp_path, body, kind, status, said) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        fields = {"url": servers[0].url, **body}
        answered = await Calls(world).ask("POST", "/workers", fields, **{"content-type": kind})
        assert answered.status == status and said in answered.json()["error"]
        assert (await Calls(world).ask("GET", "/workers/x")).status == 400
        page = await Calls(world).ask("POST", "/workers", {"url": servers[0].url}, origin="http://elsewhere")
        assert page.status == 403
        assert len(world.groups.ids()) == 1

    play(script, tmp_path, count=1)


def test_full_table_evicts_the_longest_unreachable_worker(tmp_path, monkeypatch) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        calls = Calls(world)
        await world.serving(2)
        refused = await calls.ask("POST", "/workers", {"url": servers[2].url})
        assert refused.status == 409 and "limit of 2 workers" in refused.json()["error"]
        await servers[0].die()
        await world.until(lambda: world.groups.known(0).unreachable_since)
        await calls.add(servers[2].url)
        await world.serving(2)
        assert list(await calls.listed()) == [servers[1].url, servers[2].url]

    monkeypatch.setattr(table, "MAX_WORKERS", 2)
    play(script, tmp_path, count=3, named=2)
