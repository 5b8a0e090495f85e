"""Kills of a server with one group, whose restarted ranks find their KV in its store or its persistent pool."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import httpx

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.migrations import CASES
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import assert_same, flush, max_recomputed, request, run_all, tokens, wait_linked

#: the KV of `check` fits into the pool, and not much more
HOST_TIER = ("--enable-hierarchical-cache", "--hicache-size", "1", "--max-total-tokens", "5008")
PERSISTENT = ("--keep-kv", "on")


def kill(server: Server, process: str = "rank", sig: int = signal.SIGKILL) -> None:
    """Kill a process of the group, and wait until the group serves again."""
    epoch = server.group(0)["epoch"]
    server.kill(0, process, sig)
    server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the next epoch")


def run_through_a_kill(server: Server, cases: list[Case], sig: int = signal.SIGKILL) -> list[Answer]:
    with ThreadPoolExecutor(len(cases)) as pool:
        running = [pool.submit(case.run, server.url) for case in cases]
        server.wait(lambda s: s["groups"][0]["running"] == len(cases), "all run", 30)
        last = request(tokens(10, 10), 300)
        with httpx.stream("POST", f"{server.url}{last.path}", json=last.body, timeout=60) as answer:
            for _ in zip(range(20), answer.iter_lines(), strict=False):
                pass  # the earlier requests have at least as many tokens as this one
            kill(server, sig=sig)
        return [one.result() for one in running]


def check(server: Server, page: int, kills: int) -> None:
    """For a server with a persistent pool."""
    cases = [request(tokens(length, length), 200) for length in (40, 300, 900, 1500)]
    cases.append(request([*tokens(900, 900)[:680], *tokens(20, 20)], 200))  # part of it is computed twice
    expected = run_all(server, cases)
    for _ in range(kills):
        flush(server)
        answers = run_through_a_kill(server, cases)
        assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(cases)
        assert [answer.redirects for answer in answers] == [1] * len(cases)
        # The token that was sampled last has no KV yet, and a partial page has no hash.
        assert max(answer.recomputed for answer in answers) <= page + 1, [answer.recomputed for answer in answers]
        assert cases[2].run(server.url).cached >= 900 - page


def check_restarted(server: Server) -> None:
    """For a server whose rank gets its KV back from the store."""
    expected = run_all(server, CASES)
    for _ in range(3):
        wait_linked(server)
        flush(server)
        answers = run_through_a_kill(server, CASES)
        assert_same(expected, answers)
        recomputed = [answer.recomputed for answer in answers]
        assert 0 < min(recomputed) <= max(recomputed) <= max_recomputed(server), recomputed
