"""The metrics, the workload and the checks of `benchmark/compare.py`. `test_quick_runs.py` runs it on real servers."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import random
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web

from sglang_kevlar.verify.load import driver, retrying_client, streams, timeline
from sglang_kevlar.verify.load.workload import shared_prefix_workload

pytestmark = pytest.mark.gate

BENCHMARKS = Path(__file__).parents[2] / "benchmark"
MODULES = "compare experiment.summary experiment.systems experiment.outage"


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """The benchmark's modules. They are unloaded afterwards, because test helpers have some of the same names."""
    names = [file.stem for file in BENCHMARKS.glob("*.py")]
    for name in names:
        monkeypatch.delitem(sys.modules, name, raising=False)
    monkeypatch.syspath_prepend(BENCHMARKS)
    yield SimpleNamespace(**{name.rpartition(".")[2]: importlib.import_module(name) for name in MODULES.split()})
    for name in [name for name in sys.modules if name.partition(".")[0] in (*names, "experiment")]:
        del sys.modules[name]


def event(tokens: int) -> bytes:
    meta_info = {"prompt_tokens": 10, "completion_tokens": tokens, "cached_tokens": 8}
    return b"data: " + json.dumps({"text": '"completion_tokens": 99', "meta_info": meta_info}).encode()


def record(arrived: float, attempts: Sequence[dict[float, int]], complete: bool = True) -> Any:
    """A request whose ``attempts`` map the time of each event to its token count. All but the last one failed."""
    result = retrying_client.RequestRecord(0, retrying_client.RequestSpec([1], 4), arrived)
    for events in attempts:
        result.attempts.append(stream := streams.CompactStream({}))
        for when, tokens in events.items():
            stream._record([event(tokens)], when)
    result.failures = ["truncated" if events else "refused" for events in attempts[: -1 if complete else None]]
    result.finished = max(attempts[-1]) if complete else None
    return result


def test_metrics_count_a_retry_as_a_stall_and_not_as_throughput(bench: Any) -> None:
    records = [
        record(100, [{101: 1, 102: 2, 103: 3, 104: 4}]),
        record(107, [{108: 1, 109: 2}, {}, {113: 1, 114: 2, 115: 3, 116: 4}]),
        record(111, [{}], complete=False),
        record(112, [{117: 1, 118: 2, 120: 4}]),
    ]
    load = driver.LoadResult(100, records, driver.Kill(110, None, 31.5))
    result = timeline.summarize("system", load)

    assert bench.summary.metrics(result, timeline.LatencyTarget(ttft_s=5, itl_s=2)) == {
        "requests": "4",
        "mid-stream at the kill, all replicas": "1",
        "failed requests (the client had to retry)": "2 (50.0%)",
        "failed attempts": "2 refused, 1 truncated",
        "requests that never completed": "1 (25.0%)",
        "requests that missed the latency target": "2 (50.0%)",
        "TTFT, ms (p50 / p99 / max)": "1000 / 4920 / 5000",
        "TTFT before the kill": "1000 / 1000 / 1000",
        "ITL, ms (p50 / p99 / max)": "1000 / 5680 / 6000",
        "ITL before the kill": "1000 / 1000 / 1000",
        "output throughput, tokens/s": "0.6",
        "prefix cache hit rate": "80.0%",
        "killed replica ready again, s": "31.5",
    }
    target = timeline.LatencyTarget(ttft_s=4, itl_s=3)
    assert [request.missed_at(target) for request in result.requests] == [None, 2, 5, 6]
    edges, rates = timeline.throughput_over_time(result, bin_s=10)
    assert (list(edges), list(rates)) == ([-10, 0, 10, 20], [0.6, 0.4, 0.2])


def test_a_system_that_served_nothing_gets_a_table_and_a_plot(bench: Any, tmp_path: Path) -> None:
    load = driver.LoadResult(0, [record(1, [{}], complete=False)], driver.Kill(2, None, None))
    results, target = [timeline.summarize("system", load)], timeline.LatencyTarget(1, 1)
    assert "| requests that never completed | 1 (100.0%) |" in bench.summary.table(results, target)
    if importlib.util.find_spec("matplotlib"):  # only the full tier installs it
        importlib.import_module("sglang_kevlar.verify.load.plots").comparison(results, target, "").savefig(
            tmp_path / "plot.png"
        )
        assert (tmp_path / "plot.png").stat().st_size


def test_the_client_ignores_keep_alives_and_retries_a_truncated_stream(bench: Any) -> None:
    bodies = [[event(1), b"data: [DONE]"], [event(1), b"", event(2), event(3), b"", event(4), b"data: [DONE]"]]

    async def generate(_: web.Request) -> web.Response:
        return web.Response(body=b"".join(each + b"\n\n" for each in bodies.pop(0)))

    async def run(listener: socket.socket) -> Any:
        app = web.Application()
        app.router.add_post("/generate", generate)
        runner = web.AppRunner(app)
        await runner.setup()
        await web.SockSite(runner, listener).start()
        system = SimpleNamespace(next_url=lambda: f"http://127.0.0.1:{listener.getsockname()[1]}")
        spec = retrying_client.RequestSpec([1], 4)
        try:
            return await driver.run_load(system, [spec], [0], None, 300, 300, streams.CompactStream)
        finally:
            await runner.cleanup()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        (request,) = asyncio.run(run(listener)).records
    assert request.failures == ["truncated, reported complete"]
    assert request.attempts[0].times[-1] <= request.failed <= request.attempts[1].sent
    assert (len(request.attempts[-1].times), len(request.token_times()), len(request.new_token_times())) == (4, 5, 4)
    assert request.attempts[-1].meta_info["completion_tokens"] == 4


