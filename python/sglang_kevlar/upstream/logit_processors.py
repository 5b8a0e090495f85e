"""Confines an exception in a custom logit processor to the request that caused it.

SGLang calls a processor once for all requests that share it, and an exception there would crash the scheduler. Two
requests can also cause one together: SGLang's `DisallowedTokensLogitsProcessor` accepts only one list of tokens.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req

logger = logging.getLogger(__name__)

#: recent error messages, by the hash of the serialized processor
_errors: dict[int, str] = {}
_MAX_ERRORS = 100


def refuse_unreadable(req: Req) -> None:
    """Abort the request if its processor cannot be deserialized. Call this before the request is queued."""
    if req.custom_logit_processor is None:
        return
    from sglang.srt.sampling.custom_logit_processor import CustomLogitProcessor

    try:
        CustomLogitProcessor.from_str(req.custom_logit_processor)
    except Exception as error:
        req.custom_logit_processor = None
        req.set_finish_with_abort(f"The custom_logit_processor cannot be read: {_describe(error)}")


def error_of(req: Req) -> str | None:
    """Pop the error of the request's processor, if it has failed. Each error is returned only once."""
    return _errors.pop(hash(req.custom_logit_processor), None)


class GuardedProcessor:
    """Wraps a processor. If it raises for a request, all its tokens are masked, and `sampling_guard` aborts it."""

    def __init__(self, key: int, processor: Callable[..., torch.Tensor]) -> None:
        """``key``: the hash of the serialized processor."""
        self._key, self._processor = key, processor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._processor, name)  # SGLang asks a processor what it supports

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._processor)  # and of which class it is

    def __call__(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        if len(params) > 1:
            try:
                return self._process(logits.clone(), params)
            except Exception as error:
                logger.info(
                    "A custom logit processor failed on a batch; retrying each request separately: %s", _describe(error)
                )
        rows = [self._process_alone(logits[row : row + 1], params[row : row + 1]) for row in range(len(params))]
        return torch.cat(rows)

    def _process_alone(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        try:
            return self._process(logits, params)
        except Exception as error:
            if len(_errors) >= _MAX_ERRORS:
                _errors.clear()
            _errors[self._key] = _describe(error)
            return torch.full_like(logits, float("-inf"))

    def _process(self, logits: torch.Tensor, params: list[Any]) -> torch.Tensor:
        processed = self._processor(logits, params)
        if processed.shape != logits.shape:
            raise ValueError(f"the processor returned shape {tuple(processed.shape)} for {tuple(logits.shape)}")
        return processed


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}"[:300]
