"""After faults of pods behind our router (`routed_pods`), its failovers and Grafana's panels say what clients saw."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing import monitoring
from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.routed_pods import Client, RoutedFleet, play_routed
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.siblings import server_plugin

pytestmark = pytest.mark.gate

#: A pod's last report has come by then.
SETTLED_S = 3.0


@pytest.fixture(autouse=True)
def distinct_server_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated pods share one launch id."""
    ids = map(str, itertools.count())
    monkeypatch.setattr(server_plugin, "server_id", lambda _: next(ids))


@pytest.fixture
def counters(monkeypatch: pytest.MonkeyPatch) -> Counter[tuple[NoMetrics, str]]:
    """By frontend: the series that it would export, without their closing brace."""
    counts: Counter[tuple[NoMetrics, str]] = Counter()

    def interrupted(metrics: NoMetrics, cause: str, outcome: str) -> None:
        counts[metrics, f'sglang_kevlar_interrupted_responses_total{{cause="{cause}",outcome="{outcome}"'] += 1

    def failover(metrics: NoMetrics, group: int, cause: str, _: float) -> None:
        counts[metrics, f'sglang_kevlar_failovers_total{{group="{group}",cause="{cause}"'] += 1

    monkeypatch.setattr(NoMetrics, "interrupted", interrupted)
    monkeypatch.setattr(NoMetrics, "failover", failover)
    return counts


def rows(routed: RoutedFleet) -> list[dict[str, Any]]:
    return routed.router.core.kevlar_status()["failovers"]


def outcomes(routed: RoutedFleet) -> list[tuple[str, int, int, int]]:
    return [(row["kind"], row["saved"], row["lost"], row["aborted"]) for row in rows(routed)]


async def busy(routed: RoutedFleet, pod: Pod, requests: int, tokens: int = 60) -> list[Client]:
    """Send requests to the fleet, and return the clients whose requests run on ``pod``."""
    clients = [routed.ask(tokens) for _ in range(requests)]
    await asyncio.sleep(3)
    hit = [each for each in clients if each.sent_to == [pod]]
    assert hit
    return hit


async def settle(routed: RoutedFleet, seconds: float = SETTLED_S) -> None:
    await routed.finish()
    await asyncio.sleep(seconds)


async def longest_pause_s(clients: list[Client]) -> float:
    longest, loop = 0.0, asyncio.get_running_loop()
    while running := [each for each in clients if not each.exchange.task.done()]:
        longest = max(longest, *(loop.time() - each.progressed_at for each in running))
        await asyncio.sleep(0.02)
    return longest


