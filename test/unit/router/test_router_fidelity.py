"""A worker gets what the client sent, and the client what the worker returned. The workers are stand-ins."""

from __future__ import annotations

import asyncio

import pytest

from kevlar_testing.fakes.external_worker_world import ExternalWorkerWorld, play, right
from kevlar_testing.fakes.frontend_fakes import AbortReq
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.router.shared.worker_meta import WorkerMeta
from sglang_kevlar.router.token_mode.resume.wire_ids import HOLD_S, WireIds
from sglang_kevlar.router.workers import health, monitor

pytestmark = pytest.mark.gate


def test_defaults_are_sent_explicitly_to_override_preferred_sampling_params(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        await world.ask("r", [1], 3, temperature=1.0).ended.wait()
        given = servers[0].asked[0]["sampling_params"]
        assert (given["temperature"], given["regex"], given["max_new_tokens"]) == (1.0, None, 3)
        assert "top_p" not in given, "an older worker gets only what it has to know"

    preferred = {"temperature": 0, "regex": "a", "max_new_tokens": 9}
    play(script, tmp_path, 1, how={"info": {"preferred_sampling_params": preferred}})


def test_the_worker_gets_the_clients_headers_and_id(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        world.client_rid = "mine"
        world.headers = [(b"traceparent", b"t"), (b"content-length", b"1"), (b"authorization", b"Bearer client")]
        client = world.ask("mine", [1], 5000)
        await world.until(lambda: client.tokens)
        (headers,) = servers[0].headers
        assert headers["traceparent"] == "t" and headers.getall("authorization") == ["Bearer workers"]
        world.actor.abort(AbortReq(rid="mine"))
        await world.until(lambda: servers[0].aborted)
        assert servers[0].aborted == [servers[0].asked[0]["rid"]] == ["mine"]

    play(script, tmp_path, 1, how={"key": "workers"}, key="workers")


def test_a_clients_id_is_used_only_where_aborting_it_ends_no_other_request() -> None:
    ids = WireIds()
    names = ["a1", "a10", "a", "b", "~x", None]
    assert [ids.take(name, "p", 1, 0.0) for name in names] == ["a1", "~p1;", "~p1;", "b", "~p1;", "~p1;"]
    ids.release("a1", 0.0)
    assert ids.take("a10", "p", 1, 1.0) == "a10"
    ids.release("a10", 1.0)
    assert ids.take("a1", "p", 2, HOLD_S) == "~p2;", "a late abort may still come"
    assert ids.take("a1", "p", 3, HOLD_S + 2) == "a1" and not ids._released


@pytest.mark.parametrize("repeats", [True, False])
def test_a_response_field_of_a_later_release_reaches_the_client(tmp_path, repeats) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        client = world.ask("r", [1], 5000)
        for value in (1, {"nested": [2]}):
            servers[0].more_meta = {"brand_new": value, "e2e_latency": 5.0}
            before = len(client.tokens)
            await world.until(lambda before=before: len(client.tokens) > before + 20)
            meta_info = {"finish_reason": None}
            world.actor.dispatcher.in_flight["r"].worker_meta.add_to(meta_info)
            assert meta_info == {"finish_reason": None, "brand_new": value}

    play(script, tmp_path, 1, how={"repeats": repeats})


def test_weight_versions_begin_at_token_0_after_failovers() -> None:
    meta = WorkerMeta()

    def output(version: str, start: int, end: int, reason=None):
        meta_info = {"finish_reason": reason, "weight_versions": [{"version": version, "start": start, "end": end}]}
        meta.add_to(meta_info)
        return [tuple(span.values()) for span in meta_info.get("weight_versions", ())]

    assert output("1", 0, 3) == [], "as the worker, which says it only at the end"
    output("1", 5, 8)
    assert output("2", 9, 12, {"type": "stop"}) == [("1", 0, 9), ("2", 9, 12)]


def test_request_refused_by_a_full_worker_goes_to_a_worker_with_capacity(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        prompt = [7] * (2 * BLOCK)
        await world.ask("first", prompt, 3).ended.wait()
        (cached,) = (server for server in servers if server.asked)
        cached.full = True
        client = world.ask("second", prompt)
        await world.until(client.ended.is_set, 5)
        assert right(client) and len(cached.asked) == 2

    play(script, tmp_path)


def test_a_migrated_request_tries_each_full_worker_once_and_then_waits(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(3)
        lost, *others = servers
        lost.hangs = True
        for server in others:
            server.full = True
        client = world.ask("r", [1])
        await world.until(lambda: lost.asked)
        await lost.die()
        await world.until(lambda: sum(len(server.asked) for server in others) > 3)
        assert all(server.asked for server in others) and world.actor.journal.get("r").redirects == 2
        for server in others:
            server.full = False
        await world.until(client.ended.is_set)
        assert right(client)

    play(script, tmp_path, 3)


def test_502_from_a_proxy_is_retried_on_another_worker(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        servers[0].proxy_status = 502
        clients = [world.ask(f"r{i}", [i]) for i in range(4)]
        await world.until(lambda: all(client.ended.is_set() for client in clients))
        assert servers[0].asked and all(map(right, clients))

    play(script, tmp_path)


@pytest.mark.parametrize("hold_timeout", [600.0, 1.0])
def test_paused_worker_is_not_declared_hung_until_the_hold_timeout(tmp_path, monkeypatch, hold_timeout) -> None:
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.5)
    monkeypatch.setattr(health, "PAUSE_PROBE_S", 0.5)

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        lifecycle = world.groups.plain.table.groups[0].lifecycle
        servers[0].paused = True
        await world.until(lambda: "is paused" in lifecycle.why_suspect)
        client = world.ask("r", [1])
        if hold_timeout < 600:
            await world.until(lambda: lifecycle.is_over)
            return
        await asyncio.sleep(4)
        assert lifecycle.is_ready and not client.tokens
        servers[0].paused = False
        await world.until(client.ended.is_set)
        assert right(client)

    play(script, tmp_path, 1, hang_timeout=1.0, hang_per_ktoken=0.0, hold_timeout=hold_timeout)


def test_prompts_with_a_short_shared_prefix_are_balanced_across_workers(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        clients = [world.ask(f"r{i}", [7] * BLOCK + [i] * (4 * BLOCK), 200) for i in range(14)]
        await world.until(lambda: all(client.tokens for client in clients))
        assert [len(server.asked) for server in servers] == [7, 7]

    play(script, tmp_path)
