"""Kills one of two groups under requests of several lengths, which resume on the other group from replicated KV."""

from __future__ import annotations

from kevlar_testing.e2e.cases import Answer
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, flush, request, run_all, tokens, wait_linked

CASES = [request(tokens(length, length), 200) for length in (40, 300, 900, 1500, 100)]
CASES.append(request([*tokens(900, 900)[:680], *tokens(20, 20)], 200))  # part of it is computed twice


def check_moved(server: Server, most: int | None, kills: int = 1) -> None:
    """``most``: the tokens that a request may recompute; None for a server that replicates nothing."""
    expected = run_all(server, CASES)
    moved: list[Answer] = []
    for _ in range(kills):
        server.wait_ready() if most is None else wait_linked(server)
        flush(server)
        answers = through_a_kill(server, CASES, 60)
        assert_same(expected, answers)
        moved += [answer for answer in answers if answer.redirects]
    recomputed = [answer.recomputed for answer in moved]
    assert recomputed and (min(recomputed) >= 40 if most is None else max(recomputed) <= most), recomputed