def test_the_warm_up_covers_every_prefix_of_the_workload(bench: Any) -> None:
    sizes = {"requests": 50, "duration_s": 10, "prefixes": 3, "prefix_len": 20, "input_len": 5, "output_len": 30}
    workload = shared_prefix_workload(random.Random(1), **sizes)
    assert workload == shared_prefix_workload(random.Random(1), **sizes)
    assert {(*spec.prompt[:20],) for spec in workload.specs} == {(*spec.prompt[:20],) for spec in workload.warm_up}
    assert len({(*spec.prompt,) for spec in workload.specs + workload.warm_up}) == 53
    assert {(len(spec.prompt), spec.new_tokens) for spec in workload.specs} == {(25, 30)}
    assert workload.arrivals == sorted(workload.arrivals) and workload.arrivals[-1] <= 10


@pytest.mark.parametrize(
    ("flags", "first_gpus"),
    [
        ("", [0, 1, 2]),
        ("--tp 4", [0, 4, 8]),
        ("--tensor-parallel-size=2 --pp-size 2", [0, 4, 8]),
        ("--tp-size 2 --base-gpu-id 1 --gpu-id-step 2", [1, 5, 9]),
    ],
)
def test_unmodified_servers_get_consecutive_gpus(bench: Any, flags: str, first_gpus: list[int]) -> None:
    deployment = bench.systems.Deployment("model", 30000, Path(), flags.split(), replicas=3)
    assert [deployment.base_gpu_id(replica) for replica in range(3)] == first_gpus


def refusal(bench: Any, arguments: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> str:
    monkeypatch.setattr(sys, "argv", ["compare.py", "--model", "model", *arguments.split()])
    monkeypatch.setattr(bench.compare, "shared_prefix_workload", lambda *_, **__: pytest.fail("the run began"))
    with pytest.raises(SystemExit, match="2"):
        bench.compare.main()
    return capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--replicas 1", "--replicas: must be at least 2"),
        ("--rate nan", "--rate: must be at least"),
        ("--duration 10 --kill-at 10", "--kill-at must be less than --duration"),
        ("-- --dp 2", "--dp-size cannot be used: use --replicas"),
        ("-- --port=1", "--port cannot be used"),
        ("--load 0.9", "--load needs the server flag --max-running-requests"),
        ("--restart-time 60", "--restart-time needs --paced"),
        ("--paced 4", "slowdown=4"),
        ("--output-len 10 --output-spread 9", "--output-spread must be at most 8"),
        ("--router /no/python", "/no/python has no sglang-router"),
    ],
)
def test_wrong_arguments_are_refused_before_a_server_starts(
    bench: Any, arguments: str, message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert message in refusal(bench, arguments, monkeypatch, capsys)


def test_dp_size_is_accepted_with_dp_attention(bench: Any) -> None:
    assert bench.compare.reserved_flag(["--tp-size", "2", "--dp-size", "2", "--enable-dp-attention"]) is None


def test_a_port_in_use_is_refused(
    bench: Any, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The benchmark would otherwise kill a scheduler of the server that has the port."""
    monkeypatch.setattr(bench.compare, "router_version", lambda _: "0.3.2")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert f"port {port} is not available" in refusal(bench, f"--port {port}", monkeypatch, capsys)


def test_a_stall_counts_against_a_system_only_while_a_replica_has_a_free_place(bench: Any) -> None:
    """Two replicas with one place each. The killed one is back after 10 s, and its stream resumes 3 s later."""
    request = timeline.RequestTimeline
    survivor = request(-2, [step / 10 for step in range(-10, 200)], [], None, True)
    migrated, late = request(-3, [-1, 13, 14], ["truncated"], 0.1, True), request(11, [15, 16], [], None, True)
    run = timeline.SystemResult("system", -3, 10, [survivor, migrated, late], outage_tokens=100)
    expected = {
        "streams lost after their first token": 2,
        "longest stall, s": 14,
        "longest stall while a replica had a free batch slot, s": 3,
        "TTFT of arrivals before the kill, mean, s": 1.5,
        "TTFT of arrivals after the outage, p99, s": 4,
        "tokens/s generated during the outage": 10,
    }
    assert expected.items() <= bench.outage.figures([run, run], replicas=2, places=1).items()


def test_a_paced_run_is_invalid_if_more_than_one_percent_of_its_passes_overrun(bench: Any) -> None:
    verdicts = [bench.compare.describe_overruns("system", *counts) for counts in ((1000, 10), (1000, 11), (0, 0))]
    assert ["INVALID" in each for each in verdicts] == [False, True, True]
