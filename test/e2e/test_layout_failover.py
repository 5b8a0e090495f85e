"""Requests of a crashed group resume on the other group in every layout: from replicated KV, or by recomputation."""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.migrations import check_moved
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import HOST_TIER
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import CHECKS, RECOMPUTED, request, tokens

pytestmark = pytest.mark.gate


@pytest.mark.timeout(600)
def test_without_replication_migrated_requests_are_recomputed(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--shadow-memory", "0", env=CHECKS) as server:
        check_moved(server, None)
        assert "no KV cache is reused" in server.log.read_text()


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
def test_kv_follows_in_every_layout(models: Path, tmp_path: Path, model: str, flags: tuple[str, ...]) -> None:
    page = int(flags[flags.index("--page-size") + 1]) if "--page-size" in flags else 0
    with Server(models / model, tmp_path / "log", *flags, env=CHECKS) as server:
        check_moved(server, RECOMPUTED + page, 3)


@pytest.mark.slow
def test_a_response_that_resumes_with_an_approximate_prefill_is_marked(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--enable-decoder-swa-bounded-replay") as server:
        streams = start_on(server, 0, [request(tokens(300, 1), 120)])
        assert "kevlar" not in streams.last_events()[0]["meta_info"]
        server.kill(0)
        streams.answers()
        advice = "--no-enable-decoder-swa-bounded-replay avoids that"
        assert advice in streams.last_events()[0]["meta_info"]["kevlar"]["approximate"]
        assert advice in server.log.read_text()
