"""A pytest plugin that lets ``scripts/test --full`` continue after an interruption or a fix.

Each test that passes is appended to a record at once, as a line ``REVISION NODE_ID``. With ``--resume`` the recorded
tests are deselected. Without it the run first forgets the records of the paths that it was given.
"""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, metavar="FILE", help="record each test that passes in FILE")
    parser.addoption("--resume", action="store_true", help="leave out the tests that --record has recorded")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.record is not None:
        config.pluginmanager.register(ResumableRun(config))
    elif config.option.resume:
        raise pytest.UsageError("--resume needs a record of an earlier run: use `scripts/test --full --resume`")


def _revision(root: Path) -> str:
    try:
        command = ["git", "describe", "--always", "--dirty"]
        return subprocess.run(command, cwd=root, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _is_below(node_id: str, path: str) -> bool:
    return node_id == path or node_id.startswith((f"{path.rstrip('/')}/", f"{path}::", f"{path}["))


class ResumableRun:
    def __init__(self, config: pytest.Config) -> None:
        self._record: Path = config.option.record
        self._revision = _revision(config.rootpath)
        #: Workers of pytest-xdist only read the record. Their controller sees every report, and writes it.
        self._writes = not hasattr(config, "workerinput")
        #: tests whose call has passed and whose teardown is outstanding
        self._called: set[str] = set()

        lines = self._record.read_text(encoding="utf-8").splitlines() if self._record.exists() else []
        recorded = {node_id: revision for revision, _, node_id in (line.partition(" ") for line in lines)}
        selected = {node_id for node_id in recorded if any(_is_below(node_id, path) for path in config.args)}
        #: the revision at which each test passed that this run leaves out
        self._passed = {node_id: recorded[node_id] for node_id in selected} if config.option.resume else {}
        if self._writes and not config.option.resume and not config.option.collectonly:
            self._record.parent.mkdir(parents=True, exist_ok=True)
            others = (f"{revision} {node_id}\n" for node_id, revision in recorded.items() if node_id not in selected)
            self._record.write_text("".join(others), encoding="utf-8")

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not (self._writes and report.passed):
            return
        if report.when == "call":
            self._called.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._called:
            self._record.parent.mkdir(parents=True, exist_ok=True)
            with self._record.open("a", encoding="utf-8") as record:
                record.write(f"{self._revision} {report.nodeid}\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._passed and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for revision, count in sorted(Counter(self._passed.values()).items()):
            terminalreporter.write_line(f"resumed: {count} passed in an earlier run, at {revision}")
