"""KV is reused only by a rank that reads it as the rank that wrote it did. Other ranks recompute it."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from kevlar_testing.e2e.joined import Cluster
from kevlar_testing.e2e.logprobs import LOGPROB_TOLERANCE, largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import PERSISTENT, run_through_a_kill
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import flush, run_all
from sglang_kevlar.config.plan import Paths

pytestmark = [pytest.mark.gate, pytest.mark.timeout(600)]

#: Both types have two bytes, so a state of one fits into the pool of the other.
VARIABLE, DTYPE, OTHER_DTYPE = "SGLANG_MAMBA_CONV_DTYPE", "bfloat16", "float16"
PROMPT_TOKENS = 700
#: The two types round a state differently.
ROUNDING_TOLERANCE = 0.06
#: With this seed, each greedy token leads by more than twice that tolerance.
CASES = [scored(PROMPT_TOKENS, 80, 12)]


@contextmanager
def differing_replicas(models: Path, tmp_path: Path, *flags: str) -> Iterator[Server]:
    cluster = Cluster(tmp_path)
    flags = (*cluster.listen, "--next-epoch", "off", *flags)
    server = Server(models / "qwen3.5-f32", tmp_path / "log", *flags, groups=1, env={VARIABLE: DTYPE})
    joined = cluster.join("other", env={VARIABLE: OTHER_DTYPE})
    try:
        with server:
            joined.wait_ready(server)
            yield server
    finally:
        joined.stop(signal.SIGKILL)


def check_failover_by_recomputation(server: Server) -> None:
    expected = run_all(server, CASES)
    flush(server)
    status = server.status()
    streams = start_on(server, 0, CASES, 20)
    server.kill(0)
    answers = streams.answers()
    difference = largest_difference(expected, answers)
    print(f"logprobs within {difference:.4f}")
    assert difference < ROUNDING_TOLERANCE
    assert all(answer.redirects == 1 and answer.recomputed >= PROMPT_TOKENS for answer in answers)
    assert status["kv_differences"] == {VARIABLE: [[0], [1]]}
    assert any("exchanges no KV" in line and VARIABLE in line for line in server.log.read_text().splitlines())
    assert "kv_identity" not in server.get("/server_info").json()


def test_replicas_that_differ_in_a_variable_give_the_same_tokens_after_a_failover(models: Path, tmp_path: Path) -> None:
    with differing_replicas(models, tmp_path) as server:
        check_failover_by_recomputation(server)


@pytest.mark.slow
def test_a_prefill_and_a_decode_replica_that_differ_both_serve_whole_requests(models: Path, tmp_path: Path) -> None:
    with differing_replicas(models, tmp_path, "--prefill-groups", "1") as server:
        check_failover_by_recomputation(server)
        assert server.status()["hand_overs"]["done"] == 0


def set_for_later_ranks(server: Server, name: str, value: str) -> None:
    """As SGLang does when it resolves the flags of another layout."""
    command = psutil.Process(server.pid(0, "supervisor")).cmdline()
    file = Path(f"{Paths(command[command.index('--run-dir') + 1]).server_args}.env")
    changes = json.loads(file.read_text())
    changes["environment"][name] = value
    file.write_text(json.dumps(changes))


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), PERSISTENT], ids=["store", "persistent pool"])
def test_kv_that_outlives_its_rank_is_only_for_an_equal_rank(models: Path, tmp_path: Path, flags: tuple) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *flags, "--next-epoch", "off", groups=1) as server:
        expected = run_all(server, CASES)
        for name, is_reused in [("SGLANG_LOG_MS", True), ("SGLANG_OF_A_LATER_RELEASE", False)]:
            flush(server)
            set_for_later_ranks(server, name, "1")
            answers = run_through_a_kill(server, CASES)
            assert largest_difference(expected, answers) < LOGPROB_TOLERANCE
            assert [answer.recomputed < PROMPT_TOKENS for answer in answers] == [is_reused] * len(CASES)
            assert (name in server.log.read_text()) != is_reused
