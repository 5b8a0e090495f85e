"""Checks that a group copies KV from another group's pool instead of recomputing it, as it does without replication."""

from __future__ import annotations

import itertools
from typing import Any

import httpx

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, flush, request, run_all, tokens

NO_REPLICATION = ("--shadow-memory", "0")
PROMPT = 600
SEEDS = itertools.count(1000)  # one for each prompt that has never run


def check(server: Server, page: int, kills: int) -> None:
    cases = [request(tokens(length, length), 200) for length in (40, 300, 900, 1500, 100)]
    cases.append(request([*tokens(900, 900)[:680], *tokens(20, 20)], 200))  # part of it is computed twice
    expected = run_all(server, cases)
    moved: list[Answer] = []
    for _ in range(kills):
        server.wait_ready()
        flush(server)
        answers = through_a_kill(server, cases, 60)
        assert_same(expected, answers)
        moved += [answer for answer in answers if answer.redirects]
    assert moved
    # The token that was sampled last has no KV yet, and a partial page has no hash.
    assert max(answer.recomputed for answer in moved) <= page + 1, [answer.recomputed for answer in moved]


def run_in(server: Server, group: int, case: Case) -> Answer:
    """Run the case on ``group``, by draining the other group."""
    url = f"{server.url}/kevlar/groups/{1 - group}"
    assert httpx.post(f"{url}/drain").status_code == 202
    try:
        return case.run(server.url)
    finally:
        assert httpx.post(f"{url}/undrain").status_code == 202


def kept_in_one(server: Server, **fields: Any) -> Case:
    """A request that only group 0 has run."""
    server.wait_ready()
    case = request(tokens(PROMPT, next(SEEDS)), 20, **fields)
    assert run_in(server, 0, case).cached == 0
    return case


def copied_by_the_other(server: Server) -> tuple[Case, Answer]:
    """Group 1 serves a prompt that only group 0 has cached, and copies its KV."""
    case = kept_in_one(server)
    first = run_in(server, 0, case)
    before = server.group(1)["kv"]["copied_tokens"]
    copied = run_in(server, 1, case)
    assert copied.cached == PROMPT - 1 and copied.token_ids == first.token_ids
    assert server.group(1)["kv"]["copied_tokens"] == before + PROMPT - 1
    return case, copied
