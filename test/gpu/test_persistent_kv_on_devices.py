"""The persistent KV cache on a GPU (`--keep-kv on`): its memory, a killed group, and a warm standby."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import check, run_through_a_kill
from kevlar_testing.e2e.token_requests import request, run_all, tokens, update
from kevlar_testing.gpu.on_devices import KERNELS, POOL


@pytest.mark.gpu(1)
@pytest.mark.timeout(300)
def test_memory_outlives_a_process_that_is_killed_while_it_writes() -> None:
    program = Path(__file__).with_name("programs") / "persistent_gpu_memory.py"
    done = subprocess.run([sys.executable, str(program)], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr[-3000:]
    assert json.loads(done.stdout) == {"killed by": signal.SIGKILL, "missing": [], "wrong": [], "late": []}


@pytest.mark.gpu(1)
@pytest.mark.timeout(900)
def test_a_single_group_resumes_with_its_kv(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", *KERNELS, *POOL, "--keep-kv", "on", groups=1) as server:
        check(server, 1, 3)
        assert "KV of" in server.log.read_text() and "tokens from the persistent cache" in server.log.read_text()


@pytest.mark.gpu(1)
@pytest.mark.timeout(900)
def test_the_warm_standby_takes_over(models: Path, other_weights: Path, tmp_path: Path) -> None:
    flags = [*KERNELS, *POOL, "--keep-kv", "on", "--next-epoch", "on"]
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:
        cases = [request(tokens(length, length), 200) for length in (40, 900)]
        update(server, other_weights)
        expected = run_all(server, cases)
        found = "Persisted the updated weights"
        server.wait(lambda _: found in server.log.read_text(), "the changed weights", 60)
        for _ in range(3):
            server.wait(lambda s: s["groups"][0]["next_epoch"] == "ready", "the next epoch")
            answers = run_through_a_kill(server, cases)
            assert [one.difference(other) for one, other in zip(expected, answers, strict=True)] == [None, None]
            assert max(answer.recomputed for answer in answers) <= 2
        assert server.log.read_text().count("takes over") == 3
