"""The replay of a trace runs through the real core, and its engines and its reader do what they say."""

from __future__ import annotations

import asyncio
import importlib
import json
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

pytestmark = pytest.mark.gate


@pytest.fixture
def replay(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmark")
    return importlib.import_module("placement.replay")


@pytest.fixture
def traces(replay):
    return importlib.import_module("placement.traces")


@pytest.fixture
def traffic(replay):
    return importlib.import_module("placement.traffic")


@pytest.fixture
def h100(replay):
    return importlib.import_module("placement.engine").H100


@pytest.mark.parametrize("more", [{"has_stores": True, "added": 1}, {"is_relay": True, "routers": 2}], ids=str)
def test_every_rule_completes_a_trace_through_a_kill_and_ours_beats_round_robin(replay, traffic, h100, more):
    rows = traffic.documents(Random(0), rate=1, count=12)[:150]
    deployment = replay.Deployment([h100] * 3, killed=1, **more)
    results = {rule: replay.Result.of(replay.replay(rows, rule, deployment)) for rule in replay.RULES}
    assert results[replay.OURS].ttft_s < results["round robin"].ttft_s


@pytest.mark.parametrize("is_relay", [False, True], ids=["frontends", "routers"])
def test_two_routers_notice_each_other_and_find_each_others_conversations(replay, traces, h100, is_relay):
    def turn(client: int, number: int):
        blocks = (0, *range(100 * client + 1, 100 * client + 20 + number))
        return traces.Row(2 * client, 512 * len(blocks), 200, blocks, client, pause_s=1)

    rows = [turn(client, number) for client in range(30) for number in range(5)]
    jobs = replay.replay(rows, replay.OURS, replay.Deployment([h100] * 4, routers=2, is_relay=is_relay))
    prefilled = [job.row.client for job in jobs if job.cached_tokens <= 512 and job.row.client >= 10]
    assert sorted(prefilled) == [*range(10, 30)]


def test_eight_agents_give_a_restarted_replica_a_third_of_their_next_48_turns(replay, traces, monkeypatch):
    """The situation of ``placement/restart.py``, on simulated A10s."""
    engines = importlib.import_module("placement.engine")
    a10 = engines.Gpu("A10", 3900, 0.0355, 2.7e-7, 200_000)
    chance, names, rows = Random(0), traces.PrefixNames(), []
    for agent in range(8):
        for tokens in range(2100, 4300, 132):
            hash_ids = names.of([agent] * (tokens // traces.TRACE_BLOCK), tokens)
            rows.append(traces.Row(chance.uniform(0, 2), tokens, 32, hash_ids, agent, chance.expovariate(2)))
    submitted = []
    submit = engines.Engine.submit
    monkeypatch.setattr(engines.Engine, "submit", lambda *call: (submitted.append(call), submit(*call)))
    monkeypatch.setattr(replay, "OUTAGE_S", 5)
    jobs = replay.replay(rows, replay.OURS, replay.Deployment([a10] * 2, has_stores=True, killed=1))

    *_, restarted = dict.fromkeys(engine for engine, _ in submitted)
    returned_at = jobs[len(jobs) // 3 - 1].arrived_at + replay.OUTAGE_S
    next_turns = [job for job in jobs if job.arrived_at > returned_at][:48]
    assert len(next_turns) == 48
    assert 16 <= sum((restarted, job) in submitted for job in next_turns) <= 32


def conversations(traces, count: int, begin_s: float):
    """Each has four turns, and 8,192 tokens at first. All begin within ``begin_s``."""
    rows = []
    for client in range(count):
        for blocks in range(16, 20):
            hash_ids = tuple(range(100 * client, 100 * client + blocks))
            rows.append(traces.Row(begin_s * client / count, 512 * blocks, 600, hash_ids, client, 5 * (blocks > 16)))
    return rows


@pytest.mark.parametrize("routers", [1, 2])
@pytest.mark.parametrize("pods", [4, pytest.param(30, marks=pytest.mark.slow)])
def test_a_lost_pod_costs_no_prefill_of_a_stream_or_a_next_turn(replay, traces, h100, pods, routers):
    rows = conversations(traces, count=max(24, 3 * pods), begin_s=20)
    deployment = replay.Deployment([h100] * pods, routers, is_relay=True, has_siblings=True)
    failure_free = {job.row: job.prefilled_tokens for job in replay.replay(rows, replay.OURS, deployment)}

    def recomputed(ignores_holders: bool) -> dict[int, int]:
        """By conversation. Turns after the next one may leave a busy holder, as they would leave any busy pod."""
        jobs = replay.replay(rows, replay.OURS, deployment._replace(killed=1, ignores_holders=ignores_holders))
        before, after = jobs[: len(jobs) // 3], jobs[len(jobs) // 3 :]
        next_turns = {job.row.client: job for job in reversed(after)}.values()
        extra = [(job.row.client, job.prefilled_tokens - failure_free[job.row]) for job in (*before, *next_turns)]
        return {client: tokens for client, tokens in extra if tokens > 64}

    assert recomputed(ignores_holders=False) == {}
    assert recomputed(ignores_holders=True)


@pytest.mark.parametrize("routers", [1, 2])
def test_siblings_change_no_placement_while_nothing_fails(replay, traces, h100, routers):
    rows = conversations(traces, count=24, begin_s=5)
    deployment = replay.Deployment([h100] * 4, routers, is_relay=True, has_siblings=True)
    ends = [job.ended_at for job in replay.replay(rows, replay.OURS, deployment)]
    assert ends == [job.ended_at for job in replay.replay(rows, replay.OURS, deployment._replace(ignores_holders=True))]


@pytest.mark.parametrize("routers", [1, 2])
@pytest.mark.parametrize(
    ("holder_tokens", "store_pools", "margin"), [(60_000, 10, 1.01), (440_000, 0, 1.05)], ids=["full", "wrong guess"]
)
def test_a_holder_that_is_full_or_has_evicted_all_kv_hardly_raises_the_latency(
    replay, traces, h100, holder_tokens, store_pools, margin, routers
):
    rows = conversations(traces, count=40, begin_s=10)
    gpus = [h100, h100._replace(pool_tokens=holder_tokens), h100, h100]
    deployment = replay.Deployment(gpus, routers, is_relay=True, has_siblings=True, killed=1, store_pools=store_pools)
    latency_s = replay.Result.of(replay.replay(rows, replay.OURS, deployment)).latency_s
    ignoring = deployment._replace(ignores_holders=True)
    assert latency_s <= margin * replay.Result.of(replay.replay(rows, replay.OURS, ignoring)).latency_s


def test_a_turn_waits_for_the_last_response_and_its_pause(replay, traces, h100):
    rows = [traces.Row(0, 512, 100, (1,), client=7, pause_s=2)] * 3
    jobs = replay.replay(rows, "round robin", replay.Deployment([h100]))
    assert [later.arrived_at - earlier.ended_at for earlier, later in pairwise(jobs)] == pytest.approx([2, 2])


@pytest.mark.parametrize(("pool_tokens", "cached"), [(4000, 1023), (1600, 512), (1100, 0)])
def test_an_engine_evicts_the_tail_of_the_oldest_prompt_first(replay, traces, h100, pool_tokens, cached):
    rows = [traces.Row(at, 1024, 2, blocks) for at, blocks in enumerate([(1, 2), (3, 4), (1, 2)])]
    jobs = replay.replay(rows, "round robin", replay.Deployment([h100._replace(pool_tokens=pool_tokens)]))
    assert [job.cached_tokens for job in jobs] == [0, 0, cached]


def test_a_line_with_other_blocks_than_mooncakes_is_named(traces, tmp_path):
    lines = [{"timestamp": at, "input_length": 600, "output_length": 5, "hash_ids": [0, at]} for at in (1000, 3000)]
    (path := tmp_path / "trace").write_text("\n".join(map(json.dumps, lines)))
    assert traces.read_mooncake(path) == [traces.Row(0, 600, 5, (0, 1)), traces.Row(2, 600, 5, (0, 2))]
    path.write_text("\n".join(map(json.dumps, [*lines, lines[0] | {"hash_ids": [*range(38)]}])))
    with pytest.raises(ValueError, match=r"line 3.*one id for each 512 tokens"):
        traces.read_mooncake(path)


def test_azures_trace_is_read_as_a_spreadsheet_saves_it_and_a_bad_line_is_named(traces, tmp_path):
    lines = ["TIMESTAMP,ContextTokens,GeneratedTokens", "2023-11-16 18:17:03.5000000,600,10", "2023-11-16 18:17:04,9,8"]
    path = tmp_path / "trace.csv"
    path.write_text("\r\n".join(lines), "utf-8-sig")
    assert traces.read_azure(path) == [traces.Row(0, 600, 10, (0, 1)), traces.Row(0.5, 9, 8, (2,))]
    path.write_text("\n".join([*lines, "2023-11-16 18:17:05,9"]))
    with pytest.raises(ValueError, match="line 4"):
        traces.read_azure(path)


def test_recorded_agents_share_only_three_quarters_of_their_system_prompt(traces, tmp_path):
    turn = {"type": "n", "in": 2560, "out": 9, "hash_ids": [*range(40)], "think_time": 500}
    recorded = {
        "block_size": 64,
        "tool_tokens": 2000,
        "system_tokens": 48,
        "requests": [{"type": "subagent"}, turn] * 5,
    }
    for number in range(2):
        (tmp_path / f"trace_{number}.json").write_text(json.dumps(recorded))
    first, second = traces.read_agents(tmp_path)
    assert first == [traces.Row(0, 2560, 9, (0, 1, 2, 3, 4), pause_s=60)] * 5
    assert second[0].hash_ids == (0, 1, 2, 5, 6)


def test_an_engine_reports_no_output_that_is_yet_to_come(replay, traces, h100):
    engines = importlib.import_module("placement.engine")

    async def used_tokens(output_tokens: int) -> int:
        engine = engines.Engine(h100, Random(0), None)
        engine.submit(engines.Job(traces.Row(0, 512, output_tokens, (1,)), 0))
        await asyncio.sleep(0)
        engine.kill()
        return engine.used_tokens

    assert [asyncio.run(used_tokens(length)) for length in (10, 10_000)] == [512, 512]
