"""The real tokenizer manager and multimodal processor, with threads of SGLang's that never return."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from kevlar_testing.e2e.images import IMAGE, png, url_of
from kevlar_testing.fakes.tokenizer_manager import Client, manager_of, run, until
from sglang_kevlar.server import thread_pools

pytestmark = pytest.mark.slow


def test_an_image_is_preprocessed_although_all_threads_are_stuck(
    models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(thread_pools, "STUCK_AFTER_S", 0.1)
    manager, returns = manager_of(models / "vision-f32", tmp_path), threading.Event()
    pools = list(thread_pools.pools_of(manager.mm_processor))
    assert manager.mm_processor.io_executor in pools

    async def test() -> None:
        for pool in pools:
            for _ in range(pool._max_workers):
                pool.submit(returns.wait)
        client = Client(manager, text=f"{IMAGE}What is it?", image_data=url_of(png(56, 56)))
        await until(lambda: manager.failover.dispatcher.in_flight or client.task.done())
        assert not client.task.done(), client.task
        await client.leave()

    try:
        run(manager, test)
    finally:
        returns.set()
