"""From KV events, the router learns which DP rank of an external worker has cached the prompts of other clients."""

from __future__ import annotations

import json
import time
from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port


def cached(url: str, prompt: list[int], **fields: int) -> int:
    body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": 1, "temperature": 0}, **fields}
    answer = httpx.post(f"{url}/generate", json=body, timeout=120).raise_for_status().json()
    return answer["meta_info"]["cached_tokens"]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_requests_are_routed_to_prefixes_cached_by_other_clients(models: Path, tmp_path: Path) -> None:
    events = json.dumps({"publisher": "zmq", "endpoint": f"tcp://*:{free_port()}"})
    flags = ("--dp-size", "2", "--page-size", "16", "--kv-events-config", events)
    server = SglangWorker(models / "llama-f32", free_port(), tmp_path / "server", *flags)
    router = None
    try:
        server.wait_ready()
        router = Server(None, tmp_path / "router", "--dp-aware", behind=[server.url])
        router.wait_ready()
        time.sleep(2)  # the router subscribes meanwhile, and does not report when it is done
        prompts = [[100 + number, *range(200, 840)] for number in range(8)]
        for number, prompt in enumerate(prompts):
            assert cached(server.url, prompt, routed_dp_rank=number % 2) == 0
        time.sleep(1)
        assert [cached(router.url, [*prompt, 7]) >= 512 for prompt in prompts] == [True] * 8
    finally:
        if router is not None:
            router.stop()
        server.stop()
