"""SGLang's own prefill and decode workers crash under load behind a router, ``KEVLAR_DEATHS`` times in total.

Mooncake transfers the KV over TCP, and needs shared libraries that not every machine has.
"""

from __future__ import annotations

import random
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.e2e.cases import Case
from kevlar_testing.e2e.closed_loop_clients import RandomRequests
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.plugins.tiers import short_and_soak
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually
from sglang_kevlar.kv import transport

pytestmark = pytest.mark.gate

#: seconds within which a response must resume or end after a server has crashed
TIMEOUT_S = 10.0
FLAGS = ("--host", "127.0.0.1", "--disaggregation-transfer-backend", "mooncake_tcp", "--max-total-tokens", "50000")
#: These defaults need CUDA.
OF_HALF = {"prefill": (), "decode": ("--disaggregation-decode-retraction-backup", "cpu_tensor")}
ENVIRONMENT = {
    "SGLANG_HOST_IP": "127.0.0.1",
    "SGLANG_DISAGG_PREFILL_EARLY_SEND_CACHED_PREFIX": "0",
    "SGLANG_DISAGGREGATION_ALL_CP_RANKS_TRANSFER": "1",
    # how soon a server notices that a peer has restarted
    "SGLANG_DISAGGREGATION_HEARTBEAT_INTERVAL": "2",
    "SGLANG_DISAGGREGATION_HEARTBEAT_MAX_FAILURE": "1",
    "SGLANG_DISAGGREGATION_WAITING_TIMEOUT": "30",
}


@pytest.fixture(autouse=True, scope="module")
def mooncake() -> None:
    try:
        transport.require("mooncake")
    except transport.TransportError as error:
        pytest.skip(str(error))


def half(kind: str, models: Path, log: Path) -> SglangWorker:
    flags = (*FLAGS, *OF_HALF[kind], "--disaggregation-mode", kind, "--disaggregation-bootstrap-port", str(free_port()))
    return SglangWorker(models / "llama-f32", free_port(), log, *flags, env=ENVIRONMENT)


def cases() -> list[Case]:
    seeded = {"temperature": 0.8, "sampling_seed": 3}
    greedy = [request(tokens(length, length), 100) for length in (100, 1000, 3000)]
    logprobs = request(tokens(300, 5), 100, return_logprob=True, logprob_start_len=100)
    return [*greedy, request(tokens(500, 4), 100, sampling=seeded), logprobs]


def busiest(router: Server, workers: list[SglangWorker]) -> SglangWorker | None:
    """The worker with the most requests; None if all are idle."""
    running = {group["name"]: group["running"] for group in router.status()["groups"]}
    return max((one for one in workers if running[one.url]), key=lambda one: running[one.url], default=None)


@pytest.mark.parametrize(
    "kills",
    [pytest.param(2, id="each role once"), *short_and_soak("KEVLAR_DEATHS", short=4, soak=20, timeout_each_s=120)],
)
@pytest.mark.parametrize("mode", ["token", pytest.param("relay", marks=pytest.mark.slow)])
def test_responses_survive_prefill_and_decode_worker_crashes(
    models: Path, tmp_path: Path, mode: str, kills: int
) -> None:
    halves = {kind: [half(kind, models, tmp_path / f"{kind}{i}") for i in range(2)] for kind in OF_HALF}
    servers = [*halves["prefill"], *halves["decode"]]
    named = [word for kind in halves for server in halves[kind] for word in (f"--{kind}", server.url)]
    router = Server(None, tmp_path / "log", "--router-mode", mode, "--pd-disaggregation", *named)
    chance = random.Random(1)

    def all_serve(status: dict[str, Any]) -> bool:
        return all(group["state"] == "ready" for group in status["groups"])

    try:
        for server in servers:
            server.wait_ready()
        router.wait_ready(len(servers))
        router.wait(all_serve, "all servers")
        with RandomRequests(router.url, cases(), count=6, salted=True) as clients:
            for turn in range(kills):
                router.wait(all_serve, "all servers")
                clients.wait_for_tokens(chance.randint(10, 300))
                if turn % 2:
                    victim = eventually(partial(busiest, router, halves["decode"]), 60)
                else:  # the status counts a request at its decode worker only
                    victim = chance.choice(halves["prefill"])
                victim.kill()
                victim.process.wait(30)
                victim.start()
            router.wait(all_serve, "all servers")
            clients.wait_for_tokens(600)
        status = router.status()
    finally:
        router.stop()
        for server in servers:
            server.stop()
    prompts = (tmp_path / "log").read_text(errors="replace").count("Retrying the prefill of request")
    migrations = sum(failover["redirected"] for failover in status["failovers"])
    print(f"{kills} kills, {migrations} migrations, and {prompts} prompts were recomputed")
    print(f"silent for {clients.silence:.1f} s at most: {dict(clients.results)}")
    print("\n".join(clients.problems))
    assert status["mode"]["requests"][mode] >= clients.results["right"] > 0
    assert migrations and not clients.results["wrong"]
    # Only a request that meets several crashes during its prefill may end with an error.
    assert all("prefill workers crashed on this prompt" in problem for problem in clients.problems), clients.problems
    assert clients.results["error"] <= clients.results.total() / 20
    assert clients.silence < TIMEOUT_S
