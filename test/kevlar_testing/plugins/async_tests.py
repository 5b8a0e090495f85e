"""A pytest plugin that runs ``async def`` tests in virtual time, or with the marker ``io`` on an `IoLoop`."""

from __future__ import annotations

import inspect
from collections.abc import Generator
from unittest.mock import patch

import pytest

from kevlar_testing.event_loops import run_virtual, run_with_io


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "io: an async test with sockets or threads, for which virtual time cannot wait")


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return (yield)
    run = run_with_io if pyfuncitem.get_closest_marker("io") else run_virtual
    with patch.object(pyfuncitem, "_obj", lambda **fixtures: run(test(**fixtures))):
        return (yield)
