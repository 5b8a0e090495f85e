"""Hangs in native code, with or without the GIL, which last until the test ends them."""

from __future__ import annotations

import ctypes
import os
import select
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kevlar_testing.waiting import eventually
from sglang_kevlar.runtime.processes.linux import read_stat


def hang_if_planted(directory: Path) -> None:
    """Raises InterruptedError if a signal handler has run meanwhile."""
    for name, library in (("sleeps", ctypes.CDLL), ("holds_gil", ctypes.PyDLL)):
        if (fifo := directory / f"{os.getpid()}.{name}").exists():
            fd = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
            poll, request = library(None).poll, ctypes.create_string_buffer(struct.pack("ihh", fd, select.POLLIN, 0))
            fifo.unlink()
            ready = poll(request, 1, -1)  # the hang
            os.close(fd)
            if ready != 1:
                raise InterruptedError("a signal has interrupted the system call")


def place_of_hang() -> str:
    """As a hang report gives it."""
    lines = Path(__file__).read_text().splitlines()
    number = next(number for number, line in enumerate(lines, 1) if line.endswith("# the hang"))
    return f"{__file__}:{number} in hang_if_planted"


@contextmanager
def hung(directory: Path, pid: int, holds_gil: bool = False) -> Iterator[None]:
    """The process hangs from its next `hang_if_planted` until the end of the block, which begins with the hang."""
    fifo, draft = directory / f"{pid}.{'holds_gil' if holds_gil else 'sleeps'}", directory / f"{pid}.draft"
    os.mkfifo(draft)
    with open(draft, "r+b", buffering=0) as file:
        draft.rename(fifo)
        try:
            eventually(lambda: not fifo.exists() and read_stat(pid).state == "S", 60)
            yield
        finally:
            file.write(b"1")


def install() -> None:
    """In SGLang: before a rank's decode step, and before the detokenizer handles a batch."""
    from sglang.srt.model_executor.model_runner import ModelRunner

    from sglang_kevlar.worker.streamed_text import TextDetokenizer

    forward, detokenize = ModelRunner.forward, TextDetokenizer.new_texts

    def forward_or_hang(runner, batch, *args, **options):
        if batch.forward_mode.is_decode():
            hang_if_planted(Path(os.environ["KEVLAR_TEST_PLANTED"]))
        return forward(runner, batch, *args, **options)

    def detokenize_or_hang(detokenizer, *args):
        hang_if_planted(Path(os.environ["KEVLAR_TEST_PLANTED"]))
        return detokenize(detokenizer, *args)

    ModelRunner.forward = forward_or_hang
    TextDetokenizer.new_texts = detokenize_or_hang
