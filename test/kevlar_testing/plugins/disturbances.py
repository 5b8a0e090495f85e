"""A pytest plugin that disturbs a run as a busy machine would, to find tests that depend on the wall clock.

Only pytest's own processes are paused. The servers under test keep running, so a timeout or a lease may expire
while its test sees nothing. Only their schedulers slow down (`lockstep`).
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

_PROGRAM = Path(__file__).parent.with_name("programs") / "disturb.py"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--pause-every",
        type=float,
        metavar="SECONDS",
        help="stop pytest (SIGSTOP) for a second at random times, after SECONDS of running on average",
    )
    parser.addoption("--busy-loop", action="store_true", help="run one busy loop beside the tests")


def _disturb(*arguments: str) -> None:
    subprocess.run([sys.executable, _PROGRAM, str(os.getpid()), *arguments], check=True)


def pytest_sessionstart(session: pytest.Session) -> None:
    if session.config.option.busy_loop and not hasattr(session.config, "workerinput"):
        _disturb("spin")


def pytest_collection_finish(session: pytest.Session) -> None:
    """Called in each process that runs tests."""
    if (interval_s := session.config.option.pause_every) is not None:
        _disturb("pause", str(interval_s))
