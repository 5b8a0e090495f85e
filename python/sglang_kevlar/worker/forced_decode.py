"""Forced decode: recomputes the KV of the last delivered tokens by decoding them again.

After a failover, the new group usually has the KV of all but the last few tokens of a request. A prefill could compute
the rest, but prefill and decode round differently: in bf16, about one stream in ten would then diverge from the
failure-free output (benchmark/shadow_rounding.py). So the request resumes where its KV ends, and decodes the
missing tokens as ordinary steps of the batch. In each step, the sampled token is replaced on the device by the
delivered token, before anything reads it. The client does not get these tokens a second time.

The token to force depends only on the position, so retractions and chunked prefills need no special care.
"""

from __future__ import annotations

import weakref
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from sglang.srt.managers.scheduler_components.output_streamer import SchedulerOutputStreamer
from sglang.srt.mem_cache.radix_cache import RadixKey

from sglang_kevlar.upstream.adapter import kv_api, scheduler_api
from sglang_kevlar.upstream.sampling_guard import unmarked_tokens

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req, ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

#: If more tokens lack KV, they are prefilled: one decode step for each would stall the stream for too long.
MAX_FORCED_TOKENS = 32


def is_useful(scheduler: Scheduler) -> bool:
    # In float32, prefill and decode lead to the same tokens, and a prefill is faster.
    if scheduler.model_config.dtype == torch.float32 or not scheduler.spec_algorithm.is_none():
        return False
    # A model with n-gram embeddings reads the sampled tokens, not their replacements.
    return kv_api.has_radix_core(scheduler) and not scheduler.use_ngram_embedding


def tokens_to_keep(req: Req, scheduler: Scheduler) -> int | None:
    """How many delivered tokens ``req`` keeps, so that it decodes the others again. None: prefill all that lack KV."""
    if not is_useful(scheduler) or not kv_api.is_keyed_by_tokens(req):
        return None
    tokens = array("q", req.origin_input_ids) + req.output_ids
    key = RadixKey(tokens, req.extra_key, cache_salt=req.cache_salt)
    cached, _, _ = scheduler.tree_cache.tree_core.match_full_device_prefix(key)
    return first_forced_position(req, cached)


def first_forced_position(req: Req, with_kv: int) -> int | None:
    """The position in the output of the first token to force, or None if a prefill is better.

    ``with_kv``: the length of the prefix of prompt and output that the radix tree has KV for.
    """
    keep = with_kv + 1 - len(req.origin_input_ids)
    return keep if 0 < keep < len(req.output_ids) <= keep + MAX_FORCED_TOKENS else None


class ForcedDecode:
    """Replaces sampled tokens on one rank. All ranks of a group have the same requests, and so force the same
    tokens."""

    def __init__(self, model_worker: Any) -> None:
        self._worker = model_worker
        self._forced: weakref.WeakSet[Req] = weakref.WeakSet()
        #: False if no request has tokens to force. A step then needs neither `in_step` nor `check`.
        self.is_active = False

    def begin(self, req: Req, keep: int) -> None:
        """Truncate the output of ``req`` to ``keep`` tokens, and force the others. Call this before it is queued."""
        req.kevlar_delivered = req.output_ids
        req.output_ids = req.output_ids[:keep]
        self._forced.add(req)
        self.is_active = True

    @contextmanager
    def in_step(self, batch: ScheduleBatch) -> Iterator[None]:
        """Wraps a forward pass of ``batch``, in which delivered tokens replace the sampled ones."""
        if (known := self._known_tokens(batch)) is None:
            yield
            return
        forward = self._worker.forward_batch_generation

        def forward_and_force(*args: Any, **kwargs: Any) -> Any:
            result = forward(*args, **kwargs)
            _force_tokens(result.next_token_ids, known)
            if (unmarked := unmarked_tokens(result)) is not None:
                _force_tokens(unmarked, known)
            return result

        self._worker.forward_batch_generation = forward_and_force
        try:
            with scheduler_api.before_tokens_are_counted(self._worker, lambda tokens: _force_tokens(tokens, known)):
                yield
        finally:
            self._worker.forward_batch_generation = forward

    def _known_tokens(self, batch: ScheduleBatch) -> torch.Tensor | None:
        """The rows to force, and their tokens: a host tensor of shape (2, n). The CUDA stream that uses the tensor
        copies it to the device."""
        rows, tokens = [], []
        for row, req in enumerate(batch.reqs):
            delivered = req.__dict__.get("kevlar_delivered")
            if delivered is not None:
                # The context has `seq_lens` tokens in this step, which gives the sampled token's position.
                position = int(batch.seq_lens_cpu[row]) - len(req.origin_input_ids)
                if 0 <= position < len(delivered):
                    rows.append(row)
                    tokens.append(delivered[position])
        if not rows:
            return None
        return torch.tensor([rows, tokens], pin_memory=torch.device(batch.device).type == "cuda")

    def check(self, batch: ScheduleBatch) -> None:
        """Call this after the result of ``batch`` is processed. Raises AssertionError if a token was not forced."""
        for req in batch.reqs:
            delivered = req.__dict__.get("kevlar_delivered")
            if delivered is None:
                continue
            last = len(req.output_ids) - 1
            if last < len(delivered):
                assert req.output_ids[last] == delivered[last], f"request {req.rid}: token {last} was changed"
            else:
                self._end(req)
            if req.finished():
                self._end(req)
        self.is_active = bool(self._forced)

    def _end(self, req: Req) -> None:
        req.__dict__.pop("kevlar_delivered", None)
        self._forced.discard(req)


def _force_tokens(sampled: torch.Tensor | None, known: torch.Tensor) -> None:
    """Replace tokens, on the CUDA stream that samples them. ``sampled`` is None before the last pipeline stage."""
    if sampled is None:
        return
    rows, tokens = known.to(sampled.device, non_blocking=True)
    sampled[rows] = tokens.to(sampled.dtype)


class ForcedOutputStreamer(SchedulerOutputStreamer):  # type: ignore[misc]
    """SGLang's output streamer, which sends nothing for a request while its delivered tokens are decoded again."""

    forced: ForcedDecode | None = None

    def stream_output(self, reqs: list[Req], return_logprob: bool, skip_req: Req | None = None) -> None:
        if reqs and self.forced is not None and self.forced.is_active:
            reqs = [req for req in reqs if not _suppress_forced_output(req)]
            if not reqs:
                return
        SchedulerOutputStreamer.stream_output(self, reqs, return_logprob, skip_req)


def _suppress_forced_output(req: Req) -> bool:
    delivered: array[int] | None = req.__dict__.get("kevlar_delivered")
    if delivered is None or len(req.output_ids) > len(delivered):
        return False
    if req.sampling_mask_rows is not None:
        req.sampling_mask_rows.take()  # otherwise they would be sent with the next new token
    if req.finished():
        # The request was aborted during forced decode. Its usage must count all delivered tokens.
        req.output_ids = delivered
        req.finished_len = len(delivered)
        return False
    return True
