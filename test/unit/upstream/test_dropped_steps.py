"""With --enable-unified-memory, a scheduler that drops its steps in flight can run again."""

from __future__ import annotations

from collections import deque
from types import SimpleNamespace

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.upstream.adapter import scheduler_api  # noqa: E402


@pytest.mark.parametrize("is_launch_interrupted", [False, True])
def test_the_pool_expects_no_result_of_a_dropped_step(is_launch_interrupted: bool) -> None:
    from sglang.srt.mem_cache.kv.alloc.forward_steps import ForwardSteps

    steps = ForwardSteps(bands=())
    for _ in range(2):
        steps.forward_launched()
        steps.forward_recorded(None)
    if is_launch_interrupted:
        steps.forward_launched()
    scheduler = SimpleNamespace(
        request_lists=dict,
        inflight_steps=deque(),
        enable_unified_memory=True,
        token_to_kv_pool_allocator=SimpleNamespace(forward_steps=steps),
    )
    scheduler_api.forget_all_requests(scheduler)
    launch = steps.forward_launched()
    steps.forward_recorded(None)
    steps.forward_processed(launch)
    assert not steps.in_flight()
