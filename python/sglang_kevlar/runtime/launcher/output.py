"""Forwards the standard output and standard error of the server's processes, and copies them for --log-dir.

A frontend must never block on its log, or its clients would get no tokens. The reader may be a terminal that was paused
with Ctrl-S, or a program that hangs.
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
    """The non-blocking writer for this process's own ``fd``."""
    return PassThrough(fd)


class FrontendOutput:
    """Forwards the output of one frontend or gateway."""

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
        """Forward what is left in the pipes, and close them. Called when the process has exited."""
        for fd in list(self._pipes):
            while data := self._pipes[fd].read():
                write(self._selector, data, fd)
            self._close(fd)

    def _close(self, fd: int) -> None:
        pipe = self._pipes.pop(fd)
        self._selector.unregister(pipe.fileno())
        pipe.close()


def write(selector: selectors.BaseSelector, data: bytes, fd: int) -> None:
    """Write to this process's own ``fd``. What would block is written when ``fd`` becomes writable."""
    output = passing(fd)
    output.write(data)
    if output.waiting and output.fileno() not in selector.get_map():
        selector.register(output.fileno(), selectors.EVENT_WRITE, functools.partial(_flush, selector, output))


def _flush(selector: selectors.BaseSelector, output: PassThrough) -> None:
    output.flush()
    if not output.waiting:
        selector.unregister(output.fileno())


#: how long to wait for the last lines to reach the file
_FLUSH_TIMEOUT_S = 5.0


@contextmanager
def copied(directory: str | None) -> Iterator[None]:
    """Copy the output of this process and its children into a new file in ``directory``. None: copy nothing.

    Exits with status 2 and a message if the file cannot be created.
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
    # Own sessions, so that a signal to the whole server does not stop tee before the last lines are written. With -p,
    # tee continues when its output is no longer read.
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
                program.wait(_FLUSH_TIMEOUT_S)


def log(text: str) -> None:
    """Write a log line. Never blocks or fails, even if the log is not being read or its disk is full."""
    passing(2).write(f"[{time.strftime('%Y-%m-%d %H:%M:%S')} kevlar] {text}\n".encode())
