"""Has the scheduler of an epoch that is made ahead compute a few requests, so that its first real ones are not slow.

The first passes of a process take several times as long as later ones. Another epoch uses the KV pool meanwhile. So all
KV of these requests is written to the first slot, which SGLang gives to no request.
"""

from __future__ import annotations

import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.environ import envs
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.worker.kv_pools import is_plain_pool
from sglang_kevlar.worker.poison_bisect import Trial, TrialOverError, forget_requests, in_silence, made_up_request

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

#: Prompts of each try, in tokens. In the second one, the first tokens are in the radix tree.
_PROMPTS = (4, 6)
_REQUESTS = 2
#: seconds that a try may take; a pass is not cut
_LONGEST = 10.0


def warm_up(scheduler: Scheduler, loop: Callable[[], None]) -> None:
    """``loop``: upstream's, which calls `KevlarScheduler.ingest_requests` in each turn."""
    parallel = get_parallel()
    # Ranks of a pipeline, and of data-parallel attention, do not compute the same requests at the same time. Other
    # pools have more than slots, and drafts are written elsewhere, too.
    alike = parallel.pp_size == 1 and parallel.attn_dp_size == 1
    plain = is_plain_pool(scheduler.token_to_kv_pool_allocator.get_kvcache()) and scheduler.spec_algorithm.is_none()
    if not (alike and plain and scheduler.is_generation):
        return
    if scheduler.device == "cuda":
        torch.cuda.synchronize()  # passes run in a stream that does not wait for how the scheduler was made
    reporter = scheduler.metrics_reporter
    said = reporter.is_stats_logging_rank, reporter.current_scheduler_metrics_enabled
    reporter.is_stats_logging_rank = reporter.current_scheduler_metrics_enabled = False
    # A request that has the first slot for all its tokens would be taken for a leak.
    unchecked = envs.SGLANG_ENABLE_STRICT_MEM_CHECK_DURING_BUSY.override(0)
    try:
        with unchecked, in_silence(scheduler), _in_first_slot(scheduler.token_to_kv_pool_allocator):
            for tokens in _PROMPTS:
                _run([_request(number, tokens) for number in range(_REQUESTS)], scheduler, loop)
        forget_requests(scheduler)
        scheduler.flush_cache(empty_cache=False)
    finally:
        reporter.is_stats_logging_rank, reporter.current_scheduler_metrics_enabled = said


def _request(number: int, tokens: int) -> Any:
    prompt = array("q", range(2 + number, 2 + number + tokens))
    return made_up_request(TokenizedGenerateReqInput, f"first pass {number}", prompt)


def _run(messages: Sequence[Any], scheduler: Scheduler, loop: Callable[[], None]) -> None:
    scheduler.trial = Trial(messages, time.monotonic() + _LONGEST)
    try:
        loop()
    except TrialOverError:
        pass
    finally:
        scheduler.trial = None


@contextmanager
def _in_first_slot(allocator: Any) -> Iterator[None]:
    def alloc(size: int, **_: Any) -> torch.Tensor:
        return torch.zeros(size, dtype=torch.int64, device=allocator.device)

    def alloc_extend(*args: Any, **options: Any) -> torch.Tensor:
        return alloc(options.get("extend_num_tokens") or args[-1])

    def alloc_decode(seq_lens: torch.Tensor, *_: Any, **__: Any) -> torch.Tensor:
        return alloc(len(seq_lens))

    stand_ins = {"alloc": alloc, "alloc_extend": alloc_extend, "alloc_decode": alloc_decode}
    vars(allocator).update(stand_ins)
    try:
        yield
    finally:
        for name in stand_ins:
            delattr(allocator, name)
