"""Tokenizes long prompts in threads, because on the event loop they would stall all streams.

This module decides which texts are too long for the event loop or for the model. The threads are in
`server.tokenizer_threads`.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import fastapi

from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.preprocessing import PreprocessingTimeoutError
from sglang_kevlar.server.tokenizer_threads import LONG_TEXT_CHARS, TokenizerBusyError, TokenizerThreads, finished
from sglang_kevlar.upstream.adapter import frontend_api

#: Whether the text that is tokenized now is a whole prompt. Otherwise its length cannot be checked: the processor of a
#: multimodal model adds tokens to the text.
_is_whole_prompt: contextvars.ContextVar[bool] = contextvars.ContextVar("is_whole_prompt", default=False)
#: A prompt is rejected without tokenizing if it has more characters than this for each token of the context. The
#: longest tokens, which are whitespace, have 128.
MAX_CHARS_PER_TOKEN = 256


class LongPrompts:
    """Tokenizes texts for the tokenizer manager, and refuses those that cannot fit into the model's context."""

    def __init__(self, manager: Any) -> None:
        """``manager`` is the tokenizer manager, after SGLang's ``__init__``."""
        # The processor of a multimodal model uses the same tokenizer, and changes its padding.
        self.threads = TokenizerThreads(manager.tokenizer, settings_change=manager.processor is not None)
        self._manager = manager

    def begin(self, request: Any) -> None:
        """Call before tokenizing the request. Raises ValueError if its text is too long for the model.

        SGLang raises the same error, but only after tokenizing the whole text, which may take minutes and gigabytes.
        """
        whole = isinstance(request.text, str) and not request.contains_mm_input()
        _is_whole_prompt.set(whole)
        if whole and request.input_ids is None and request.input_embeds is None:
            self.check_length(len(request.text) // MAX_CHARS_PER_TOKEN, "at least ")

    async def tokenize(
        self,
        original: Callable[..., Coroutine[Any, Any, Any]],
        texts: Any,
        is_cross_encoder: bool,
        outcome: RequestOutcome | None,
    ) -> Any:
        """Call ``original``, SGLang's `_tokenize_texts`, in a thread if the texts are long."""
        characters = _characters(texts)
        # SGLang's batching of single texts (--enable-dynamic-batch-tokenizer) uses a thread already.
        batched = self._manager.async_dynamic_batch_tokenizer is not None and isinstance(texts, str)
        if characters < LONG_TEXT_CHARS or batched or self._manager.tokenizer is None:
            return await original(texts, is_cross_encoder)
        check = self.check_length if _is_whole_prompt.get() else None
        with thread_errors_as_http(outcome):
            return await self.threads.run(
                finished, original, texts, is_cross_encoder, characters=characters, check_length=check
            )

    def check_length(self, tokens: int, at_least: str = "") -> None:
        """Raise ValueError when a prompt is too long, with the message of SGLang's `_validate_one_request`."""
        if self._manager.allow_auto_truncate:
            return
        if refusal := frontend_api.why_too_long(self._manager, tokens, at_least):
            raise ValueError(refusal)


@contextlib.contextmanager
def thread_errors_as_http(outcome: RequestOutcome | None) -> Iterator[None]:
    """Turn the errors of `TokenizerThreads.run` into error responses, even when SGLang has begun a stream by then."""
    try:
        yield
    except TokenizerBusyError as full:
        if outcome is not None:
            outcome.fail(Failure(503, str(full), "queue_full", RETRY_AFTER_S))
        raise fastapi.HTTPException(503, str(full), {"Retry-After": str(RETRY_AFTER_S)}) from full
    except PreprocessingTimeoutError as late:
        if outcome is not None:
            outcome.fail(late.failure)
        raise fastapi.HTTPException(late.failure.status, str(late)) from late


def _characters(texts: Any) -> int:
    """Length of a text, or of all texts in a list of texts or of pairs of texts."""
    return len(texts) if isinstance(texts, str) else sum(map(_characters, texts or ()))
