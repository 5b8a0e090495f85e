"""Requests resume on another external worker when their worker is lost. The workers are stand-ins."""

from __future__ import annotations

import asyncio
import random
import ssl
import subprocess
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.external_worker_world import ExternalWorkerWorld, play, right
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.fakes.mock_worker import Letters, StandIn, answer
from kevlar_testing.fakes.scripted_http import HANG_TIMEOUT_S
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.faults import Fault, FaultKind, Step
from sglang_kevlar.core.prefix_index import BLOCK
from sglang_kevlar.http_common.group_admin import GroupAdmin
from sglang_kevlar.router.token_mode.resume import channel
from sglang_kevlar.router.token_mode.resume.wire_ids import WireIds
from sglang_kevlar.router.workers import monitor, table, tls
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.http import ServerConnection
from sglang_kevlar.router.workers.prefill_throttle import MAX_PREFILL_TOKENS, PrefillThrottle

pytestmark = pytest.mark.gate

#: A prompt that starts with this token crashes a worker.
POISON = 199


@pytest.mark.parametrize("repeats", [True, False])
def test_streams_resume_exactly_when_their_worker_crashes(tmp_path, repeats) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        clients = [world.ask(f"r{i}", [i, i + 1, 7]) for i in range(12)]
        await world.until(lambda: all(len(client.tokens) > 5 for client in clients))
        await servers[0].die()
        for client in clients:
            await world.until(client.ended.is_set)
            assert right(client) and client.reason == {"type": "length", "length": 50}
            assert [(each.version, each.end) for each in client.versions] == [("7", 50)]
        moved = [body for body in servers[1].asked if len(body["input_ids"]) > 3]
        assert moved, "no request was resumed mid-stream"

    play(script, tmp_path, how={"repeats": repeats, "info": {"weight_version": "7"}})


@pytest.mark.parametrize("seed", range(3))
def test_reads_that_skip_the_http_parser_and_parsed_reads_form_one_response(tmp_path, monkeypatch, seed) -> None:
    chance, receive, held, skipped = random.Random(seed), ServerConnection.data_received, {}, []

    def receive_erratically(self: ServerConnection, data: bytes) -> None:
        """A read is one chunk, several, or part of one."""
        data = held.pop(self, b"") + data
        is_token = data.endswith(b"}\n\n\r\n") and b'"finish_reason":null' in data[data.rfind(b"data: ") :]
        end = chance.choices([len(data), 0, chance.randrange(len(data))], [8, 1, 1])[0] if is_token else len(data)
        held[self] = data[end:]
        if (bypass := self.bypass) is not None:
            self.bypass = lambda read: skipped.append(bypass(read)) or skipped[-1]
        if end:
            receive(self, data[:end])
        self.bypass = bypass

    monkeypatch.setattr(ServerConnection, "data_received", receive_erratically)

    async def script(world: ExternalWorkerWorld, servers) -> None:
        def write(text: str, tokens: list[int], offset: int) -> bool:
            if is_next := len(client.tokens) == offset:
                world.actor.journal.append_tokens(world.actor.journal.get("r"), tokens)
                client.tokens += tokens
                client.text += text
            return is_next

        world.actor.token_sink = lambda *_: SimpleNamespace(write=write)
        await world.serving(2)
        client = world.ask("r", [3, 7], 400)
        await world.until(lambda: len(client.tokens) > 100)
        await next(server for server in servers if server.asked).die()
        await world.until(client.ended.is_set)
        assert right(client, 400) and True in skipped and False in skipped

    play(script, tmp_path, how={"repeats": False})


