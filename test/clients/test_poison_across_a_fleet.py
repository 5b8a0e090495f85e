"""Three real pods behind real smg with its retries: what poison costs the fleet, and what a faulty pod costs clients.

``-s`` prints the crashes of each pod.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.e2e.batch_faults import ILLEGAL_ACCESS, RAISE
from kevlar_testing.e2e.pods import (
    MODEL_NAME,
    ROUTERS,
    KevlarPod,
    other_router,
    running_pods,
    running_siblings,
    wait_for_siblings,
)
from kevlar_testing.e2e.token_requests import tokens
from sglang_kevlar.core.fleet import GIVE_BACK_AFTER_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not ROUTERS.exists(), reason=f"no {ROUTERS} (scripts/setup --full makes it)"),
]

TIMEOUT_S = 300.0
POISON_TOKENS = 300
ERRORS = {"exception": RAISE, "CUDA error": ILLEGAL_ACCESS}


class Fleet(NamedTuple):
    pods: list[KevlarPod]
    has_siblings: bool
    folder: Path

    def begin(self) -> list[int]:
        """Returns the epochs."""
        if self.has_siblings:
            wait_for_siblings(self.pods)
        return self.epochs()

    def epochs(self) -> list[int]:
        """Once all pods serve again."""
        for pod in self.pods:
            pod.wait_ready()
        return [pod.server.group(0)["epoch"] for pod in self.pods]

    def crashes_since(self, epochs: list[int]) -> list[int]:
        for pod in self.pods:
            pod.faults.plant()
        return sorted((after - before for before, after in zip(epochs, self.epochs(), strict=True)), reverse=True)

    def smg(self) -> contextlib.AbstractContextManager[str]:
        """A new one, whose circuit breakers are closed."""
        return other_router("smg", [pod.url for pod in self.pods], self.folder / "smg", "--policy", "round_robin")


@pytest.fixture(scope="module", params=[True, False], ids=["siblings", "no siblings"])
def fleet(request: pytest.FixtureRequest, models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder, model = tmp_path_factory.mktemp("pods"), models / "llama-f32"
    with running_siblings(3, model, folder) if request.param else running_pods(KevlarPod, 3, model, folder) as pods:
        yield Fleet(pods, request.param, folder)


def generate(url: str, prompt: list[int]) -> Answer:
    body = {"model": MODEL_NAME, "input_ids": prompt, "sampling_params": {"max_new_tokens": 40, "ignore_eos": True}}
    return ask(url, "/generate", body, TIMEOUT_S)


@pytest.mark.parametrize("error", ERRORS)
def test_a_faulty_pod_refuses_no_innocent_request(fleet: Fleet, error: str) -> None:
    """It fails on prompts of a length that it used to serve."""
    faulty, prompt = fleet.pods[0], tokens(100, len(error))
    epochs = fleet.begin()
    assert generate(faulty.url, tokens(90, 100 + len(error))).status == 200
    faulty.faults.plant(ERRORS[error], context=50)
    answer = generate(faulty.url, prompt)
    crashes = fleet.crashes_since(epochs)
    print(f"\nfaulty pod, {error}, {fleet.has_siblings=}: status {answer.status}, crashes {crashes}")
    assert answer.status == (200 if fleet.has_siblings else 503), answer.error
    assert generate(faulty.url, prompt).status == 200


@pytest.mark.parametrize(
    ("error", "most_with_siblings", "most_without"), [("exception", 2, 2), ("CUDA error", 4, 3)], ids=list(ERRORS)
)
def test_what_poison_costs_the_fleet(fleet: Fleet, error: str, most_with_siblings: int, most_without: int) -> None:
    """An exception leads to a reset. Other restarts outlast smg's retries, as on GPUs: without siblings, each pod then
    gives the request back before any verdict."""
    epochs = fleet.begin()
    with fleet.smg() as smg, ThreadPoolExecutor(1) as thread:
        with contextlib.ExitStack() as restarts:
            for pod in fleet.pods:
                pod.faults.plant(ERRORS[error], context=POISON_TOKENS)
                restarts.enter_context(pod.faults.slow_restarts())
            asked = thread.submit(generate, smg, tokens(POISON_TOKENS + 1, len(error)))
            is_given_back = error == "CUDA error" and not fleet.has_siblings
            wait([asked], TIMEOUT_S if is_given_back else 3 * GIVE_BACK_AFTER_S)
        answer = asked.result()
    crashes = fleet.crashes_since(epochs)
    print(f"\npoison, {error}, {fleet.has_siblings=}: status {answer.status}, crashes {crashes}")
    assert sum(crashes) <= (most_with_siblings if fleet.has_siblings else most_without)
    assert is_given_back or (answer.status, crashes[2]) == (400, 0)
