"""Passes on what the server's processes write to standard output and standard error, and copies it for --log-dir.

A frontend never waits for that. Its clients would get no tokens while it waits for somebody to read its log: for a
terminal that was told to stop by Ctrl-S, or for a program that hangs.
"""

from __future__ import annotations

import functools
import os
import selectors
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from sglang_kevlar.config import cli
from sglang_kevlar.runtime.processes.process import Child
from sglang_kevlar.runtime.supervisor.stderr import MemberStderr, PassThrough


@functools.cache
def passing(fd: int) -> PassThrough:
    """What this process writes to its own ``fd`` with."""
    return PassThrough(fd)


class FrontendOutput:
    """Of one process."""

    def __init__(self, selector: selectors.BaseSelector, start: Callable[[int, int], Child]) -> None:
        """``start`` starts the process with these descriptors for its standard output and standard error."""
        self._selector = selector
        self._pipes = {fd: MemberStderr() for fd in (1, 2)}
        pipes = list(self._pipes.values())
        for fd, pipe in self._pipes.items():
            selector.register(pipe.fileno(), selectors.EVENT_READ, functools.partial(self._on_output, fd))
        try:
            self.child = start(*(pipe.writer for pipe in pipes))
        except OSError:
            self.end()
            raise
        finally:
            for pipe in pipes:
                pipe.close_writer()

    def _on_output(self, fd: int) -> None:
        data = self._pipes[fd].read()
        if data is None:
            self._close(fd)
        elif data:
            write(self._selector, data, fd)

    def end(self) -> None:
        """The process has ended. What it has written last may still be in its pipes."""
        for fd in list(self._pipes):
            while data := self._pipes[fd].read():
                write(self._selector, data, fd)
            self._close(fd)

    def _close(self, fd: int) -> None:
        pipe = self._pipes.pop(fd)
        self._selector.unregister(pipe.fileno())
        pipe.close()


def write(selector: selectors.BaseSelector, data: bytes, fd: int) -> None:
    """Write to this process's own ``fd``, later if it takes nothing now."""
    output = passing(fd)
    output.write(data)
    if output.waiting and output.fileno() not in selector.get_map():
        selector.register(output.fileno(), selectors.EVENT_WRITE, functools.partial(_go_on, selector, output))


def _go_on(selector: selectors.BaseSelector, output: PassThrough) -> None:
    output.flush()
    if not output.waiting:
        selector.unregister(output.fileno())


#: seconds for the last lines to reach the file
_LAST_LINES = 5.0


@contextmanager
def copied(directory: str | None) -> Iterator[None]:
    """Copy what this process and its children write from now on into a new file there. None: copy nothing.

    Exits with 2 and a message if no file can be made.
    """
    if directory is None:
        yield
        return
    path = os.path.join(directory, time.strftime("sglang-kevlar.%Y-%m-%d.%H%M%S.log"))
    try:
        os.makedirs(directory, exist_ok=True)
        open(path, "a", encoding="utf-8").close()
    except OSError as error:
        cli.refuse(f"argument --log-dir: {error}")
    before = {fd: os.dup(fd) for fd in (1, 2)}
    # A signal for the whole server must not end these programs before the others have written their last lines. With
    # -p they go on when nobody reads their output any more.
    copying = [
        subprocess.Popen(["tee", "-a", "-p", path], stdin=subprocess.PIPE, stdout=fd, stderr=fd, start_new_session=True)
        for fd in (1, 2)
    ]
    for fd, program in zip((1, 2), copying, strict=True):
        assert program.stdin is not None
        os.dup2(program.stdin.fileno(), fd)
        program.stdin.close()
    passing.cache_clear()
    try:
        yield
    finally:
        passing.cache_clear()
        for fd, original in before.items():
            os.dup2(original, fd)
            os.close(original)
        for program in copying:
            with suppress(subprocess.TimeoutExpired):
                program.wait(_LAST_LINES)
