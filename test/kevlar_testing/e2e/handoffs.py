"""Flags and checks of PD disaggregation, on one host and on several."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens

#: as on a GPU, where groups cannot read each other's memory
TRANSFER = ("--disaggregation-transfer-backend", "mooncake_tcp", "--keep-kv", "off", "--shadow-memory", "0")
#: these requests run long enough to be handed off on any machine
LONG = [request(tokens(length, length), 200) for length in (40, 300, 900, 1500)]


def check_handed_over(server: Server, cases: list[Case], expected: list[Answer], recomputed: int) -> None:
    """``recomputed``: tokens that each request may recompute."""
    answers = run_all(server, cases)
    assert_same(expected, answers)
    status = server.status()
    # A short response may end before its KV is copied.
    assert len(LONG) <= status["hand_overs"]["done"] <= len(cases)
    assert not any(answer.redirects for answer in answers)
    assert status["hand_overs"]["recomputed_tokens"] <= recomputed * status["hand_overs"]["done"]
    assert [group["running"] for group in status["groups"]] == [0, 0]


def kill_after_handoff(server: Server, cases: list[Case], expected: list[Answer], victim: int, decode: int) -> None:
    """Kill group ``victim`` while group ``decode`` runs requests that were handed off to it.

    After an earlier kill, transfers to the old epoch block the prefill group's queue for some seconds. Requests finish
    in the prefill group meanwhile, so the load repeats until requests are handed off again.
    """
    deadline = time.monotonic() + 60
    killed = False
    while not killed:
        assert time.monotonic() < deadline, f"no hand-overs within 60 s:\n{server.log_end()}"
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run_all, server, cases)
            while not (killed or running.done()):
                if killed := server.group(decode)["running"] > 1:
                    server.kill(victim)
                time.sleep(0.05)
            assert_same(expected, running.result())
