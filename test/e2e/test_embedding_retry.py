"""An embedding server retries the requests that were in flight on a crashed group."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.cases import LONG_PROMPT, PROMPT
from kevlar_testing.e2e.server import Server

pytestmark = pytest.mark.gate

#: the maximum number of kills. One must hit while requests run, and they take less than a second.
HITS = 5


@pytest.mark.timeout(900)
def test_embedding_requests_are_retried_after_a_crash(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--is-embedding", "--chunked-prefill-size", "64") as server:
        body = {"model": "m", "input": [f"{LONG_PROMPT} {PROMPT} {i}" for i in range(12)]}

        def embed() -> list[list[float]]:
            response = httpx.post(f"{server.url}/v1/embeddings", json=body, timeout=120)
            response.raise_for_status()
            return [item["embedding"] for item in response.json()["data"]]

        expected = embed()
        for _ in range(HITS):
            httpx.post(f"{server.url}/flush_cache", params={"timeout": 30}, timeout=60).raise_for_status()
            with ThreadPoolExecutor(2) as pool:
                running = [pool.submit(embed) for _ in range(2)]
                server.kill(server.serving_group())
                for answer in running:
                    for one, other in zip(expected, answer.result(), strict=True):
                        assert max(abs(a - b) for a, b in zip(one, other, strict=True)) < 1e-4
            if server.status()["failovers"][-1]["redirected"] > 0:
                return
            server.wait_ready()
        raise AssertionError("no kill came while something ran")
