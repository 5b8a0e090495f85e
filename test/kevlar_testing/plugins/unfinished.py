"""A pytest plugin that names the tests which were running when a run was interrupted, as at CI's deadline."""

from __future__ import annotations

import time

import pytest


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the controller of pytest-xdist sees every test
        config.pluginmanager.register(_Running())


class _Running:
    def __init__(self) -> None:
        self._began: dict[str, float] = {}

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._began[nodeid] = time.monotonic()

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._began.pop(nodeid, None)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for node_id, began in self._began.items():
            terminalreporter.write_line(f"Unfinished after {time.monotonic() - began:.0f} s: {node_id}")
