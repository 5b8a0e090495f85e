"""The replay of a trace runs through the real core, and its engines and its reader do what they say."""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate


@pytest.fixture
def replay(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmark")
    return importlib.import_module("placement.replay")


@pytest.fixture
def traces(replay):
    return importlib.import_module("placement.traces")


def test_every_rule_completes_a_trace_through_a_kill_and_ours_beats_round_robin(replay, traces):
    rows = traces.synthetic_trace(150)
    setting = replay.Setting(3, 0.5 * replay.saturating_speed(rows, 3, 100_000), 100_000, has_kill=True)
    results = {rule: replay.Result.of(replay.replay(rows, rule, setting)) for rule in replay.RULES}
    assert results[replay.OURS].latency_s < results["round robin"].latency_s


@pytest.mark.parametrize(("pool_tokens", "cached"), [(4000, 1023), (1600, 512), (1100, 0)])
def test_an_engine_evicts_the_tail_of_the_oldest_prompt_first(replay, traces, pool_tokens, cached):
    rows = [traces.Row(at, 1024, 2, blocks) for at, blocks in enumerate([(1, 2), (3, 4), (1, 2)])]
    jobs = replay.replay(rows, "round robin", replay.Setting(1, 1, pool_tokens))
    assert [job.cached_tokens for job in jobs] == [0, 0, cached]


def test_a_line_with_other_blocks_than_mooncakes_is_named(traces, tmp_path):
    lines = [{"timestamp": at, "input_length": 600, "output_length": 5, "hash_ids": [0, at]} for at in (1000, 3000)]
    (path := tmp_path / "trace").write_text("\n".join(map(json.dumps, lines)))
    assert traces.read_trace(path) == [(0, 600, 5, (0, 1)), (2, 600, 5, (0, 2))]
    path.write_text("\n".join(map(json.dumps, [*lines, lines[0] | {"hash_ids": [*range(38)]}])))
    with pytest.raises(ValueError, match=r"line 3.*one id for each 512 tokens"):
        traces.read_trace(path)
