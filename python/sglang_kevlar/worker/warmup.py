"""Warm-up: a warm standby runs a few synthetic requests, so that its first real requests are not slow.

The first forward passes of a process take several times as long as later ones. The serving epoch still uses the KV pool
meanwhile, so all KV of the warm-up is written to slot 0, which SGLang never allocates to a request.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import torch
from sglang.srt.environ import envs
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.core import clock
from sglang_kevlar.worker.kv_pools import is_plain_pool
from sglang_kevlar.worker.poison_bisect import (
    Trial,
    TrialOverError,
    forget_requests,
    outputs_discarded,
)
from sglang_kevlar.worker.synthetic import synthetic_request

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

#: The prompt length of each round. In the second round, the first tokens are a prefix cache hit.
_PROMPT_TOKENS = (4, 6)
_REQUESTS = 2
#: the time limit of a round; a forward pass is never interrupted
_ROUND_TIMEOUT_S = 10.0


def warm_up(scheduler: Scheduler, loop: Callable[[], None]) -> None:
    """``loop``: SGLang's event loop, which calls `KevlarScheduler.ingest_requests` in each iteration."""
    parallel = get_parallel()
    # With pipeline parallelism or DP attention, the ranks do not run the same requests at the same time. Hybrid pools
    # and draft models also write outside the slots.
    in_lockstep = parallel.pp_size == 1 and parallel.attn_dp_size == 1
    plain = is_plain_pool(scheduler.token_to_kv_pool_allocator.get_kvcache()) and scheduler.spec_algorithm.is_none()
    if not (in_lockstep and plain and scheduler.is_generation):
        return
    if scheduler.device == "cuda":
        torch.cuda.synchronize()  # the forward stream does not wait for the scheduler's construction
    # SGLang would report a leak for a request that uses slot 0 for all its tokens.
    unchecked = envs.SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_BUSY.override(0)
    reporter = scheduler.metrics_reporter
    with patch.multiple(reporter, is_stats_logging_rank=False, current_scheduler_metrics_enabled=False):
        with unchecked, outputs_discarded(scheduler), _in_first_slot(scheduler.token_to_kv_pool_allocator):
            for tokens in _PROMPT_TOKENS:
                _run([_request(number, tokens) for number in range(_REQUESTS)], scheduler, loop)
        forget_requests(scheduler)
        scheduler.flush_cache(empty_cache=False)


def _request(number: int, tokens: int) -> Any:
    prompt = array("q", range(2 + number, 2 + number + tokens))
    return synthetic_request(TokenizedGenerateReqInput, f"warm-up {number}", prompt)


def _run(messages: Sequence[Any], scheduler: Scheduler, loop: Callable[[], None]) -> None:
    scheduler.trial = Trial(messages, clock.monotonic() + _ROUND_TIMEOUT_S)
    try:
        loop()
    except TrialOverError:
        pass
    finally:
        scheduler.trial = None


def _in_first_slot(allocator: Any) -> AbstractContextManager[object]:
    def alloc(size: int, **_: Any) -> torch.Tensor:
        return torch.zeros(size, dtype=torch.int64, device=allocator.device)

    def alloc_extend(*args: Any, **options: Any) -> torch.Tensor:
        return alloc(options.get("extend_num_tokens") or args[-1])

    def alloc_decode(seq_lens: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        return alloc(len(seq_lens))

    return patch.multiple(allocator, alloc=alloc, alloc_extend=alloc_extend, alloc_decode=alloc_decode)
