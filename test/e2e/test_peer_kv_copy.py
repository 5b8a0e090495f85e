"""Without replication, local groups copy KV from each other's pools: from a crashed peer, and from a live one."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.peer_kv_copy import NO_REPLICATION, PROMPT, check, copied_by_the_other, kept_in_one, run_in
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import HOST_TIER
from kevlar_testing.e2e.token_requests import CHECKS, flush, request, tokens, update

pytestmark = pytest.mark.gate


@pytest.fixture(scope="module")
def server(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    flags = (*NO_REPLICATION, "--enable-lora", "--lora-paths", f"adapter={models / 'lora'}", "--max-lora-rank", "16")
    with Server(models / "llama-f32", tmp_path_factory.mktemp("neighbours") / "log", *flags, env=CHECKS) as server:
        yield server


@pytest.mark.timeout(600)
def test_migrated_requests_recompute_one_token(server: Server) -> None:
    check(server, 1, 1)


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("model", "flags"),
    [
        ("llama-f32", ("--tp-size", "2", "--page-size", "16")),
        ("mla-f32", ("--page-size", "64")),
        ("mla-f32", ("--tp-size", "2", "--disable-overlap-schedule")),
        ("moe-f32", ("--chunked-prefill-size", "100", "--enable-mixed-chunk")),
        ("llama-f32", ("--pp-size", "2")),
        ("mla-f32", ("--pp-size", "2", "--page-size", "16", "--chunked-prefill-size", "96")),
        ("llama-f32", HOST_TIER),
    ],
)
def test_kv_is_copied_in_every_layout(models: Path, tmp_path: Path, model: str, flags: tuple[str, ...]) -> None:
    with Server(models / model, tmp_path / "log", *NO_REPLICATION, *flags, env=CHECKS) as server:
        check(server, int(flags[flags.index("--page-size") + 1]) if "--page-size" in flags else 1, 3)


def test_a_prefix_cached_only_by_the_peer_is_not_recomputed(server: Server) -> None:
    case, copied = copied_by_the_other(server)
    # The copied KV is indexed in this group's pool too, and so is the KV that was computed after it.
    longer = request([*case.body["input_ids"], *copied.token_ids[0], *tokens(20, 1)], 20)
    assert run_in(server, 1, longer).cached >= PROMPT + 19
    for group in (0, 1):
        server.kill(group)
        server.wait_ready()
        assert server.group(group)["kv"]["kept_tokens"] >= PROMPT
    assert run_in(server, 1, longer).cached == PROMPT + 39


def test_tenants_and_adapters_stay_isolated(server: Server) -> None:
    salted = kept_in_one(server, cache_salt="one")
    plain = request(salted.body["input_ids"], 20)
    assert run_in(server, 1, plain).cached == 0
    assert run_in(server, 1, request(salted.body["input_ids"], 20, cache_salt="two")).cached == 0
    assert run_in(server, 1, salted).cached == PROMPT - 1
    adapted = kept_in_one(server, lora_path="adapter")
    assert run_in(server, 1, request(adapted.body["input_ids"], 20)).cached == 0
    assert run_in(server, 1, adapted).cached == PROMPT - 1


def test_kv_of_a_request_that_opts_out_is_not_copied(server: Server) -> None:
    case = kept_in_one(server, sampling={"custom_params": {"kevlar_shadow": False}})
    assert run_in(server, 1, case).cached == 0


def test_flushed_kv_is_not_copied(server: Server) -> None:
    case = kept_in_one(server)
    flush(server)
    assert run_in(server, 1, case).cached == 0


def test_a_flush_reaches_a_crashed_group(server: Server) -> None:
    """Neither the other group nor the restarted rank finds the KV that the crashed rank left."""
    cases = [kept_in_one(server), kept_in_one(server)]
    server.kill(0)
    flush(server)
    assert cases[0].run(server.url).cached == 0
    server.wait_ready()
    assert run_in(server, 0, cases[1]).cached == 0


def test_only_kv_of_the_same_weights_is_copied(server: Server, models: Path, other_weights: Path) -> None:
    case = kept_in_one(server)
    old = run_in(server, 0, case)
    update(server, other_weights)
    new = run_in(server, 0, case)
    assert new.cached == 0 and new.token_ids != old.token_ids
    other = run_in(server, 1, case)
    assert other.cached == PROMPT - 1 and other.token_ids == new.token_ids
    update(server, models / "llama-f32")
