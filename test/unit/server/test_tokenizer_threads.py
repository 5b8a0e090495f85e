"""Tokenizer threads: sharing a tokenizer with the event loop, slow tokenizers, errors and context variables."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.event_loops import run_with_io
from sglang_cpu import torchvision_shim
from sglang_kevlar.server import thread_pools, tokenizer_threads
from sglang_kevlar.server.tokenizer_threads import ThreadLocalTokenizer, TokenizerThreads, finished

pytestmark = pytest.mark.gate

torchvision_shim.install()

TEXT = "Some words, and the number 1984. " * 3000


@pytest.fixture
def tokenizer(models: Path) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(models / "llama-f32")


class Manager:
    tokenizer = ThreadLocalTokenizer()

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer

    def encode(self, text: str, **kwargs: Any) -> Any:
        return self.tokenizer(text, **kwargs)["input_ids"]


def run(threads: TokenizerThreads, test: Any) -> None:
    async def main() -> None:
        async with asyncio.timeout(60):
            await test()

    try:
        run_with_io(main())
    finally:
        threads.close()


@pytest.mark.parametrize("changing", [False, True])
def test_loop_and_threads_share_a_tokenizer_with_truncation_and_padding(tokenizer: Any, changing: bool) -> None:
    """SGLang disables these settings at the first text, which fails while a thread holds the Rust object."""
    expected = tokenizer(TEXT)["input_ids"]
    tokenizer.backend_tokenizer.enable_truncation(10)
    tokenizer.backend_tokenizer.enable_padding(length=20)
    threads = TokenizerThreads(tokenizer, settings_change=changing)
    manager = Manager(tokenizer)

    async def test() -> None:
        long = [asyncio.create_task(threads.run(manager.encode, TEXT * 3, characters=1)) for _ in range(8)]
        short = 0
        while not all(task.done() for task in long):
            # Processors of multimodal models pad.
            padded = {"padding": "max_length", "max_length": 9} if changing else {}
            assert manager.encode("Some words", **padded)[:2] == expected[:2]
            short += 1
            await asyncio.sleep(0)
        assert short > 8
        assert await threads.run(manager.encode, TEXT, characters=1) == expected
        assert {len(await task) for task in long} == {len(tokenizer(TEXT * 3)["input_ids"])}

    run(threads, test)


def test_a_thread_sees_sglangs_later_changes_to_the_tokenizer(tokenizer: Any) -> None:
    threads = TokenizerThreads(tokenizer)
    manager = Manager(tokenizer)
    tokenizer.chat_template = "{{ messages[0].content }}!"

    async def test() -> None:
        messages = [{"role": "user", "content": TEXT}]
        render = manager.tokenizer.apply_chat_template
        assert await threads.run(
            lambda: manager.tokenizer.apply_chat_template(messages, tokenize=False), characters=1
        ) == render(messages, tokenize=False)

    run(threads, test)


def test_a_slow_tokenizer_does_not_block_the_event_loop() -> None:
    """A slow tokenizer is Python code that holds the GIL, but the event loop still gets to run."""
    began, turned = threading.Event(), threading.Event()

    class Slow:
        def __call__(self, text: str) -> dict[str, list[int]]:
            ids: list[int] = []
            while not turned.is_set():
                ids = [ord(character) for character in text]
                began.set()
            return {"input_ids": ids}

    threads = TokenizerThreads(Slow())
    manager = Manager(Slow())

    async def test() -> None:
        task = asyncio.create_task(threads.run(manager.encode, TEXT, characters=1))
        while not began.is_set():
            await asyncio.sleep(0.001)
        for _ in range(20):
            await asyncio.sleep(0.001)
        turned.set()
        assert len(await task) == len(TEXT)

    run(threads, test)


def test_context_variables_and_errors_cross_the_thread_boundary() -> None:
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable")
    threads = TokenizerThreads(None)

    def fail() -> None:
        raise ValueError(variable.get())

    async def waits() -> None:
        await asyncio.sleep(0)

    async def test() -> None:
        variable.set("of the caller")
        with pytest.raises(ValueError, match="of the caller"):
            await threads.run(fail, characters=1)
        with pytest.raises(RuntimeError, match="suspended, so it cannot run in a thread"):
            await threads.run(finished, waits, characters=1)

    run(threads, test)


def test_a_cancelled_callers_capacity_is_freed_when_its_text_is_done(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sglang_kevlar.server.tokenizer_threads.MAX_PENDING_CHARS", 10)
    threads = TokenizerThreads(None)
    begun, end = threading.Event(), threading.Event()

    def work() -> None:
        begun.set()
        assert end.wait(20)

    async def test() -> None:
        task = asyncio.create_task(threads.run(work, characters=100))  # a lone text is accepted at any length
        while not begun.is_set():
            await asyncio.sleep(0.001)
        task.cancel()
        await asyncio.wait([task])
        with pytest.raises(Exception, match="busy with long texts"):
            await threads.run(int, characters=1)
        end.set()
        while threads._characters:
            await asyncio.sleep(0.001)
        assert await threads.run(int, characters=1) == 0

    run(threads, test)


def test_texts_that_never_return_hold_neither_the_threads_nor_their_capacity(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokenizer_threads, "MAX_PENDING_CHARS", tokenizer_threads.THREADS)
    monkeypatch.setattr(thread_pools, "STUCK_AFTER_S", 0.02)
    threads, returns = TokenizerThreads(None), threading.Event()

    async def test() -> None:
        stuck = [asyncio.create_task(threads.run(returns.wait, characters=1)) for _ in range(tokenizer_threads.THREADS)]
        await asyncio.sleep(0)
        while threads._characters:
            await asyncio.sleep(0.001)
        assert await threads.run(int, "7", characters=1) == 7
        returns.set()
        assert all(await asyncio.gather(*stuck)) and threads._characters == 0

    try:
        run(threads, test)
    finally:
        returns.set()


def test_prompt_segments_are_encoded_in_a_thread(tokenizer: Any) -> None:
    from sglang.srt.entrypoints.openai.parallel_prompt_encode import _segment_encoder_for, encode_prompt_segments

    manager, threads = Manager(tokenizer), TokenizerThreads(tokenizer)
    segments, options = [TEXT, tokenizer.eos_token, "More words."], {"add_special_tokens": False}

    def encode() -> Any:
        assert _segment_encoder_for(manager.tokenizer) is not None
        return encode_prompt_segments(manager.tokenizer, segments, options)

    async def test() -> None:
        assert await threads.run(encode, characters=len(TEXT)) == tokenizer.encode("".join(segments), **options)

    run(threads, test)
