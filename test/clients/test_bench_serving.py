"""`python -m sglang.benchmark.serving` sees no error while the server's groups are killed repeatedly.

./scripts/test test/clients/test_bench_serving.py -m slow -s
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.clients import server_flags
from kevlar_testing.clients.kills import Kills, Watched
from kevlar_testing.e2e.server import Server

PROGRAMS = Path(__file__).with_name("programs")

SERVER_FLAGS = server_flags.SERVER_FLAGS
PROMPTS, TOKENS = 150, 64
START = PROGRAMS / "run_bench_serving.py"


@pytest.fixture(scope="module")
def server(shared_server: Server) -> Server:
    return shared_server


def bench(server: Server, models: Path, file: Path, backend: str) -> dict[str, Any]:
    command = [sys.executable, str(START), "--backend", backend, "--base-url", server.url, "--seed", "3"]
    command += ["--model", str(models / "llama-f32"), "--served-model-name", "tiny", "--dataset-name", "random-ids"]
    command += ["--num-prompts", str(PROMPTS), "--random-input-len", "100", "--random-output-len", str(TOKENS)]
    command += ["--random-range-ratio", "1.0", "--request-rate", "12", "--max-concurrency", "16"]
    command += ["--output-file", str(file), "--output-details", "--disable-tqdm"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, capture_output=True, text=True, timeout=400, env=environment)
    assert result.returncode == 0, result.stderr[-4000:]
    return json.loads(file.read_text().splitlines()[-1])


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("backend", ["sglang", "sglang-oai"])
def test_all_requests_complete_despite_kills(server: Server, models: Path, tmp_path: Path, backend: str) -> None:
    baseline = bench(server, models, tmp_path / "baseline", backend)
    watched = Watched.at(server.url)
    watched.wait_all_ready()
    before = watched.redirected()
    with Kills(watched, 1.0, seed=4) as kills:
        killed = bench(server, models, tmp_path / "killed", backend)
    watched.wait_all_ready()
    moved = watched.redirected() - before
    print(f"{backend}: {killed['completed']} of {PROMPTS}, {kills.count} kills, {moved} requests moved")
    assert kills.count > 2 and moved
    for result in (baseline, killed):
        assert result["completed"] == PROMPTS and not any(result["errors"])
        assert result["output_lens"] == [TOKENS] * PROMPTS
    assert killed["generated_texts"] == baseline["generated_texts"]
