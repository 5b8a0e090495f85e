"""Prefill and decode ranks crash at random moments, often during handoffs. Every response is exact.

``KEVLAR_DEATHS`` sets the number of crashes. The test prints how many requests ran, and how many migrated.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
from pathlib import Path

import pytest

from kevlar_testing.e2e.closed_loop_clients import RandomRequests
from kevlar_testing.e2e.handoffs import TRANSFER
from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.plugins.tiers import short_and_soak
from sglang_kevlar.kv import transport

#: the most tokens between two kills, once there are groups of both roles
MAX_TOKENS_BETWEEN_KILLS = 600
FLAGS = (
    "--prefill-groups", "2", "--max-total-tokens", "20000", "--restart-backoff", "0.1",
    "--restart-backoff-max", "0.5", "--hold-timeout", "600", "--max-redirects", "1000", "--poison-deaths", "100",
)  # fmt: skip
CASES = [request(tokens(length, length), 60) for length in (40, 300, 900, 1500)]


def kill_one(server: Server, clients: RandomRequests, role: str) -> bool:
    """Kill the rank of the busiest group with this role. Returns whether there was such a group."""

    def able(status: dict) -> list[dict]:
        return [group for group in status["groups"] if group["state"] == "ready"]

    # Otherwise no request would be handed off.
    server.wait(lambda status: len({group["work"] for group in able(status)}) == 2, "groups of both roles")
    clients.wait_for_tokens(random.randint(1, MAX_TOKENS_BETWEEN_KILLS))
    victims = [group for group in able(server.status()) if group["work"] == role]
    with contextlib.suppress(ValueError, ProcessLookupError):
        os.kill(max(victims, key=lambda group: group["running"])["pids"]["ranks"][0], signal.SIGKILL)
        return True
    return False


@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=4, soak=20, timeout_each_s=120))
@pytest.mark.parametrize("between_hosts", [False, True], ids=["one host", "two hosts"])
@pytest.mark.parametrize("flags", [(), TRANSFER], ids=["without", "with SGLang's transfer"])
def test_responses_survive_random_crashes_of_either_role(
    models: Path, tmp_path: Path, flags: tuple[str, ...], between_hosts: bool, kills: int
) -> None:
    if flags:
        try:
            transport.require("mooncake")
        except transport.TransportError as error:
            pytest.skip(str(error))
    with contextlib.ExitStack() as stack:
        if between_hosts:
            cluster = Cluster(tmp_path)
            flags += cluster.listen
        server = Server(models / "llama-f32", tmp_path / "log", *FLAGS, *flags, groups=2 if between_hosts else 4)
        stack.callback(server.stop)
        server.wait_ready()
        if between_hosts:
            other = cluster.join("other", private_shm=True)
            stack.callback(other.stop)
            other.wait_ready(server)
        with RandomRequests(server.url, CASES, count=12, salted=True) as clients:
            dead = 0
            while dead < kills:
                dead += kill_one(server, clients, ("prefill", "decode")[dead % 2])
        print(dict(clients.results), f"{clients.moved} moves", server.status()["hand_overs"])
        assert clients.results.keys() == {"right"}, "\n".join(clients.problems)
        assert clients.moved