def test_two_routers_share_the_same_workers(tmp_path) -> None:
    """Each router sees part of the traffic, balances by the workers' total load, and aborts only its own requests."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        (tmp_path / "other").mkdir()
        other = ExternalWorkerWorld(servers[:1], tmp_path / "other")
        other.groups.start()
        running = asyncio.create_task(other.actor.run())
        try:
            await other.serving(1)
            theirs = [other.ask(f"r{i}", [i, 7], 300) for i in range(8)]
            await world.until(lambda: world.groups.known(0).lifecycle.foreign_requests == 8)
            ours = [world.ask(f"r{i}", [i, 7], 300) for i in range(6)]
            await world.until(lambda: all(client.tokens for client in ours))
            assert (world.load(0), world.load(1)) == (0, 6)
            world.actor.abort(AbortReq(rid="", abort_all=True))
            await world.until(lambda: all(client.reason for client in ours))
            for client in theirs:
                await world.until(client.ended.is_set, 60)
                assert right(client, 300)
        finally:
            running.cancel()
            other.actor.close()
            other.groups.close()

    play(script, tmp_path, how={"step": 0.01})


def test_restarted_worker_serves_again(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(table, "FAILOVER_RESERVE_S", 0.2)

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        await servers[0].die()
        await world.serving(1)
        assert "has exited" in world.groups.snapshot()[0]["cause"]
        await world.until(lambda: world.groups.active == 1)
        await servers[0].start()
        await world.serving(2)
        assert world.groups.active == 2
        status = world.groups.snapshot()[0]
        assert (status["epoch"], status["state"], status["cause"], status["link"]) == (2, "ready", "", "http")

    play(script, tmp_path)


@pytest.mark.parametrize(("silent", "flags"), [(True, {"lease": 1.0}), (False, {"hang_timeout": HANG_TIMEOUT_S})])
def test_hung_worker_is_fenced_and_serves_again(tmp_path, silent, flags) -> None:
    """The worker's HTTP process may keep responding."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        clients = [world.ask(f"r{i}", [i, 7], 300) for i in range(4)]
        await world.until(lambda: all(client.tokens for client in clients))
        servers[0].hangs, servers[0].silent = True, silent
        await world.serving(1)
        for client in clients:
            await world.until(client.ended.is_set, 60)
            assert right(client, 300)
        assert world.events.history()[-1]["kind"] == "hang"
        servers[0].hangs = servers[0].silent = False
        await world.serving(2)

    play(script, tmp_path, how={"step": 0.005}, **flags)


def test_queued_prompts_do_not_hide_a_hang(tmp_path, monkeypatch) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        servers[0].hangs = True
        clients = [world.ask(f"r{i}", [i, *range(150)], 5, group=0) for i in range(50)]
        await world.serving(1)
        for client in clients:
            await world.until(client.ended.is_set)
            assert right(client, 5)

    monkeypatch.setattr(monitor, "PREFILL_BATCH_TOKENS", 0)
    play(script, tmp_path, hang_timeout=HANG_TIMEOUT_S, hang_per_ktoken=10.0)


