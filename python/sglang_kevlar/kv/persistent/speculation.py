"""Speculative decoding with the persistent KV cache.

A verification pass writes KV for all draft tokens, and only that of the accepted tokens is kept. The draft model's KV
uses the same slots, so it is persisted and copied with them, and drafts are as good after a migration as before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch

from sglang_kevlar.worker.kv_pools import is_plain_pool

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

#: The algorithms for which it is known what KV their passes write.
_KNOWN = ("EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM")


def is_known(args: ServerArgs) -> bool:
    algorithm = args.speculative_algorithm
    return algorithm is None or (algorithm.upper() in _KNOWN and not args.enable_multi_layer_eagle)


def draft_pool(scheduler: Scheduler) -> Any:
    """None without a draft model."""
    algorithm = scheduler.spec_algorithm
    worker = None if algorithm.is_none() or algorithm.is_ngram() else scheduler.draft_worker.draft_worker
    return None if worker is None else worker.draft_runner.token_to_kv_pool


def buffers(scheduler: Scheduler, buffers_of: Callable[[Any], Iterable[torch.Tensor]]) -> list[torch.Tensor]:
    """The draft model's KV, if there is any."""
    pool = draft_pool(scheduler)
    return list(buffers_of(pool)) if is_plain_pool(pool) else []


def accepted(result: Any, extended: bool) -> list[list[int]]:
    """Each request's new tokens in a pass: the accepted draft tokens, and the target model's bonus token."""
    tokens: list[int] = result.next_token_ids.tolist()
    if extended:
        return [[token] for token in tokens]
    width = result.speculative_num_draft_tokens
    return [tokens[row * width : row * width + count] for row, count in enumerate(result.accept_lens.tolist())]
