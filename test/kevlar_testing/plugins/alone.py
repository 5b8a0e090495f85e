"""A pytest plugin that runs no other test beside a test with the marker ``alone``, such as one that starves the CPU.

The workers of pytest-xdist share a readers-writer lock, of which such a test is the writer.
"""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "alone: starves the CPU, so no other test runs beside it")


@contextlib.contextmanager
def _locked(path: Path, mode: int) -> Iterator[None]:
    with path.open("w") as file:
        fcntl.flock(file, mode)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough: a fork of the test may have the file open


# The outermost wrapper, so that the wait does not count against the test's timeout.
@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not hasattr(item.config, "workerinput"):
        return (yield)
    shared = Path(item.config.option.basetemp).parent
    mode = fcntl.LOCK_EX if item.get_closest_marker("alone") else fcntl.LOCK_SH
    with contextlib.ExitStack() as locks:
        # A waiting writer holds the turnstile, so that readers cannot overtake it.
        with _locked(shared / "turnstile.lock", fcntl.LOCK_EX):
            locks.enter_context(_locked(shared / "running.lock", mode))
        return (yield)
