"""A kill while the KV pools are full, and SGLang's schedulers retract requests for want of KV."""

from __future__ import annotations

import re
import time

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import kill
from kevlar_testing.e2e.streams import TIMEOUT_S, Streams
from kevlar_testing.e2e.token_requests import (
    CHECKS,
    assert_same,
    flush,
    max_recomputed,
    request,
    run_all,
    tokens,
    wait_linked,
)

pytestmark = pytest.mark.gate

#: A pool holds three whole responses. SGLang admits more, because it reserves little KV for their output.
FLAGS = ("--max-total-tokens", "720", "--schedule-conservativeness", "0.1")
#: With ``ignore_eos`` SGLang would reserve KV for the whole output. The tiny model generates no end token here.
CASES = [request(tokens(30, seed), 200, sampling={"ignore_eos": False}) for seed in range(15)]


def retracting_groups(server: Server) -> list[int]:
    """The group of each retraction so far."""
    log = server.log.read_text(errors="replace")
    return [int(group) for group in re.findall(r"group (\d)[^]\n]*\] KV cache pool is full\. Retract", log)]


def wait_for_a_retraction(server: Server) -> None:
    """The running requests finish 50 steps later, so `eventually` would poll too rarely."""
    deadline = time.monotonic() + TIMEOUT_S
    while "KV cache pool is full" not in server.log.read_text(errors="replace"):
        assert time.monotonic() < deadline, "no request was retracted"
        time.sleep(0.005)


@pytest.mark.parametrize("keep_kv", ["off", pytest.param("on", marks=pytest.mark.slow)])
def test_running_and_retracted_streams_resume_exactly_on_a_replica_that_fills_up_too(models, tmp_path, keep_kv) -> None:
    def order(path: str) -> None:
        httpx.post(f"{server.url}/kevlar/groups/{path}", timeout=TIMEOUT_S).raise_for_status()

    with Server(models / "llama-f32", tmp_path / "log", *FLAGS, "--keep-kv", keep_kv, env=CHECKS) as server:
        expected = [answer for at in range(0, len(CASES), 3) for answer in run_all(server, CASES[at : at + 3])]
        assert not retracting_groups(server)
        flush(server)
        wait_linked(server)
        order("1/drain")
        streams = Streams(server, CASES)
        wait_for_a_retraction(server)
        server.kill(0)
        order("0/drain")  # its restart takes a moment only, and the survivor is to get all requests
        order("1/undrain")
        assert_same(expected, answers := streams.answers())
        assert sum(bool(answer.recomputed) for answer in answers) > 3, "more streams have resumed than a pool holds"
        assert set(retracting_groups(server)) == {0, 1}
        assert len(server.status()["failovers"]) == 1, "a scheduler has crashed, or has failed a memory check"


def test_a_lone_replica_gets_the_kv_of_its_full_pool_back_and_that_of_retracted_streams(models, tmp_path) -> None:
    flags = *FLAGS, "--shadow-min-context", "1"
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1, env=CHECKS) as server:
        wait_linked(server)
        streams = Streams(server, CASES)
        wait_for_a_retraction(server)
        kill(server)
        recomputed = [answer.recomputed for answer in streams.answers()]
        assert sum(map(bool, recomputed)) > 3 and max(recomputed) <= max_recomputed(server), recomputed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "flags"),
    [("llama-f32", ""), ("mla-f32", "--tp-size 2"), ("qwen3.5-f32", "")],
)
def test_streams_that_wait_for_a_full_replica_get_their_kv_when_they_start(models, tmp_path, model, flags) -> None:
    cases = [request(tokens(800, seed), 150) for seed in range(4)]  # a pool holds two
    with Server(models / model, tmp_path / "log", "--max-total-tokens", "2000", *flags.split(), env=CHECKS) as server:
        expected = run_all(server, cases)
        flush(server)
        wait_linked(server)
        streams = Streams(server, cases)
        streams.wait(40)
        with server.without_restarts():
            server.kill(0)
            assert_same(expected, answers := streams.answers())
        recomputed = [answer.recomputed for answer in answers if answer.redirects]
        assert len(recomputed) == 2 and max(recomputed) <= max_recomputed(server), recomputed