def test_worker_that_shuts_down_gets_no_new_requests(tmp_path) -> None:
    """SGLang exits once it has no more requests."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        client = world.ask("r", [1, 2], 700, group=0)
        servers[0].ends = True
        servers[1].unready = True  # a health check has failed once
        await world.serving(1)
        others = [world.ask(f"r{i}", [i, 7]) for i in range(4)]
        for each in (client, *others):
            await world.until(each.ended.is_set)
        assert right(client, 700) and len(servers[0].asked) == 1 and not world.events.history()
        servers[1].ends = True
        await world.serving(2)  # for requests that arrive anyway

    play(script, tmp_path)


def test_a_request_that_leaves_a_hung_worker_for_one_that_ends_its_shutdown_is_no_poison(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        hung, ending = servers
        hung.hangs = ending.ends = ending.hangs = True  # SGLang stops its scheduler before its HTTP server
        await world.serving(1)
        client = world.ask("r", [1, 2], 5)
        entry = world.actor.journal.get("r")
        for group, server in enumerate(servers):
            await world.until(lambda: entry.started and entry.attempt and entry.attempt.group == group)  # noqa: B023
            await server.die()
        await world.until(lambda: len(entry.strikes) == 2)
        await hung.start()
        await world.until(client.ended.is_set)
        assert right(client, 5)

    play(script, tmp_path)


def test_long_prefill_is_not_a_hang(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        client = world.ask("r", [i % 200 for i in range(3000)], 10)
        await world.until(client.ended.is_set, 60)
        assert right(client, 10) and not world.events.history()

    play(script, tmp_path, count=1, hang_timeout=HANG_TIMEOUT_S, hang_per_ktoken=10.0, how={"per_token": 0.0025})


async def _serves(world: ExternalWorkerWorld, servers) -> None:
    await world.serving(2)
    client = world.ask("r", [1, 2])
    await world.until(client.ended.is_set)
    assert right(client)


@pytest.mark.parametrize("by_flags", [False, True])
def test_workers_with_tls_certificates_serve(tmp_path, monkeypatch, by_flags) -> None:
    """With the flags, the workers also require a client certificate."""
    made = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=127.0.0.1"]
    made += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", tmp_path / "key", "-out", tmp_path / "certificate"]
    subprocess.run(made, check=True, capture_output=True)
    secure = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    secure.load_cert_chain(tmp_path / "certificate", tmp_path / "key")
    own, key = str(tmp_path / "certificate"), str(tmp_path / "key")
    if by_flags:
        secure.load_verify_locations(own)
        secure.verify_mode = ssl.CERT_REQUIRED
        tls.use(KevlarArgs(ca_cert_paths=(own,), client_cert_path=own, client_key_path=key))
    else:
        monkeypatch.setenv("SSL_CERT_FILE", own)
        tls.use(KevlarArgs())
    try:
        play(_serves, tmp_path, how={"secure": secure})
    finally:
        tls.use(KevlarArgs())


@pytest.mark.parametrize(
    ("info", "cause"),
    [
        ({"dtype": "bfloat16"}, "dtype is bfloat16 and not float32"),
        ({"model_path": "/elsewhere"}, "nor --served-model-name is the same"),
        ({"model_path": None}, "not an SGLang server"),
        ({"disaggregation_mode": "encode"}, "the router does not support"),
    ],
)
def test_incompatible_workers_are_excluded(tmp_path, info, cause) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        other = await StandIn(port=servers[1].port, info=info).start()
        servers.append(other)
        await world.until(lambda: cause in world.groups.snapshot()[1]["cause"])
        client = world.ask("r", [1, 2])
        await world.until(client.ended.is_set)
        assert right(client) and not other.asked
        assert world.groups.active == 1, "capacity seems to be lost, for which new requests may wait"

    async def with_one(world: ExternalWorkerWorld, servers) -> None:
        await servers[1].die()
        await world.until(lambda: world.groups.known(1).unreachable_since)
        await script(world, servers)
        assert world.groups.known(1).unreachable_since is None, "somebody listens there"

    play(with_one, tmp_path)


def test_request_goes_to_the_dp_rank_with_its_prefix(tmp_path) -> None:
    """A migrated request gets a rank of its new worker."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        prompts, kinds = [[kind] * 2 * BLOCK for kind in range(2)], [0, 1, 1, 0, 0, 0, 1, 1]  # not round robin
        clients = [world.ask(f"{i}-", [*prompts[kind], i], 5, group=0) for i, kind in enumerate(kinds)]
        await world.until(lambda: all(client.ended.is_set() for client in clients))
        ranks = {asked["rid"][1]: asked["routed_dp_rank"] for asked in servers[0].asked}
        assert [ranks[str(i)] for i in range(8)] == kinds
        named = world.ask("named", [1, 2], 5, group=0, routed_dp_rank=1)
        await world.until(named.ended.is_set)
        assert servers[0].asked[-1]["routed_dp_rank"] == 1
        moved = world.ask("moved", [3, 4], 500, group=0)
        await world.until(lambda: moved.tokens)
        await servers[0].die()
        await world.until(moved.ended.is_set)
        assert right(moved, 500) and servers[1].asked[-1]["routed_dp_rank"] in (0, 1)

    play(script, tmp_path, how={"info": {"dp_size": 2}}, dp_aware=True)


@pytest.mark.parametrize("given", ["theirs", None])
def test_abort_carries_the_workers_admin_key_or_warns_that_it_is_missing(tmp_path, caplog, given) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        servers[0].admin_key = "theirs"
        await world.serving(1)
        client = world.ask("r", [1, 2], 5000)
        await world.until(lambda: client.tokens)
        world.actor.abort(AbortReq(rid="r"))
        await world.until(lambda: servers[0].aborted or "set --worker-admin-api-key" in caplog.text)
        assert bool(servers[0].aborted) == bool(given)

    play(script, tmp_path, count=1, worker_admin_api_key=given)


