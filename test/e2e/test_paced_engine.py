"""Real servers on the paced engine take at least as long as the simulated GPU."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.e2e.token_requests import request, tokens
from kevlar_testing.ports import free_port
from sglang_cpu import pacing

SETTING, PROMPT_TOKENS, NEW_TOKENS = "slowdown=8,load_s=0.5", 1500, 12


@contextlib.contextmanager
def served(model: Path, log: Path, env: dict[str, str], stages: int) -> Iterator[str]:
    """With one stage an unmodified SGLang server, and with more ours."""
    if stages > 1:
        with Server(model, log, "--pp-size", str(stages), groups=1, env=env) as server:
            yield server.url
        return
    worker = SglangWorker(model, free_port(), log, env=env, usual=())
    try:
        worker.wait_ready()
        yield worker.url
    finally:
        worker.stop()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("ranks", [1, 2], ids=["unmodified", "two stages"])
def test_loading_and_passes_last_as_long_as_on_the_simulated_gpu(models: Path, tmp_path: Path, ranks: int) -> None:
    pace = pacing.Pace.parse(SETTING)
    env = {pacing.VARIABLE: SETTING, pacing.REPORT_VARIABLE: str(tmp_path / "passes")}
    with served(models / "llama-f32", tmp_path / "log", env, ranks) as url:
        passes_before, started = pacing.count_passes(tmp_path / "passes")[0], time.monotonic()
        answer = request(tokens(PROMPT_TOKENS, 1), NEW_TOKENS).run(url)
        seconds = time.monotonic() - started
    passes = [[(0, PROMPT_TOKENS)], *([(PROMPT_TOKENS + at, 1)] for at in range(NEW_TOKENS - 1))]
    # One request goes through the stages in turn, so they do not shorten its passes.
    simulated_s = sum(map(pace.pass_s, passes))
    print(f"{seconds:.2f} s for {simulated_s:.2f} simulated; passes:", pacing.count_passes(tmp_path / "passes"))
    assert len(answer.token_ids[0]) == NEW_TOKENS and seconds >= simulated_s
    assert pacing.count_passes(tmp_path / "passes")[0] - passes_before >= ranks * len(passes)
    loads = re.findall(r"Load weight end\. elapsed=([\d.]+)", (tmp_path / "log").read_text())
    assert len(loads) >= ranks and all(float(each) >= pace.slowdown * pace.load_s / ranks for each in loads[:ranks])
