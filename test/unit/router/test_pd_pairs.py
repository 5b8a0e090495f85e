"""PD disaggregation behind a router, with stand-ins for the prefill and decode workers."""

from __future__ import annotations

import asyncio
import json
import random
from typing import Any

import pytest

from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.external_worker_world import Calls, ExternalWorkerWorld, play
from kevlar_testing.fakes.frontend_fakes import AbortReq
from kevlar_testing.fakes.mock_worker import StandIn, answer
from kevlar_testing.fakes.scripted_http import HANG_TIMEOUT_S
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.relay.middleware import RelayMiddleware
from sglang_kevlar.router.relay.service import Relay
from sglang_kevlar.router.relay.standalone.sglang_routes import find_endpoint

pytestmark = pytest.mark.gate

PREFILL, DECODE = {"worker_type": "prefill"}, {"worker_type": "decode"}
PAIR = [PREFILL, DECODE]
PROMPT = list(range(1, 70))


def requests(server: StandIn) -> list[dict[str, Any]]:
    """The requests that came from clients."""
    return [body for body in server.asked if len(body["input_ids"]) > 1]


async def ends(*clients: Any) -> None:
    for client in clients:
        await asyncio.wait_for(client.ended.wait(), 60)


def test_both_workers_get_the_request_and_the_decode_worker_responds(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        prefill, decode = servers
        await world.serving(1)
        streamed, whole = world.ask("a", PROMPT), world.ask("b", PROMPT, stream=False)
        await ends(streamed, whole)
        assert streamed.tokens == whole.tokens == answer(PROMPT, 50)
        by_room = (sorted(requests(server), key=lambda body: body["bootstrap_room"]) for server in (prefill, decode))
        for one, other in zip(*by_room, strict=True):
            assert one["bootstrap_room"] == other["bootstrap_room"]
            assert (other["bootstrap_host"], other["bootstrap_port"]) == ("127.0.0.1", 8998)
            assert {**one, "stream": None} == {**other, "stream": None}
        assert not decode.computed

    play(script, tmp_path, how=PAIR)


def test_decode_worker_gets_no_kv_of_another_weight_version(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        await ends(*(world.ask(str(number), [number, *PROMPT], 2) for number in range(6)))
        assert [len(requests(server)) for server in servers] == [0, 6, 6]

    old, new = ({"info": {"weight_version": version}} for version in ("v1", "v2"))
    play(script, tmp_path, how=[PREFILL | old, PREFILL | new, DECODE | new])


def test_prefill_and_decode_workers_can_be_added_at_run_time(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        calls = Calls(world)
        for server in servers:
            await calls.add(server.url)
        await world.serving(1)
        said = (await calls.ask("GET", "/workers")).json()
        assert said["stats"] == {"prefill_count": 1, "decode_count": 1, "regular_count": 0}
        assert [worker["worker_type"] for worker in said["workers"]] == ["prefill", "decode"]

    play(script, tmp_path, how=PAIR, named=0)


def test_response_resumes_when_either_worker_crashes(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(2)
        client = world.ask("a", PROMPT, 300)
        await world.until(lambda: len(client.tokens) > 20)
        await next(each for each in servers[2:] if requests(each)).die()
        await world.until(lambda: len(client.tokens) > 100)
        await servers[0].die()  # the decode worker already has the KV
        await ends(client)
        assert client.tokens == answer(PROMPT, 300)
        slow = world.ask("b", PROMPT[::-1], 20)
        await ends(slow)
        assert slow.tokens == answer(PROMPT[::-1], 20)

    play(script, tmp_path, how=[PREFILL, PREFILL, DECODE, DECODE])


@pytest.mark.parametrize("dies", [True, False], ids=["dies", "leaves"])
def test_prefill_is_retried_when_its_worker_fails(dies: bool, tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        client = world.ask("a", PROMPT)
        with_logprobs = world.ask("b", PROMPT, return_logprob=True, logprob_start_len=0)
        await world.until(lambda: sum(len(requests(server)) for server in servers) == 4)
        first, other = sorted(servers[:2], key=lambda each: not requests(each))
        if dies:
            await first.die()
        else:
            world.servers.leave(world.groups.plain.table.groups[servers.index(first)])
        await ends(client, with_logprobs)
        assert client.tokens == with_logprobs.tokens == answer(PROMPT, 50) and with_logprobs.prompt_logprobs == PROMPT
        lost_rooms = {body["bootstrap_room"] for body in requests(first)}
        assert len(requests(other)) == 2 and lost_rooms.isdisjoint(body["bootstrap_room"] for body in requests(other))
        # The decode worker would wait for the lost KV.
        stranded = {body["rid"] for body in requests(servers[2]) if body["bootstrap_room"] in lost_rooms}
        await world.until(lambda: stranded <= set(servers[2].aborted))
        assert len(stranded) == len(lost_rooms)

    slow = {**PREFILL, "per_token": 0.01}
    play(script, tmp_path, how=[slow, slow, DECODE])


def test_request_waits_for_the_only_prefill_worker(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(2)
        client = world.ask("a", PROMPT)
        await world.until(lambda: requests(servers[0]))
        await servers[0].die()
        await world.serving(0)
        await servers[0].start()
        await ends(client)
        assert client.tokens == answer(PROMPT, 50)

    play(script, tmp_path, how=[{**PREFILL, "per_token": 0.005}, DECODE, DECODE])


def test_request_migrates_from_a_decode_worker_that_gets_no_kv(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        first, alone, other, second = servers
        await world.serving(2)
        alone.unreached = True
        await Calls(world).add(second.url)
        await world.until(lambda: len(world.actor.groups.channels[2].lifecycle.partners) == 2)
        client = world.ask("a", PROMPT)
        await world.until(lambda: requests(first) and requests(alone))
        await first.die()
        await ends(client)
        assert client.tokens == answer(PROMPT, 50) and requests(other)

    play(script, tmp_path, how=[{**PREFILL, "per_token": 0.005}, DECODE, DECODE, PREFILL], named=3)


def test_hung_prefill_worker_is_declared_lost_but_its_decode_worker_is_not(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        client = world.ask("a", PROMPT)
        await world.until(lambda: any(map(requests, servers[:2])))
        hangs = next(filter(requests, servers))
        hangs.hangs = True
        await ends(client)
        assert client.tokens == answer(PROMPT, 50)
        (lost,) = world.events.history()
        assert (lost["kind"], lost["group"]) == ("hang", servers.index(hangs))

    play(script, tmp_path, how=[{**PREFILL, "per_token": 0.005}] * 2 + [DECODE], hang_timeout=HANG_TIMEOUT_S)


def test_clients_dp_rank_applies_to_the_decode_worker(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        await ends(world.ask("a", PROMPT, routed_dp_rank=3, disagg_prefill_dp_rank=1))
        ranks = [requests(server)[0]["routed_dp_rank"] for server in servers]
        assert ranks == [1, 3]

    play(script, tmp_path, how=PAIR)


def test_abort_reaches_both_the_prefill_and_the_decode_worker(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        world.ask("a", PROMPT)
        await world.until(lambda: requests(servers[0]))
        await world.until(lambda: requests(servers[1]))
        world.actor.abort(AbortReq(rid="a"))
        rid = requests(servers[0])[0]["rid"]
        await world.until(lambda: all(any(map(rid.startswith, server.aborted)) for server in servers))

    play(script, tmp_path, how=[{**PREFILL, "per_token": 0.02}, DECODE])


def test_request_is_held_until_both_a_prefill_and_a_decode_worker_serve(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        prefill, decode = servers
        await world.serving(1)
        await prefill.die()
        await world.serving(0)
        client = world.ask("a", PROMPT)
        await asyncio.sleep(0.1)
        assert not client.ended.is_set()
        decode.unreached = True  # SGLang may take minutes to notice that the counterpart was restarted
        await prefill.start()
        await world.until(lambda: len(prefill.asked) > 1)
        assert not world.actor.groups.router.any_serves()
        decode.unreached = False
        await ends(client)
        assert client.tokens == answer(PROMPT, 50)

    play(script, tmp_path, how=PAIR)


def test_request_rejected_by_either_worker_fails(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        client = world.ask("a", PROMPT)
        await ends(client)
        assert (client.reason["status_code"], client.reason["message"]) == (400, "too long")

    play(script, tmp_path, how=[{**PREFILL, "refuses": lambda body: len(body["input_ids"]) > 1}, DECODE])


def test_prompt_that_crashes_prefill_workers_is_refused(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        client = world.ask("a", PROMPT)
        await ends(client)
        assert "3 prefill workers crashed on this prompt" in client.reason["message"]
        assert [server.is_alive for server in servers] == [False, False, False, True, True]

    deadly = {**PREFILL, "poison": lambda body: len(body["input_ids"]) > 1}
    play(script, tmp_path, how=[deadly] * 4 + [DECODE])


def relay_of(world: ExternalWorkerWorld) -> RelayMiddleware:
    workers, stalls = world.groups.plain, world.actor.outputs.stalls
    relay = Relay(world.args, world.actor, workers, world.events, stalls, NoMetrics())
    return RelayMiddleware(None, world.args, relay, find_endpoint)


def test_relayed_request_goes_to_both_workers(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        app = relay_of(world)
        body = json.dumps({"rid": "a", "input_ids": PROMPT, "sampling_params": {"max_new_tokens": 5}}).encode()

        several = json.dumps({"text": "a", "sampling_params": {"n": 2}}).encode()

        async def ask() -> None:
            answered = await Exchange(app, "POST", "/generate", body, {}).end()
            assert answered.status == 200 and answered.json()["output_ids"] == answer(PROMPT, 5)

        await ask()
        dies = next(filter(requests, servers))
        dies.poison = lambda body: len(body["input_ids"]) > 1
        await ask()
        refused = await Exchange(app, "POST", "/generate", several, {}).end()
        assert refused.status == 400 and "wait for each other" in refused.message
        assert [server for server in servers if not server.is_alive] == [dies]

    play(script, tmp_path, how=[PREFILL, PREFILL, DECODE])


@pytest.mark.parametrize("stream", [False, True])
def test_relayed_response_has_the_prompt_logprobs_of_the_prefill_worker(tmp_path, stream) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(1)
        app = relay_of(world)
        request = {"input_ids": PROMPT, "sampling_params": {"max_new_tokens": 5}, "stream": stream}
        body = json.dumps(request | {"rid": "a", "return_logprob": True, "logprob_start_len": 0}).encode()
        response = await Exchange(app, "POST", "/generate", body, {}).end()
        last = json.loads(response.events[-2][6:]) if stream else response.json()
        assert [token for _, token, _ in last["meta_info"]["input_token_logprobs"]] == PROMPT
        echo = json.dumps({"prompt": "a", "echo": True, "logprobs": 0}).encode()
        assert (await Exchange(app, "POST", "/v1/completions", echo, {}).end()).status == 400

    play(script, tmp_path, how=[PREFILL, DECODE], count=2)


def test_responses_survive_repeated_prefill_and_decode_crashes(tmp_path) -> None:
    """Simulated: the prefill and the decode worker each crash 15 times under load."""

    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        await world.serving(2)
        chance, errors, right, over = random.Random(1), [], 0, False

        async def clients(number: int) -> None:
            nonlocal right
            for turn in range(1000):
                if over:
                    return
                prompt = [number, turn % 200, *PROMPT]
                client = world.ask(f"{number}.{turn}", prompt, 100)
                await ends(client)
                assert client.tokens == answer(prompt, 100)[: len(client.tokens)]
                if len(client.tokens) == 100:
                    right += 1
                else:
                    errors.append(client.reason["message"])

        running = [asyncio.ensure_future(clients(number)) for number in range(8)]
        for turn in range(30):
            worker_type = servers[:2] if turn % 2 else servers[2:]
            await world.until(lambda: len(world.actor.groups.router.groups) == 2)
            await asyncio.sleep(chance.uniform(0, 0.2))
            victim = chance.choice(worker_type)
            await victim.die()
            await victim.start()
        over = True
        await asyncio.gather(*running)
        assert right > len(errors)
        assert all("prefill workers crashed on this prompt" in error for error in errors)

    quick: dict[str, Any] = {"restart_backoff": 0.01, "poison_deaths": 1000, "max_redirects": 1000}
    play(script, tmp_path, how=[{**PREFILL, "per_token": 0.0005}] * 2 + [DECODE] * 2, **quick)


def test_request_for_an_adapter_gets_the_prefill_worker_that_has_it(tmp_path) -> None:
    async def script(world: ExternalWorkerWorld, servers: list[StandIn]) -> None:
        lacking, having, decode = servers
        having.adapters.add("a")
        decode.adapters.add("a")
        await world.serving(1)
        await world.until(lambda: "a" in world.groups.known(1).lifecycle.adapters)
        clients = [world.ask(f"r{i}", [i + 1, 2], 3, adapter="a") for i in range(6)]
        await ends(*clients)
        assert [len(client.tokens) for client in clients] == [3] * 6
        assert (len(requests(lacking)), len(requests(having))) == (0, 6)

    play(script, tmp_path, how=[role | {"info": {"enable_lora": True}} for role in (PREFILL, PREFILL, DECODE)])