def test_the_routers_rows_and_grafanas_panels_count_a_mix_of_faults_as_the_clients_did(
    counters: Counter[tuple[NoMetrics, str]], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # What the clients have counted, by the panels' labels.
    responses: dict[str, int] = {}
    faults: dict[str, int] = {}
    routers = []

    async def scenario(routed: RoutedFleet) -> None:
        fleet = routed.fleet
        fleet.restart_s = 20.0
        routers.append(routed.router.core._metrics)
        lends, overflows, killed, stopped = fleet.pods

        on_siblings = await busy(routed, lends, 8)
        lends.kill_rank()
        pause_s = await longest_pause_s(on_siblings)
        await settle(routed, fleet.restart_s)
        assert all(len(each.sent_to) == 1 for each in on_siblings), "the pod alone has handled this fault"
        assert rows(routed)[0]["stall_ms"]["max"] / 1000 == pytest.approx(pause_s, abs=0.05)
        assert rows(routed)[0]["cause"] == lends.actor.events.history()[0]["cause"]

        by_both = await busy(routed, overflows, 28)
        overflows.kill_rank()
        await settle(routed, fleet.restart_s)
        assert overflows.actor.events.history()[0]["borrowed"] and any(len(each.sent_to) > 1 for each in by_both)
        assert overflows.actor.events.history()[0]["aborted"] == 0, "no client has left"

        by_router = await busy(routed, killed, 8)
        killed.exit()
        await settle(routed)

        handed_over = await busy(routed, stopped, 6, tokens=100)
        await stopped.terminate()
        await settle(routed)

        assert all(each.is_right for each in routed.clients)
        failures = [("exit", len(hit), 0, 0) for hit in (on_siblings, by_both, by_router)]
        assert outcomes(routed) == [*failures, ("left", len(handed_over), 0, 0)]

        poison = routed.ask_poison(Poison("aborts", from_length=None))
        await settle(routed)
        assert [each for each in routed.clients if b'"error"' in each.exchange.body] == [poison]
        assert sum(row["lost"] for row in rows(routed)) == 1

        responses['cause="failure"'] = len(on_siblings + by_both + by_router)
        responses['cause="planned"'] = len(handed_over)
        responses['outcome="lost"'] = 1
        faults['cause="exit"'] = len(failures) + len(poison.victims)
        faults['cause="left"'] = 1

    play_routed(scenario, pods=4)
    assert "a rank failed" not in caplog.text

    series = {f'{name},job="j",instance="{id(metrics)}"}}': count for (metrics, name), count in counters.items()}
    series[f'sgl_router_ttft_seconds_count{{job="j",instance="{id(routers[0])}"}}'] = 1
    by_cause = Counter(name.rpartition(",")[2] for metrics, name in counters.elements() if metrics is routers[0])
    assert {cause: by_cause[cause] for cause in faults} == faults, "the router's own counts"
    expected = {"Saved and lost requests in the time range": responses, "Failovers by cause": faults}
    cases = [
        {
            "expr": f"round({monitoring.panel_query(title, '15m')})".replace("$job", "j").replace("$instance", ".*"),
            "eval_time": "20m",
            "exp_samples": [{"labels": f"{{{label}}}", "value": count} for label, count in values.items()],
        }
        for title, values in expected.items()
    ]
    inputs = [{"series": name, "values": f"0x10 {count}x10"} for name, count in series.items()]
    test = {"tests": [{"interval": "1m", "input_series": inputs, "promql_expr_test": cases}]}
    (tmp_path / "test.yml").write_text(json.dumps(test))
    monitoring.promtool("test", "rules", tmp_path / "test.yml")


def results(counters: Counter[tuple[NoMetrics, str]]) -> Counter[str]:
    """The interrupted responses of all frontends, by outcome."""
    names = (name for _, name in counters.elements() if "interrupted" in name)
    return Counter(name.rpartition("outcome=")[2].strip('"') for name in names)


def test_a_response_that_ends_before_its_pods_report_is_counted(counters: Counter[tuple[NoMetrics, str]]) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask(22)
        await client.exchange.until(lambda got: len(got.events) >= 21, timeout=60)
        client.sent_to[0].kill_rank()
        await client.exchange.end()
        assert not rows(routed)
        await settle(routed)
        assert outcomes(routed) == [("exit", 1, 0, 0)]

    play_routed(scenario, pods=3)
    assert results(counters) == {"saved": 1}


def test_a_request_that_a_pod_refuses_as_poison_is_lost_once(counters: Counter[tuple[NoMetrics, str]]) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        client = routed.ask_poison(Poison("aborts", from_length=None))
        await settle(routed)
        assert b'"error"' in client.exchange.body
        assert [row["lost"] for row in rows(routed)] == [0] * (len(client.victims) - 1) + [1]

    play_routed(scenario, pods=3)
    assert results(counters) == {"lost": 1}


@pytest.mark.parametrize("fault", [Pod.kill_rank, Pod.exit], ids=["its rank", "the whole pod"])
def test_the_failure_of_a_lender_has_one_row(fault: Any, counters: Counter[tuple[NoMetrics, str]]) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        pods = routed.fleet.pods
        await busy(routed, pods[0], 1)
        pods[0].kill_rank()
        await asyncio.sleep(4)
        (lender,) = (pod for pod in pods if pod.replica is not None and pod.replica.running)
        fault(lender)
        await settle(routed)
        assert [(row["group"], row["saved"]) for row in rows(routed)] == [(0, 1), (pods.index(lender), 1)]

    play_routed(scenario, pods=4)
    assert results(counters) == {"saved": 1}


def test_a_hang_that_both_layers_notice_has_one_row(counters: Counter[tuple[NoMetrics, str]]) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        hit = await busy(routed, routed.fleet.pods[0], 21)
        routed.fleet.pods[0].stall(1000)
        await settle(routed, 60)
        assert outcomes(routed) == [("hang", len(hit), 0, 0)]
        assert results(counters) == {"saved": len(hit)}

    play_routed(scenario, pods=3)


def test_a_client_that_leaves_during_the_stall_is_counted_by_the_router_alone(
    counters: Counter[tuple[NoMetrics, str]],
) -> None:
    async def scenario(routed: RoutedFleet) -> None:
        (pod,) = routed.fleet.pods
        leaves, _ = await busy(routed, pod, 2)
        pod.kill_rank()
        await asyncio.sleep(2)
        leaves.exchange.left.set()
        await settle(routed)
        assert outcomes(routed) == [("exit", 1, 0, 1)]
        (of_pod,) = pod.actor.events.history()
        assert (of_pod["aborted"], of_pod["taken_back"]) == (0, 1)

    play_routed(scenario, pods=1)
    assert results(counters) == {"saved": 1, "aborted": 1}
