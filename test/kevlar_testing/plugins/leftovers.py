"""A pytest plugin that gives each pytest process a private /dev/shm, and fails a test file that leaves files there."""

from __future__ import annotations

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
