"""Kills one of two groups under requests of several lengths, which resume on the other group from replicated KV."""

from __future__ import annotations

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, request, run_all, tokens, wait_linked


def uncached(round_number: int) -> list[Case]:
    """The same requests in each round, under a cache salt of the round."""
    prompts = [tokens(length, length) for length in (40, 300, 900, 1500, 100)]
    prompts.append([*tokens(900, 900)[:680], *tokens(20, 20)])  # part of it is computed twice
    return [request(prompt, 200, cache_salt=str(round_number)) for prompt in prompts]


def check_moved(server: Server, most: int | None, kills: int = 1) -> None:
    """``most``: the tokens that a request may recompute; None for a server that replicates nothing."""
    expected = run_all(server, uncached(0))
    moved: list[Answer] = []
    for number in range(1, kills + 1):
        server.wait_ready() if most is None else wait_linked(server)
        answers = through_a_kill(server, uncached(number), 60)
        assert_same(expected, answers)
        moved += [answer for answer in answers if answer.redirects]
    recomputed = [answer.recomputed for answer in moved]
    assert recomputed and (min(recomputed) >= 40 if most is None else max(recomputed) <= most), recomputed
