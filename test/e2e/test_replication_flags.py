"""Sessions and the memory saver leave KV cache replication on. The memory saver is a stand-in."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import run_all, tokens, wait_linked
from kevlar_testing.processes import store_bytes
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.gate, pytest.mark.timeout(600)]

FLAGS = ("--enable-memory-saver", "--enable-streaming-session", "--enable-session-radix-cache")
#: The self-check's contexts exceed that staging memory.
STAND_INS = {"KEVLAR_TEST_BROKEN": "with_memory_saver_and_small_staging"}
PROMPT_TOKENS = 1100
ONE_TOKEN = {"max_new_tokens": 1}
CASES = [scored(PROMPT_TOKENS, 160, 0)]


def post(server: Server, path: str, **body: Any) -> Any:
    return httpx.post(server.url + path, json=body, timeout=60).raise_for_status().json()


def stored_bytes(server: Server) -> int:
    return sum(store_bytes(server.store_pid(group)) for group in range(server.groups))


@pytest.mark.parametrize(
    ("model", "groups", "flags"),
    [
        ("llama-f32", 1, ("--keep-kv", "on")),
        pytest.param("qwen3.5-f32", 2, (), marks=pytest.mark.slow),
        pytest.param("gpt-oss-f32", 2, (), marks=pytest.mark.slow),
    ],
)
def test_a_release_empties_the_stores_and_requests_are_replicated_after_it(
    models: Path, tmp_path: Path, model: str, groups: int, flags: tuple[str, ...]
) -> None:
    with Server(models / model, tmp_path / "log", *FLAGS, *flags, groups=groups, env=STAND_INS) as server:
        assert {each["state"] for each in server.status()["features"] if each["feature"] == "kv-promotion"} == {"on"}
        wait_linked(server)
        expected = run_all(server, CASES)
        eventually(lambda: stored_bytes(server) > 0, 60)
        post(server, "/release_memory_occupation")
        eventually(lambda: stored_bytes(server) == 0, 60)
        post(server, "/resume_memory_occupation")

        for seed in range(1, groups + 1):  # sessions that hold KV
            session = {"id": post(server, "/open_session", capacity_of_str_len=100_000, streaming=True)}
            post(server, "/generate", input_ids=tokens(300, seed), session_params=session, sampling_params=ONE_TOKEN)
        streams = start_on(server, 0, CASES, 60)
        server.kill(0)
        answers = streams.answers()
        assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
        assert answers[0].redirects == 1 and answers[0].recomputed < PROMPT_TOKENS
