"""KV in HiCache storage outlives weight updates and server restarts, and is reused only with identical weights."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import HOST_TIER
from kevlar_testing.e2e.token_requests import flush, request, tokens

pytestmark = pytest.mark.gate

STORAGE = (*HOST_TIER, "--hicache-storage-backend", "file", "--hicache-storage-prefetch-policy", "wait_complete")
PROMPT = 640
LORA = ("--enable-lora", "--max-lora-rank", "16", "--lora-paths", "adapter={models}/lora")


@pytest.mark.parametrize(
    "layout", [LORA, *(pytest.param((flag, "2"), marks=pytest.mark.slow) for flag in ("--tp-size", "--pp-size"))]
)
def test_stored_kv_is_reused_only_with_identical_weights(
    models: Path, other_weights: Path, tmp_path: Path, layout: tuple[str, ...]
) -> None:
    def answer(server: Server) -> tuple[list, int]:
        flush(server)  # only the storage backend still has the KV
        answer = request(tokens(PROMPT, 1), 40).run(server.url)
        return answer.token_ids, answer.cached

    def update(server: Server, path: Path) -> None:
        body = {"model_path": str(path)}
        assert httpx.post(f"{server.url}/update_weights_from_disk", json=body, timeout=60).json()["success"]

    def serve(model: Path, name: str) -> Server:
        flags = [flag.format(models=models) for flag in layout]
        env = {"SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR": str(tmp_path / "kv")}
        return Server(model, tmp_path / name, *STORAGE, *flags, "--served-model-name", "m", groups=1, env=env)

    with serve(models / "llama-f32", "one") as server:
        first, _ = answer(server)
        again, cached = answer(server)
        assert again == first and cached >= PROMPT // 2
        update(server, other_weights)
        other, cached = answer(server)
        assert cached == 0 and other != first
        epoch = server.group(0)["epoch"]
        server.kill(0)  # the restarted rank loads the same weights by another method
        server.wait(lambda s: s["groups"][0]["epoch"] > epoch and s["groups"][0]["state"] == "ready", "the next")
        again, cached = answer(server)
        assert again == other and cached >= PROMPT // 2
        update(server, models / "llama-f32")
        again, cached = answer(server)
        assert again == first and cached >= PROMPT // 2
    with serve(other_weights, "two") as server:
        again, cached = answer(server)
        assert again == other and cached >= PROMPT // 2
