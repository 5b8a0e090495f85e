"""Lets a custom logit processor that raises an error end its own request only.

Upstream calls a processor once for all requests that have the same one. An error there would end the scheduler. Two
requests can also cause it together: upstream's own `DisallowedTokensLogitsProcessor` takes only one list of tokens.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

logger = logging.getLogger(__name__)

#: the last errors, by the hashes of their serialized processors
_errors: dict[int, str] = {}
_KEPT = 100


def refuse_unreadable(req: Req) -> None:
    """End the request if its processor cannot be read. To be called before the request is queued."""
    if req.custom_logit_processor is None:
        return
    from sglang.srt.sampling.custom_logit_processor import CustomLogitProcessor

    try:
        CustomLogitProcessor.from_str(req.custom_logit_processor)
    except Exception as error:
        req.custom_logit_processor = None
        req.set_finish_with_abort(f"The custom_logit_processor cannot be read: {_told(error)}")


def error_of(req: Req) -> str | None:
    """Why the processor of a request has failed, if it has. That is told once."""
    return _errors.pop(hash(req.custom_logit_processor), None)


class GuardedProcessor:
    """Where upstream's processor raises an error, no token is possible (`upstream.sampling_guard`)."""

    def __init__(self, key: int, processor: Callable[..., torch.Tensor]) -> None:
        """``key``: the hash of the serialized processor."""
        self._key, self._processor = key, processor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._processor, name)  # SGLang asks a processor what it supports

    def __call__(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        if len(params) > 1:
            try:
                return self._process(logits.clone(), params)
            except Exception as error:
                logger.info("A custom logit processor runs for each request alone: %s", _told(error))
        rows = [self._process_alone(logits[row : row + 1], params[row : row + 1]) for row in range(len(params))]
        return torch.cat(rows)

    def _process_alone(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        try:
            return self._process(logits, params)
        except Exception as error:
            if len(_errors) >= _KEPT:
                _errors.clear()
            _errors[self._key] = _told(error)
            return torch.full_like(logits, float("-inf"))

    def _process(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        processed = self._processor(logits, params)
        if processed.shape != logits.shape:
            raise ValueError(f"it returned the shape {tuple(processed.shape)} for {tuple(logits.shape)}")
        return processed


def _told(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:300]
