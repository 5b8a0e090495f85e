"""What speculative decoding changes for KV that outlives its rank.

A verification writes KV of all drafts, and only that of the accepted ones stays. The draft model's own KV has the same
slots, so it is kept and copied with them, and drafts are as good after a move as before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

import torch

from sglang_kevlar.kv.persistent.allocation import is_plain_pool

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.server_args import ServerArgs

#: Of other algorithms it is not known what their passes write.
_KNOWN = ("EAGLE", "EAGLE3", "NEXTN", "STANDALONE", "NGRAM")


def is_known(args: ServerArgs) -> bool:
    algorithm = args.speculative_algorithm
    return algorithm is None or (algorithm.upper() in _KNOWN and not args.enable_multi_layer_eagle)


def buffers(scheduler: Scheduler, buffers_of: Callable[[Any], Iterable[torch.Tensor]]) -> list[torch.Tensor]:
    """The draft model's KV, if there is any."""
    algorithm = scheduler.spec_algorithm
    worker = None if algorithm.is_none() or algorithm.is_ngram() else scheduler.draft_worker.draft_worker
    pool = None if worker is None else worker.draft_runner.token_to_kv_pool
    return list(buffers_of(pool)) if is_plain_pool(pool) else []


def accepted(result: Any, extended: bool) -> list[list[int]]:
    """The new tokens of each request of a pass: accepted drafts, and the one that the model has said behind them."""
    tokens: list[int] = result.next_token_ids.tolist()
    if extended:
        return [[token] for token in tokens]
    width = result.speculative_num_draft_tokens
    return [tokens[row * width : row * width + count] for row, count in enumerate(result.accept_lens.tolist())]
