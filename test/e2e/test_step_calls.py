"""How many of our functions a decode step calls, with replication on. benchmark/shadow_cost.py measures their time."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import start_on
from kevlar_testing.e2e.token_requests import exported, request, tokens, wait_linked

pytestmark = [pytest.mark.gate, pytest.mark.timeout(600)]

#: In a step without a message, a report or KV that is due.
MAX_CALLS = 28
BATCH_SIZES = (1, 8)


def quietest_step(file: Path) -> list[str]:
    steps = map(json.loads, file.read_text().splitlines())
    # The first step after a prefill has no result to process.
    return min((calls for calls in steps if "worker.scheduler:KevlarScheduler.process_batch_result" in calls), key=len)


def test_a_decode_step_makes_few_calls_and_none_for_each_request(models: Path, tmp_path: Path) -> None:
    env = {warm.BROKEN: "recording_step_calls", "KEVLAR_TEST_PLANTED": str(tmp_path)}
    flags = "--keep-kv", "off", "--next-epoch", "off", "--audit-share", "0", "--sleep-on-idle"
    with Server(models / "llama-f32", tmp_path / "log", *flags, env=env) as server:
        wait_linked(server)
        for file in tmp_path.glob("*.steps"):
            file.unlink()  # of the self-check
        for size in BATCH_SIZES:
            start_on(server, 0, [request(tokens(100, 10 * size + each), 200) for each in range(size)]).answers()
        server.wait(lambda status: exported(status) > 0, "replicated KV", 30)
    alone, in_batch = (quietest_step(tmp_path / f"{size}.steps") for size in BATCH_SIZES)
    print(*in_batch, sep="\n")
    assert len(in_batch) <= len(alone) <= MAX_CALLS
    assert any(call.startswith("upstream.profiler_spans") for call in in_batch), "SGLang's span has moved"
    needless = ("_messages", "worker.forced_decode:ForcedDecode", "request_hooks")
    assert not [call for call in in_batch if any(name in call for name in needless)]
