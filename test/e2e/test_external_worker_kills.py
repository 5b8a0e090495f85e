"""External workers crash repeatedly under mixed load, ``KEVLAR_DEATHS`` times in total."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import PROMPT, Case, native
from kevlar_testing.e2e.closed_loop_clients import RandomRequests
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import USUAL, SglangWorker
from kevlar_testing.plugins.tiers import short_and_soak
from kevlar_testing.ports import free_port

#: Range of the tokens between two kills. After few tokens a kill hits a migration, or the restart of the last victim.
TOKENS_BETWEEN_KILLS = (10, 1000)
CHAT = [{"role": "user", "content": "Write a function that sorts a list."}]
#: SGLang's penalties depend on scheduling, so these cases are compared by length only, as is unseeded sampling.
PENALTY = {"presence_penalty": 0.7}, {"frequency_penalty": 0.7}, {"repetition_penalty": 1.2}
DRAWN = {"temperature": 1.0}, {"temperature": 0.7, "presence_penalty": 1.5}


def catalogue() -> tuple[list[Case], list[Case]]:
    """Returns the deterministic cases and the nondeterministic cases."""

    def native_cases(*samplings) -> list[Case]:
        return [native(f"{i} {s}", prompt=f"{PROMPT} {i}", sampling={"max_new_tokens": 100, **s}) for i, s in samplings]

    seeded = [(i, {"temperature": 0.8, "top_p": 0.9, "sampling_seed": i}) for i in range(4)]
    exact = native_cases(*((i, {}) for i in range(6)), *seeded, (1, {"regex": r"([a-z]{1,8} ){30}"}), (2, {"n": 2}))
    exact += [native("whole", stream=False), native("log-probs", return_logprob=True)]
    for stream in (True, False):
        body = {"model": "m", "temperature": 0, "max_tokens": 80, "ignore_eos": True, "stream": stream}
        exact.append(Case(f"chat {stream}", "/v1/chat/completions", {**body, "messages": CHAT}))
        exact.append(Case(f"completions {stream}", "/v1/completions", {**body, "prompt": PROMPT}))
    return exact, native_cases(*enumerate([*PENALTY, *DRAWN]))


def drawn_catalogue() -> tuple[list[Case], list[Case]]:
    """Cases with the sampling parameters that model cards recommend."""
    sampling = {"temperature": 0.7, "presence_penalty": 1.5, "max_new_tokens": 150}
    return [], [native(f"drawn {i}", prompt=f"{PROMPT} {i}", sampling=sampling) for i in range(20)]


@pytest.mark.parametrize("kills", short_and_soak("KEVLAR_DEATHS", short=4, soak=200, timeout_each_s=120))
@pytest.mark.parametrize(
    ("model", "dtype", "flags", "asked"),
    [("llama-f32", "float32", USUAL, catalogue), ("llama-bf16", "bfloat16", (), drawn_catalogue)],
    ids=["mixed load", "drawn in bf16"],
)
def test_responses_survive_repeated_worker_crashes_under_load(
    models: Path,
    tmp_path: Path,
    model: str,
    dtype: str,
    flags: Sequence[str],
    asked: Callable[[], tuple[list[Case], list[Case]]],
    kills: int,
) -> None:
    logs = [tmp_path / f"server-{i}" for i in range(3)]
    servers = [SglangWorker(models / model, free_port(), log, dtype=dtype, usual=flags) for log in logs]
    # Two kills before a request's next token would make it a poison request.
    router = Server(None, tmp_path / "log", "--poison-deaths", "5", behind=[server.url for server in servers])
    chance = random.Random(1)
    try:
        router.wait_ready()
        with RandomRequests(router.url, *asked()) as clients:
            for _ in range(kills):
                clients.wait_for_tokens(chance.randint(*TOKENS_BETWEEN_KILLS))
                # One worker must survive: when all are down, clients only wait.
                router.wait(lambda s: sum(group["state"] == "ready" for group in s["groups"]) > 1, "a survivor")
                serving = [server for server in servers if server.is_alive()]
                killed = chance.choice(serving)
                killed.kill()
                for server in servers:
                    if not server.is_alive():
                        server.start()
    finally:
        router.stop()
        for server in servers:
            server.stop()
    print(f"{model}: {kills} deaths, {clients.moved} moves: {dict(clients.results)}")
    assert not clients.problems, "\n".join(clients.problems)
    assert clients.moved > kills
