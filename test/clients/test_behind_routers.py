"""Our server as a worker of sglang-router and of smg: it has the routes they use, and they do not notice a kill.

`scripts/setup --full` installs both into a separate environment. ``KEVLAR_ROUTERS`` names another environment.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator

import httpx
import pytest

from kevlar_testing.clients import openai_programs, server_flags
from kevlar_testing.clients.kills import Watched, assert_same_output_after_kill
from kevlar_testing.e2e.pods import ROUTER_MODULES, ROUTERS, healthy_workers, other_router
from kevlar_testing.e2e.server import Server
from kevlar_testing.release_lines import IS_BEFORE_1_0_2

SERVER_FLAGS = server_flags.SERVER_FLAGS
PROGRAMS = ("chat", "chat_stream", "completions", "many_at_once")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not ROUTERS.exists(), reason=f"no {ROUTERS} (scripts/setup --full makes it)"),
]


@pytest.fixture(scope="module")
def server(shared_server: Server) -> Server:
    return shared_server


@pytest.fixture(scope="module", params=list(ROUTER_MODULES))
def router(request: pytest.FixtureRequest, server: Server, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    # Disable the router's retries, which would hide a lost request.
    flags = "--disable-retries", "--policy", "cache_aware"
    with other_router(request.param, [server.url], tmp_path_factory.mktemp("router") / "log", *flags) as url:
        yield url


def test_a_worker_serves_the_routes_that_routers_use(server: Server) -> None:
    answers = {path: server.get(path, timeout=30) for path in ("/health", "/health_generate")}
    assert {path: answer.status_code for path, answer in answers.items()} == dict.fromkeys(answers, 200)
    prefix = "/get_" if IS_BEFORE_1_0_2 else "/"  # older routers call the names with "get_"
    info = server.get(f"{prefix}server_info").json()
    assert info["served_model_name"] == "tiny" and info["tp_size"] == 1
    model = server.get(f"{prefix}model_info").json()
    assert model["model_path"] == server.get("/model_info").json()["model_path"] == info["model_path"]
    assert [entry["id"] for entry in server.get("/v1/models").json()["data"]] == ["tiny"]
    loads = server.get("/v1/loads").json()["loads"]
    assert len(loads) == server.groups and all("num_running_reqs" in load for load in loads)


@pytest.mark.parametrize("name", PROGRAMS)
def test_clients_of_the_router_do_not_notice_a_kill(server: Server, router: str, name: str) -> None:
    assert_same_output_after_kill(
        Watched.at(server.url), lambda: openai_programs.PROGRAMS[name](router), zlib.crc32(name.encode())
    )


def test_worker_stays_healthy_through_kills_and_still_hits_the_prefix_cache(server: Server, router: str) -> None:
    watched = Watched.at(server.url)
    prompt = "import os\n" * 60
    body = {"text": prompt, "sampling_params": {"temperature": 0, "max_new_tokens": 200, "ignore_eos": True}}

    def ask() -> tuple[list[int], str]:
        with httpx.stream("POST", router + "/generate", json={**body, "stream": True}, timeout=60) as response:
            events = [line for line in response.iter_lines() if line]
        assert events[-1] == "data: [DONE]"
        return len(events), httpx.post(router + "/generate", json=body, timeout=60).json()["output_ids"]

    def tokens() -> list[int]:
        return ask()[1]

    for attempt in range(3):
        assert_same_output_after_kill(watched, tokens, attempt)
        assert len(healthy_workers(router)) == 1
    cached = httpx.post(router + "/generate", json=body, timeout=60).json()["meta_info"]["cached_tokens"]
    assert cached > 100
