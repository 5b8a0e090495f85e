"""Threads that tokenize long texts, so that the event loop keeps streaming tokens to clients.

A fast (Rust) tokenizer releases the GIL while it works. A slow (Python) tokenizer does not: the event loop then gets
the GIL only every 5 ms (`sys.getswitchinterval()`), and streams slow down but do not stall.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import functools
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

from tokenizers import Tokenizer
from transformers import PreTrainedTokenizerFast

from sglang_kevlar.server import preprocessing
from sglang_kevlar.server.thread_pools import replace_stuck_threads

Result = TypeVar("Result")

#: Texts with at least this many characters go to a thread. Shorter ones take up to 5 ms on the event loop, at 0.6 us a
#: character. A thread costs 0.1 to 0.2 ms, plus up to 5 ms of waiting for the GIL while the loop is busy.
LONG_TEXT_CHARS = 8192

#: How many long texts are tokenized at once. With several threads, a text need not wait for one very long text.
THREADS = 4

#: Limit on the characters that are queued or being tokenized. While the threads are idle, a text of any length is
#: accepted.
MAX_PENDING_CHARS = 64 << 20


class TokenizerBusyError(Exception):
    """The tokenizer threads are overloaded. The message goes to the client."""


class _InThread(threading.local):
    """Thread-local values for SGLang's code that runs in a tokenizer thread."""

    tokenizer: Any = None
    #: Called with the number of tokens, before a list of them is made. It raises ValueError when there are too many.
    check_length: Callable[[int], None] | None = None


_in_thread = _InThread()


class ThreadLocalTokenizer:
    """Descriptor for the tokenizer manager's ``tokenizer``. In a tokenizer thread it returns the thread-safe
    tokenizer."""

    def __get__(self, manager: Any, owner: type | None = None) -> Any:
        if manager is None:
            return self
        # No `or` here: the truth value of a tokenizer is its length, which it finds by counting its whole vocabulary.
        return vars(manager).get("tokenizer") if _in_thread.tokenizer is None else _in_thread.tokenizer

    def __set__(self, manager: Any, tokenizer: Any) -> None:
        vars(manager)["tokenizer"] = tokenizer


class _IdsOnly:
    """Wraps the Rust object of a fast tokenizer, so that it returns token ids without character offsets.

    The offsets are unused here. They double the time to tokenize, and freeing them holds the GIL for a third of a
    second after a text of 4 MB.
    """

    def __init__(self, backend: Any) -> None:
        vars(self)["_backend"] = backend

    @classmethod
    def from_str(cls, json: str) -> _IdsOnly:
        """SGLang copies the Rust object through its class."""
        return cls(Tokenizer.from_str(json))

    def encode_batch(self, texts: list[Any], *args: Any, **kwargs: Any) -> list[Any]:
        encodings: list[Any] = self._backend.encode_batch_fast(texts, *args, **kwargs)
        if _in_thread.check_length is not None:
            # The texts of a batch belong to one prompt here: SGLang tokenizes a long prompt in parts.
            _in_thread.check_length(sum(map(len, encodings)))
        return encodings

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._backend, name, value)


class TokenizerThreads:
    """Runs SGLang functions in threads, where they see a thread-safe tokenizer."""

    def __init__(self, tokenizer: Any, *, settings_change: bool = False) -> None:
        """``settings_change`` says that other code uses the same tokenizer, and changes its padding or truncation."""
        self._pool = ThreadPoolExecutor(THREADS, "text")
        replace_stuck_threads(self._pool, on_stuck=self._release)
        self._lock = threading.Lock()
        #: the length of each text that counts for `MAX_PENDING_CHARS`, and their sum
        self._pending: dict[Future[Any], int] = {}
        self._characters = 0
        self._original = tokenizer
        self._tokenizer = tokenizer
        self._own: dict[str, Any] = {}
        if isinstance(tokenizer, PreTrainedTokenizerFast):
            # At its first text, the tokenizer turns off the truncation and padding of tokenizer.json. That would fail
            # ("Already borrowed") while a thread uses the Rust object, so the first text is tokenized here.
            tokenizer(["a"])
            backend = tokenizer.backend_tokenizer
            # With a large vocabulary, a copy takes a second. So it is made only if the processor of a multimodal model
            # changes the padding.
            self._own["_tokenizer"] = _IdsOnly(copy.deepcopy(backend) if settings_change else backend)
            self._own["model_input_names"] = ["input_ids"]
            self._tokenizer = copy.copy(tokenizer)

    async def run(
        self,
        function: Callable[..., Result],
        *args: Any,
        characters: int,
        check_length: Callable[[int], None] | None = None,
    ) -> Result:
        """Call ``function(*args)`` in a thread, with the context variables of the caller.

        Raises TokenizerBusyError and PreprocessingTimeoutError. If the caller is cancelled, a thread that has begun
        still finishes its work.
        """
        call = functools.partial(contextvars.copy_context().run, self._call, check_length, function, *args)
        with self._lock:
            if self._characters and self._characters + characters > MAX_PENDING_CHARS:
                raise TokenizerBusyError("the server is busy with long texts: try again later")
            future = self._pool.submit(call)
            self._pending[future] = characters
            self._characters += characters
        future.add_done_callback(self._release)
        try:
            async with preprocessing.deadline():
                return await asyncio.wrap_future(future)
        finally:
            del future  # its exception refers to this frame: a reference cycle that would retain the text

    def close(self) -> None:
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _call(self, check_length: Callable[[int], None] | None, function: Callable[..., Result], *args: Any) -> Result:
        # SGLang changes attributes of its tokenizer after the start (the chat template), so they are copied each
        # time.
        if self._own:
            vars(self._tokenizer).update({**vars(self._original), **self._own})
        _in_thread.tokenizer, _in_thread.check_length = self._tokenizer, check_length
        try:
            return function(*args)
        finally:
            _in_thread.tokenizer = _in_thread.check_length = None

    def _release(self, future: Future[Any]) -> None:
        """The text is done, or its thread is stuck. A text that was only slow is released twice."""
        with self._lock:
            self._characters -= self._pending.pop(future, 0)


def finished(function: Callable[..., Coroutine[Any, Any, Result]], *args: Any) -> Result:
    """Run an async function without an event loop, and return its result. Raises RuntimeError if it suspends."""
    coroutine = function(*args)
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    coroutine.close()
    raise RuntimeError(f"{function} suspended, so it cannot run in a thread without an event loop")