def test_aborted_request_is_aborted_at_the_worker(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        client, other = world.ask("r", [1, 2], 5000), world.ask("other", [1, 3])
        await world.until(lambda: client.tokens)
        world.actor.abort(AbortReq(rid="r"))
        await world.until(client.ended.is_set)
        await world.until(lambda: servers[0].aborted)
        assert [asked["rid"][1] for asked in servers[0].asked if asked["rid"].startswith(servers[0].aborted[0])] == [
            "r"
        ]
        await world.until(other.ended.is_set)
        assert right(other)

    play(script, tmp_path, count=1)


def test_poison_request_crashes_at_most_three_workers(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(8)
        others = [world.ask(f"r{i}", [i, 7, 3], 300) for i in range(30)]
        await world.until(lambda: all(client.tokens for client in others))
        poison = world.ask("poison", [POISON], 10)
        others += [world.ask(f"s{i}", [i, 7, 4], 300) for i in range(30)]
        for client in (*others, poison):
            await world.until(client.ended.is_set, 60)
        assert all(right(client, 300) for client in others)
        assert poison.reason["err_type"] == "poison"
        assert sum(not server.is_alive for server in servers) <= 3

    play(script, tmp_path, count=8, how={"poison": lambda body: body["input_ids"][0] == POISON, "step": 0.01})


@pytest.mark.slow
def test_crash_does_not_flood_the_surviving_workers(tmp_path) -> None:
    """40 workers that stall during prefill. The crashed worker's requests are spread, and other streams continue."""

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(40)
        moved = [world.ask(f"m{i}", [i, 1, *range(190)], 120, group=0) for i in range(20)]
        others = [world.ask(f"o{i}", [i, 2], 120, group=1 + i % 39) for i in range(78)]
        await world.until(lambda: all(len(client.tokens) > 30 for client in (*moved, *others)), 60)
        computed = [server.computed for server in servers]
        killed_at = asyncio.get_running_loop().time()
        await servers[0].die()
        for client in (*moved, *others):
            await world.until(client.ended.is_set, 120)
            assert right(client, 120)
        again = [server.computed - before for server, before in zip(servers[1:], computed[1:], strict=True)]
        assert max(again) <= sum(again) / 10, again

        def p99(after: bool) -> float:
            gaps = sorted(b - a for c in others for a, b in pairwise(c.times) if (a > killed_at) is after)
            return gaps[len(gaps) * 99 // 100]

        print(f"p99 gap: {p99(False):.3f} s before, {p99(True):.3f} s after; computed again: {sorted(again)}")
        assert p99(True) <= 2 * p99(False)

    play(script, tmp_path, count=40, how={"step": 0.2, "per_token": 0.002})


@pytest.mark.parametrize("moved_answers", ["any", "exact"])
def test_diverged_replay_resumes_or_fails_as_configured(tmp_path, moved_answers) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        servers[1].differs = True
        client = world.ask("r", [1, 2, 3], 60, group=0, presence_penalty=0.5)
        await world.until(lambda: len(client.tokens) > 10)
        await servers[0].die()
        await world.until(client.ended.is_set)
        bodies = servers[1].asked
        assert bodies[0]["input_ids"] == [1, 2, 3]
        had = len(client.tokens) if moved_answers == "exact" else len(bodies[1]["input_ids"]) - 3
        assert client.tokens[:had] == answer([1, 2, 3], had) and client.text == Letters().decode(client.tokens)
        if moved_answers == "exact":
            assert client.reason["err_type"] == "not_continuable" and "different tokens" in client.reason["message"]
            assert world.approximate == 0
        else:
            assert len(client.tokens) == 60 and client.reason == {"type": "length", "length": 60}
            assert world.approximate == 1

    play(script, tmp_path, moved_answers=moved_answers)


def test_sampled_response_refreshes_its_presence_penalty_in_segments(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        client = world.ask("r", [1, 2, 3], 200, group=0, presence_penalty=0.5, temperature=1.0)
        await world.until(lambda: len(client.tokens) > 10)
        await servers[0].die()
        await world.until(client.ended.is_set)
        assert right(client, 200) and client.reason == {"type": "length", "length": 200}
        parts = servers[1].asked
        assert len(parts) == 3 and world.approximate == 1
        for part in parts:
            # As in SGLang, the prompt's last token counts, and the latest output token does not yet.
            counted = {3, *part["input_ids"][3:-1]}
            assert part["sampling_params"]["logit_bias"] == {str(token): -0.5 for token in counted}

    play(script, tmp_path)


async def test_migrated_prompts_are_prefilled_in_sequence_by_priority_and_shortest_first() -> None:
    turns, order = PrefillThrottle(), []

    async def compute(tokens: int) -> None:
        await turns.begin(tokens, priority=int(tokens == 20_000))
        order.append(tokens)
        await asyncio.sleep(0.01)
        turns.end(tokens, pause=0.01)

    await turns.begin(MAX_PREFILL_TOKENS)
    tasks = [asyncio.create_task(compute(tokens)) for tokens in (20_000, 6000, 5000, 3000, 30_000)]
    gone = asyncio.create_task(compute(100))
    await asyncio.sleep(0.01)
    assert not order and turns.waiting == 6
    gone.cancel()
    turns.end(MAX_PREFILL_TOKENS)
    await asyncio.gather(*tasks)
    assert order == [20_000, 3000, 5000, 6000, 30_000] and not turns.waiting


@pytest.mark.parametrize("sampling", [{}, {"beam_width": 2}])
def test_non_resumable_request_is_replayed(tmp_path, sampling) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        client = world.ask("r", [1, 2, 3], 100, group=0, stream=False, return_hidden_states=True, **sampling)
        await world.until(lambda: servers[0].asked)
        await asyncio.sleep(0.05)
        await servers[0].die()
        await world.until(client.ended.is_set)
        assert right(client, 100) and servers[1].asked[0]["return_hidden_states"]
        assert len(client.beams) == (2 if sampling else 0)

    play(script, tmp_path)


@pytest.mark.parametrize("whole", [{}, {"stream": False, "return_hidden_states": True}], ids=["stream", "whole"])
def test_at_a_full_queue_a_migrated_request_waits_and_a_new_one_is_refused(tmp_path, whole) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        servers[1].full = True
        migrated = world.ask("migrated", [1, 2], 200, group=0, **whole)
        await world.until(lambda: servers[0].asked and (migrated.tokens or whole))
        servers[0].hangs = servers[0].full = True
        new = world.ask("new", [2, 2], 200, **whole)
        await world.until(new.ended.is_set)
        assert new.reason["status_code"] == 503 and len(servers[1].asked) == 1
        await servers[0].die()
        await world.until(lambda: len(servers[1].asked) > 2)
        servers[1].full = False
        await world.until(migrated.ended.is_set)
        assert right(migrated, 200)

    play(script, tmp_path)


async def test_embedding_is_retried_when_the_queue_is_full() -> None:
    said: list[Any] = [(503, {"detail": "full"}), (200, [{"embedding": [0.5], "meta_info": {}}])]
    got: list[Any] = []

    async def ask(*_, **__) -> Any:
        return said.pop(0)

    async def on_fault(_channel: object, _rid: str, fault: Fault) -> Step:
        return Step.WAIT if fault.kind is FaultKind.QUEUE_FULL else Step.PASS_ON

    one = object.__new__(channel.ExternalWorkerChannel)
    one.http, one.ask, one.put = SimpleNamespace(url="", key=None), ask, got.append
    one._worker_rids, one._wire_ids, one._own_runs = {}, WireIds(), {}
    one.lifecycle = SimpleNamespace(waiting_for_capacity=set())
    one.on_fault, one.tokens, one._labels = on_fault, 0, {}
    one.attempt_header = lambda wire_rid: b""
    await one._embed(SimpleNamespace(rid="e", input_ids=[1]), {}, ClientRequest())
    assert got[-1].embeddings == [[0.5]]


def test_non_streaming_request_gets_few_cumulative_events(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        for stream in (True, False):
            world.original = SimpleNamespace(stream=stream)
            for group in range(2):
                client = world.ask(f"{stream}{group}", [1, 2], 5, group=group, stream_interval=4)
                await world.until(client.ended.is_set)
        asked = [[body["sampling_params"]["stream_interval"] for body in server.asked] for server in servers]
        assert asked == [[4, 50], [4, 4]]

    play(script, tmp_path, how=[{}, {"info": {"incremental_streaming_output": True}}])


def test_exception_while_processing_a_response_fails_the_request(tmp_path, monkeypatch) -> None:
    """The failure must not just end the task that reads the response."""

    def fail(*_, **__) -> None:
        raise LookupError("a surprise")

    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        monkeypatch.setattr(channel, "next_segment", fail)
        client = world.ask("r", [1, 2])
        await world.until(client.ended.is_set)
        assert "cannot process the response of" in client.reason["message"]
        assert ": LookupError: a surprise" in client.reason["message"]

    play(script, tmp_path, count=1)


def test_response_resumes_on_the_same_worker_after_a_broken_connection(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(1)
        clients = [world.ask("r", [1, 2], 100), world.ask("p", [1, 3], 100, presence_penalty=0.5)]
        await world.until(lambda: all(len(client.tokens) > 10 for client in clients))
        servers[0].break_answers()
        for client in clients:
            await world.until(client.ended.is_set)
            assert right(client, 100)
        assert len(servers[0].asked) == 4 and not world.events.history() and world.approximate == 0

    play(script, tmp_path, count=1)


def test_the_marks_of_a_worker_that_runs_sglang_kevlar_become_the_requests_own(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers) -> None:
        await world.serving(2)
        servers[0].more_meta = {"kevlar": {"redirects": 0, "corruption": "why"}}
        client = world.ask("r", [1, 2, 3], 20, group=0)
        marks = world.actor.journal.get("r").marks
        await world.until(client.ended.is_set)
        assert marks == {"corruption": "why"}

    play(script, tmp_path)


@pytest.mark.parametrize("is_linked", [True, False])
def test_a_stream_with_a_url_stays_in_a_drain_and_is_marked_after_a_crash(tmp_path, monkeypatch, is_linked) -> None:
    image = "https://images.example/a.png" if is_linked else "data:image/png;base64,AAAA"
    asked = channel.asked
    monkeypatch.setattr(channel, "asked", lambda *arguments: asked(*arguments) | {"image_data": [image]})

    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(2)
        client = world.ask("r", [1, 2, 3], group=0)
        await world.until(lambda: len(client.tokens) >= 5)
        servers[0].hangs = True
        GroupAdmin(world.actor, world.events, None).drain(0, 0, "operator")
        assert await world.actor.drainer.migrate_away(0) == is_linked
        await servers[0].die()
        await world.until(client.ended.is_set)
        assert right(client) and world.approximate == is_linked

    play(script, tmp_path)


@pytest.mark.parametrize(
    ("sampling", "moved_answers"),
    [
        pytest.param({"presence_penalty": 0.5, "temperature": 1.0}, "any", id="it would change"),
        pytest.param({"presence_penalty": 0.5, "temperature": 1.0}, "exact", id="it would be refused"),
        pytest.param({"presence_penalty": 0.5}, "any", id="it would need a replay"),
    ],
)
def test_a_drain_leaves_a_stream_that_no_worker_resumes_exactly(tmp_path, sampling: dict, moved_answers: str) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(2)
        stays, leaves = world.ask("s", [1, 2], group=0, **sampling), world.ask("l", [1, 3], group=0)
        await world.until(lambda: stays.tokens and leaves.tokens)
        servers[0].hangs = True
        GroupAdmin(world.actor, world.events, None).drain(0, 0, "operator")
        assert await world.actor.drainer.migrate_away(0) == 1
        servers[0].hangs = False
        await world.until(lambda: stays.ended.is_set() and leaves.ended.is_set())
        assert stays.reason["type"] == "length" and right(leaves) and world.approximate == 0

    play(script, tmp_path, moved_answers=moved_answers)
