"""Greedy requests of random token ids, and checks of KV cache replication that use them."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx

from kevlar_testing.e2e.cases import Answer, Case
from kevlar_testing.e2e.server import Server

#: tokens that a redirected request may recompute; the rest of its context is in the shadow
RECOMPUTED = 32
#: SGLang's own checks: for memory leaks while busy, and for consensus among ranks
CHECKS = {"SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_BUSY": "1", "SGLANG_ENABLE_RANK_CONSENSUS_CHECKER": "1"}


def tokens(count: int, seed: int) -> list[int]:
    """The first token encodes the seed, so that prompts of two seeds never share a cached prefix by chance."""
    chance = random.Random(seed)
    return [64 + seed % 1936, *(chance.randrange(64, 2000) for _ in range(count - 1))]


def request(prompt: list[int], new_tokens: int, **fields: Any) -> Case:
    sampling = {"temperature": 0, "max_new_tokens": new_tokens, "ignore_eos": True, **fields.pop("sampling", {})}
    body = {"input_ids": prompt, "sampling_params": sampling, "stream": True, **fields}
    return Case(f"{len(prompt)} tokens", "/generate", body)


def flush(server: Server) -> None:
    with server.network():
        httpx.post(f"{server.url}/flush_cache", params={"timeout": 30}, timeout=60).raise_for_status()


def wait_linked(server: Server) -> None:
    """Each group replicates to a partner, or a lone group to its own store."""

    def are_linked(status: dict[str, Any]) -> bool:
        targets = {group["id"]: (group["shadow"] or {}).get("to") for group in status["groups"]}
        return all(to is not None and (to != group or len(targets) == 1) for group, to in targets.items())

    server.wait_ready()
    server.wait(are_linked, "shadow links", 60)


def max_recomputed(server: Server) -> int:
    """Like `RECOMPUTED`, for any model: one with sliding windows or recurrent states resumes from a checkpoint."""
    return RECOMPUTED + max((g["shadow"] or {}).get("checkpoint_interval_tokens", 0) for g in server.status()["groups"])


def run_all(server: Server, cases: list[Case]) -> list[Answer]:
    def run(case: Case) -> Answer:
        with server.network():
            return case.run(server.url)

    with ThreadPoolExecutor(len(cases)) as pool:
        return list(pool.map(run, cases))


def run_through_a_kill(server: Server, cases: list[Case], generated: int) -> list[Answer]:
    """Run all at once, and kill the busiest group when requests have ``generated`` tokens each, on average."""
    computed = exported(server.status()) + sum(len(case.body["input_ids"]) + generated for case in cases)
    with ThreadPoolExecutor(len(cases)) as pool:
        running = [pool.submit(case.run, server.url) for case in cases]
        server.wait(lambda s: exported(s) >= computed, "progress", 180)
        server.kill(server.serving_group())
        return [one.result() for one in running]


def exported(status: dict[str, Any]) -> int:
    """The number of tokens whose KV has been sent to a shadow, including KV in transit."""
    return sum(group["shadow"]["sent_tokens"] for group in status["groups"])


def assert_same(expected: list[Answer], answers: list[Answer]) -> None:
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(answers)


def check_little_is_recomputed(server: Server, cases: list[Case], rounds: int, generated: int, moved: int) -> None:
    """Each round kills a group when requests have ``generated`` tokens. At least ``moved`` requests migrate in all."""
    expected = run_all(server, cases)
    found: list[Answer] = []
    for _ in range(rounds):
        wait_linked(server)
        flush(server)
        answers = run_through_a_kill(server, cases, generated)
        assert_same(expected, answers)
        found += [answer for answer in answers if answer.redirects]
    assert len(found) >= moved
    recomputed = sorted(answer.recomputed for answer in found)
    print("recomputed tokens of redirected requests:", recomputed)
    assert recomputed[0] > 0
    # 95 %, or all but one where that is fewer.
    assert sum(count > RECOMPUTED for count in recomputed) <= max(1, 0.05 * len(recomputed)), recomputed


def update(server: Server, weights: Path) -> None:
    body = {"model_path": str(weights), "abort_all_requests": False}
    httpx.post(f"{server.url}/update_weights_from_disk", json=body, timeout=120).raise_for_status()
