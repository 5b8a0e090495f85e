"""A single worker group with a persistent KV pool (``--keep-kv on``). test_lone_replica.py has the default flags."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import httpx
import psutil
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import HOST_TIER, PERSISTENT, check, kill, run_through_a_kill
from kevlar_testing.e2e.token_requests import CHECKS, flush, request, run_all, tokens, update
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.heartbeat import Phase
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.monitor.stacks import DUMP_STACKS

pytestmark = pytest.mark.gate

PROMPT = 600


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = (*PERSISTENT, "--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("lone") / "log", *flags, groups=1, env=CHECKS) as server:
        yield server


@pytest.mark.timeout(600)
@pytest.mark.feature_kill("persistence")
def test_running_requests_recompute_one_token_after_a_rank_crash(server: Server) -> None:
    check(server, 1, 1)


def test_the_warm_standby_shares_the_weights(server: Server) -> None:
    cases = [request(tokens(length, length), 200) for length in (40, 900)]
    expected = run_all(server, cases)
    server.wait(lambda s: s["groups"][0]["next_epoch"] == "ready", "the next epoch")
    status = server.group(0)["pids"]
    supervisor = psutil.Process(status["supervisor"])
    waiting = {child.pid for child in supervisor.children()} - set(status["ranks"])
    command = supervisor.cmdline()
    page = Paths(command[command.index("--run-dir") + 1]).heartbeat(0, server.group(0)["epoch"] + 1, "rank0")
    beat = HeartbeatReader(page).read()
    assert beat is not None and beat.phase is Phase.STARTING  # or it would count as hung after its promotion
    answers = run_through_a_kill(server, cases)
    assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None] * len(cases)
    assert set(server.group(0)["pids"]["ranks"]) <= waiting
    assert "Weights are shared with other ranks" in server.log.read_text()


def pool_size(server: Server) -> int:
    """The token capacity of the KV pool of the group's current epoch."""
    return server.get("/server_info").json()["internal_states"][0]["memory_usage"]["token_capacity"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_without_persistent_kv_the_warm_standby_has_its_own_pool(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--keep-kv", "off", groups=1, env=CHECKS) as server:
        cases = [request(tokens(length, length), 200) for length in (40, 900)]
        expected = run_all(server, cases)
        sizes = [pool_size(server)]
        for _ in range(2):
            server.wait(lambda s: s["groups"][0]["next_epoch"] == "ready", "the next epoch")
            answers = run_through_a_kill(server, cases)
            sizes.append(pool_size(server))
            assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None, None]
            assert answers[1].recomputed > 900
        assert len(set(sizes)) == 1, sizes


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("model", "flags"),
    [
        ("llama-f32", ("--tp-size", "2", "--page-size", "16")),
        ("llama-f32", ("--tp-size", "2", "--reform", "off")),
        ("mla-f32", ("--page-size", "64")),
        ("mla-f32", ("--tp-size", "2", "--disable-overlap-schedule")),
        ("moe-f32", ("--chunked-prefill-size", "100", "--enable-mixed-chunk")),
        ("llama-f32", ("--pp-size", "2")),
        ("mla-f32", ("--pp-size", "2", "--page-size", "16", "--chunked-prefill-size", "96")),
        ("llama-f32", HOST_TIER),
        ("mla-f32", (*HOST_TIER, "--page-size", "16")),
    ],
)
def test_kv_persists_in_every_layout(models: Path, tmp_path: Path, model: str, flags: tuple[str, ...]) -> None:
    with Server(models / model, tmp_path / "log", *PERSISTENT, *flags, groups=1, env=CHECKS) as server:
        check(server, int(flags[flags.index("--page-size") + 1]) if "--page-size" in flags else 1, 3)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_kv_loaded_back_from_the_host_tier_persists(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *PERSISTENT, *HOST_TIER, groups=1, env=CHECKS) as server:
        case = request(tokens(900, 900), 200)
        expected = case.run(server.url)
        run_all(server, [request(tokens(900, seed), 8) for seed in range(6)])
        (answer,) = run_through_a_kill(server, [case])
        assert expected.difference(answer) is None
        assert answer.cached >= 899 and answer.recomputed <= 2


def test_kv_survives_a_supervisor_crash(server: Server) -> None:
    case = request(tokens(PROMPT, 1), 20)
    answer = case.run(server.url)
    kill(server, "supervisor")
    again = case.run(server.url)
    assert again.cached == PROMPT - 1 and again.token_ids == answer.token_ids
    assert server.group(0)["kv"]["kept_tokens"] >= PROMPT


def test_persistent_kv_is_reused_only_by_eligible_requests(server: Server) -> None:
    """KV is not reused by another tenant, with another adapter, after a flush, or if its request opted out."""
    flushed = request(tokens(PROMPT, 4), 20)
    flushed.run(server.url)
    flush(server)
    prompt = tokens(PROMPT, 2)
    own = [request(prompt, 20, cache_salt="one"), request(prompt, 20, lora_path="adapter")]
    before = [case.run(server.url) for case in own]
    opted_out = request(tokens(PROMPT, 3), 20, sampling={"custom_params": {"kevlar_shadow": False}})
    opted_out.run(server.url)
    assert opted_out.run(server.url).cached == PROMPT - 1
    kill(server)
    others = [flushed, opted_out, request(prompt, 20), request(prompt, 20, cache_salt="two")]
    assert [case.run(server.url).cached for case in others] == [0] * len(others)
    again = [case.run(server.url) for case in own]
    assert [answer.cached for answer in again] == [PROMPT - 1] * 2
    assert [answer.token_ids for answer in again] == [answer.token_ids for answer in before]


def test_an_operator_restart_discards_persistent_kv(server: Server) -> None:
    """The operator may be restarting the group to get rid of corrupt state."""
    case = request(tokens(PROMPT, 5), 20)
    case.run(server.url)
    epoch = server.group(0)["epoch"]
    assert httpx.post(f"{server.url}/kevlar/groups/0/restart").status_code == 202
    server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the next epoch")
    assert case.run(server.url).cached == 0


def test_kv_of_new_weights_persists_and_kv_of_old_weights_is_not_reused(
    server: Server, models: Path, other_weights: Path
) -> None:
    case = request(tokens(PROMPT, 6), 20)
    old = case.run(server.url)
    update(server, other_weights)
    new = case.run(server.url)
    assert new.token_ids != old.token_ids
    kill(server)
    again = case.run(server.url)
    assert again.cached == PROMPT - 1 and again.token_ids == new.token_ids
    update(server, models / "llama-f32")
    last = case.run(server.url)
    assert last.cached == 0 and last.token_ids == old.token_ids


def test_a_rank_logs_its_stacks_when_its_supervisor_asks(server: Server) -> None:
    server.kill(0, "rank", DUMP_STACKS)
    server.wait(lambda _: " in run_event_loop" in server.log.read_text(errors="replace"), "the stack", 30)


def test_a_group_that_had_delivered_tokens_restarts_without_backoff_while_requests_wait(
    models: Path, tmp_path: Path
) -> None:
    flags = ("--restart-backoff", "500", "--restart-backoff-max", "500", "--next-epoch", "off", "--hold-timeout", "60")
    case = request(tokens(40, 40), 200)
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:
        (resumed,) = run_through_a_kill(server, [case])
        assert resumed.redirects == 1
        server.kill(0)  # while no request waits
        server.wait(lambda s: s["groups"][0]["retry_in"] > 400, "the backoff", 30)
        assert resumed.difference(case.run(server.url)) is None
