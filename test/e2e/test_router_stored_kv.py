"""Unmodified SGLang servers that share a HiCache storage backend reuse a migrated request's prompt after SIGKILL.

On a CPU, `sglang_cpu` replaces HiCache's pinned memory and copy kernel. Keys, writes and prefetching are SGLang's own.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest

from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.conformance.features import Feature
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.worker_pool import TIMEOUT_S, WorkerPool

pytestmark = pytest.mark.slow

PROMPT_TOKENS, OUTPUT_TOKENS, PAGE_TOKENS = 16_000, 200, 64
#: the flags of "Reuse stored KV" in docs/guides/router.md
RECIPE = (
    *("--enable-hierarchical-cache", "--hicache-storage-backend", "file", "--page-size", str(PAGE_TOKENS)),
    *("--hicache-storage-prefetch-policy", "wait_complete", "--enable-cache-report"),
)
SMALL = ("--max-total-tokens", "32768", "--chunked-prefill-size", "2048", "--served-model-name", "m")
#: The worker is stopped before its kill, which the router must not take for a hang.
LONG_LEASE = ("--lease", "25")
#: With the storage emptied before the kill, the same test is its own control.
with_control = pytest.mark.parametrize("is_stored", [True, False], ids=["stored", "control"])


@pytest.fixture(scope="module")
def storage(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("kv")


@pytest.fixture(scope="module")
def pool(models: Path, storage: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WorkerPool]:
    env = {"SGLANG_HICACHE_FILE_BACKEND_STORAGE_DIR": str(storage)}
    with WorkerPool(models / "llama-f32", tmp_path_factory.mktemp("logs"), *RECIPE, *SMALL, env=env, usual=()) as pool:
        yield pool


def pages(storage: Path) -> set[Path]:
    return set(storage.rglob("*.bin"))


def kill_mid_stream(
    pool: WorkerPool, router: Server, storage: Path, request: Feature, prompt_tokens: int, is_stored: bool
) -> tuple[Answer, dict[str, Any]]:
    """Kill worker 0 once it has stored ``prompt_tokens``. Returns the response, and the failover in the status."""
    pool.wait_ready()
    for worker in pool.workers:
        worker.wait_ready()  # its warm-up has ended
    wanted = len(pages(storage)) + prompt_tokens // PAGE_TOKENS
    with pool.streams(0, [(router, request)], lambda got: got[0].events >= 8 and len(pages(storage)) >= wanted) as hits:
        if not is_stored:
            for page in pages(storage):
                page.unlink()
        pool.kill(0)
    (hit,) = hits
    assert hit.was_mid_stream and hit.final.done and not hit.final.error, hit.final
    failover = router.status()["failovers"][-1]
    assert (failover["kind"], failover["redirected"], failover["pending"]) == ("exit", 1, 0)
    shown = {name: failover[name] for name in ("restored_tokens", "recomputed_tokens", "stall_ms")}
    print(f"\n{hit.final.mode} mode, {request.endpoint}, stored: {is_stored}, {hit.at_kill.events} events: {shown}")
    return hit.final, failover


@with_control
@pytest.mark.parametrize("mode", ["relay", "token"])
def test_long_prompt_is_reused_after_a_kill_if_it_is_stored(
    pool: WorkerPool, storage: Path, mode: str, is_stored: bool
) -> None:
    prompt = random.Random(f"{mode} {is_stored}").choices(range(10, 500), k=PROMPT_TOKENS)
    params = {"temperature": 0, "max_new_tokens": OUTPUT_TOKENS, "ignore_eos": True}
    request = Feature("text", "/generate", {"input_ids": prompt, "sampling_params": params, "stream": True})
    # A forked router would inherit the multiprocess metrics of SGLang, which relay mode does not set up.
    with pool.router("--router-mode", mode, *LONG_LEASE, "--enable-metrics", cold=mode == "relay") as router:
        response, failover = kill_mid_stream(pool, router, storage, request, PROMPT_TOKENS, is_stored)
        metrics = httpx.get(f"{router.url}/metrics", follow_redirects=True).text
    reused, recomputed = failover["restored_tokens"], failover["recomputed_tokens"]
    assert response.mode == mode
    assert reused >= 0.95 * PROMPT_TOKENS if is_stored else reused == 0
    assert PROMPT_TOKENS < reused + recomputed < PROMPT_TOKENS + OUTPUT_TOKENS
    assert f"sglang_kevlar_restored_tokens_total {reused}.0" in metrics
    assert f"sglang_kevlar_recomputed_tokens_total {recomputed}.0" in metrics
    if is_stored:  # the salt keeps the baseline from using the same KV
        baseline = ask(pool.workers[1].url, "/generate", request.body | {"cache_salt": "baseline"}, TIMEOUT_S)
        assert response.choices[0].token_ids == baseline.choices[0].token_ids


@with_control
@pytest.mark.parametrize("path", ["/v1/completions", "/v1/chat/completions", "/v1/messages", "/v1/responses"])
def test_relay_mode_reports_reused_tokens_on_each_api(
    pool: WorkerPool, storage: Path, path: str, is_stored: bool
) -> None:
    text = " ".join(random.Random(f"{path} {is_stored}").choices(["def", "list", "sort", "of", "class"], k=2000))
    fields = {
        "/v1/completions": {"prompt": text, "max_tokens": OUTPUT_TOKENS},
        "/v1/responses": {"input": text, "max_output_tokens": OUTPUT_TOKENS},
    }.get(path, {"messages": [{"role": "user", "content": text}], "max_tokens": OUTPUT_TOKENS})
    request = Feature("text", path, {"model": "m", "temperature": 0, "stream": True} | fields)
    with pool.router("--router-mode", "relay", *LONG_LEASE) as router:
        tokens = httpx.post(f"{router.url}/v1/tokenize", json={"prompt": text}, timeout=TIMEOUT_S).json()["count"]
        _, failover = kill_mid_stream(pool, router, storage, request, tokens, is_stored)
    reused, recomputed = failover["restored_tokens"], failover["recomputed_tokens"]
    assert reused >= 0.95 * tokens if is_stored else reused == 0
    assert tokens < reused + recomputed < tokens + 2 * OUTPUT_TOKENS
