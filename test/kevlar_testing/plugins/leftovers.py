"""A pytest plugin that keeps what one test leaves behind from the next.

Each pytest process has a private /dev/shm, and a test file that leaves files there fails. The environment variables are
restored after each test.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from kevlar_testing import shared_memory
from kevlar_testing.plugins import shared_servers
from kevlar_testing.waiting import gone

#: A launcher's janitor removes the files of a killed server just after that server's processes have exited.
CLEANUP_TIMEOUT_S = 10.0
_EARLIER = pytest.StashKey[set[str]]()


@pytest.hookimpl(tryfirst=True)
def pytest_configure() -> None:
    shared_memory.isolate()


def pytest_report_header() -> str:
    if shared_memory.isolate():
        return "/dev/shm: private, and checked for leftovers"
    return "/dev/shm: not checked for leftovers, because a private one needs root"


@pytest.fixture(scope="module", autouse=True)
def no_leftovers_in_shared_memory(pytestconfig: pytest.Config) -> Iterator[None]:
    """Set up before the module's own fixtures, so the check follows their teardown. Files that share a server are
    checked together."""
    if not shared_servers.is_running(pytestconfig):
        pytestconfig.stash[_EARLIER] = shared_memory.leftovers()
    yield
    if shared_memory.isolate() and not shared_servers.is_running(pytestconfig):
        earlier = pytestconfig.stash[_EARLIER]
        gone(lambda: sorted(f"/dev/shm/{name}" for name in shared_memory.leftovers() - earlier), CLEANUP_TIMEOUT_S)


@pytest.fixture(autouse=True)
def restored_environment() -> Iterator[None]:
    """A launcher's code sets variables for its children. Called from a test, it would set them for the processes of all
    later tests. What a fixture of a wider scope sets is kept, because that fixture is set up first."""
    environment, before = os.environ, dict(os.environ)
    yield
    # Not `patch.dict`, which empties the environment for a moment while threads may start processes.
    for name in environment.keys() - before.keys():
        del environment[name]
    environment.update(before.items() - environment.items())
