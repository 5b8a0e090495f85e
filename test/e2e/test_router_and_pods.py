"""Three real siblings behind the relay, whose restarts last as on GPUs: each fault has one owner."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kevlar_testing.conformance.client import ask
from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS
from kevlar_testing.e2e.pod_fleet import PodFleet, running_fleet
from kevlar_testing.e2e.pods import wait_for_siblings
from kevlar_testing.e2e.streams import Streams
from kevlar_testing.e2e.token_requests import assert_same, request, tokens
from kevlar_testing.waiting import eventually
from sglang_kevlar.router.workers.monitor import NO_REPLICA_GRACE_S

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

POISON_TOKENS = 300
#: The router has had several chances to move a request after this long.
WATCHED_S = 5 * NO_REPLICA_GRACE_S


@pytest.fixture(scope="module")
def running(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PodFleet]:
    with running_fleet(models / "llama-f32", tmp_path_factory.mktemp("fleet"), count=3) as fleet:
        yield fleet


@pytest.fixture
def fleet(running: PodFleet) -> PodFleet:
    for pod in running.pods:
        pod.faults.plant()
    wait_for_siblings(running.pods)
    running.router.wait_ready()
    return running


@contextlib.contextmanager
def slow_restarts(fleet: PodFleet) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for pod in fleet.pods:
            stack.enter_context(pod.faults.slow_restarts())
        yield


def test_the_router_leaves_a_dead_ranks_stream_on_the_sibling_that_runs_it(fleet: PodFleet) -> None:
    case = request(tokens(50, 1), 200)
    expected = case.run(fleet.router.url)
    for pod in fleet.pods:
        pod.faults.plant(decode_s=2 * WATCHED_S / 200)
    earlier = len(fleet.router.status()["failovers"])
    with slow_restarts(fleet):
        stream = Streams(fleet.router, [case])
        stream.wait()
        fleet.pods[fleet.router.serving_group()].kill_rank()
        assert_same([expected], stream.answers())
        assert fleet.router.migrated_since(earlier) == 0


def test_a_stream_whose_prefill_aborts_its_rank_takes_down_two_pods_and_is_refused(fleet: PodFleet) -> None:
    for pod in fleet.pods:
        pod.faults.plant(ILLEGAL_ACCESS, context=POISON_TOKENS)
    poison = request(tokens(POISON_TOKENS + 1, 2), 40)

    def count_victims() -> int:
        return sum(pod.faults.crashes > 0 for pod in fleet.pods)

    with ThreadPoolExecutor(1) as thread:
        with slow_restarts(fleet):
            asked = thread.submit(ask, fleet.router.url, "/generate", poison.body, 300)
            eventually(lambda: count_victims() >= 2, 120)
            time.sleep(WATCHED_S)
            assert count_victims() == 2
            request(tokens(50, 3), 20).run(fleet.router.url)
        answer = asked.result()
    assert "one after the other" in answer.error and count_victims() == 2, answer
