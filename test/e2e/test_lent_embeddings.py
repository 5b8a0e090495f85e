"""Embeddings, which the conformance suite lacks, on a sibling. The restart lasts until the test lets it end."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.batch_faults import HANG
from kevlar_testing.e2e.cases import LONG_PROMPT
from kevlar_testing.e2e.pods import MODEL_NAME, running_siblings
from kevlar_testing.e2e.streams import TIMEOUT_S
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_embeddings_in_flight_and_new_ones_are_computed_by_a_sibling(models: Path, tmp_path: Path) -> None:
    body = {"model": MODEL_NAME, "input": [f"{number} {LONG_PROMPT}" for number in range(3)]}
    with running_siblings(2, models / "llama-f32", tmp_path, "--is-embedding") as (pod, _):

        def embed() -> list[float]:
            response = httpx.post(f"{pod.url}/v1/embeddings", json=body, timeout=TIMEOUT_S).raise_for_status()
            return [value for item in response.json()["data"] for value in item["embedding"]]

        expected = pytest.approx(embed(), abs=1e-4)
        with ThreadPoolExecutor(1) as thread, pod.faults.slow_restarts():
            pod.faults.plant(HANG, context=0)  # so that the kill comes within the forward pass
            in_flight = thread.submit(embed)
            eventually(lambda: pod.faults.crashes, TIMEOUT_S)
            pod.kill_rank()
            assert in_flight.result() == expected
            assert embed() == expected
