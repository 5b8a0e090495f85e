"""A pytest plugin that lets test files with equal flags share one server.

A file sets ``SERVER_FLAGS``, and takes the fixture `shared_server`. Files with equal flags run one after the other,
and the last one stops the server, so no server idles beside other tests. Each file finds all groups ready and their
caches empty, and must leave the weights and adapters as it found them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import flush


class _Slot:
    def __init__(self) -> None:
        self.server: Server | None = None
        self.stack = contextlib.ExitStack()
        #: whether the next test of this process has the same flags as the current one
        self.is_wanted_next = False

    def clear(self) -> None:
        self.server = None
        self.stack.close()


_SLOT = pytest.StashKey[_Slot]()


def is_running(config: pytest.Config) -> bool:
    return _SLOT in config.stash and config.stash[_SLOT].server is not None


def _flags(item: pytest.Item | None) -> tuple[str, ...] | None:
    return getattr(getattr(item, "module", None), "SERVER_FLAGS", None)


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_SLOT] = _Slot()
    config.add_cleanup(config.stash[_SLOT].clear)  # after an interruption


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    first: dict[object, int] = {}
    positions = {item: first.setdefault(_flags(item) or item, number) for number, item in enumerate(items)}
    items.sort(key=positions.__getitem__)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    item.config.stash[_SLOT].is_wanted_next = _flags(item) is not None and _flags(item) == _flags(nextitem)


@pytest.fixture(scope="module", autouse=True)
def _stop_unwanted_server(request: pytest.FixtureRequest, no_leftovers_in_shared_memory: None) -> Iterator[None]:
    """Also after a file whose selected tests have not used the server, and before the check for leftovers."""
    yield
    if not (slot := request.config.stash[_SLOT]).is_wanted_next:
        slot.clear()


@pytest.fixture(scope="module")
def shared_server(request: pytest.FixtureRequest, models: Path, tmp_path_factory: pytest.TempPathFactory) -> Server:
    """Two groups of the tiny Llama, with the file's ``SERVER_FLAGS``."""
    slot = request.config.stash[_SLOT]
    if slot.server is None:
        log = tmp_path_factory.mktemp("shared") / "log"
        server = Server(models / "llama-f32", log, *request.module.SERVER_FLAGS)
        slot.server = slot.stack.enter_context(server)
    else:
        slot.server.wait_ready()
        slot.server.wait_idle()
        flush(slot.server)
    return slot.server
