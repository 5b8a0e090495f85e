"""SIGHUP is ignored as a reload signal, unless it means that the terminal was closed."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import termios
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parent.with_name("programs")
WAITS = PROGRAMS / "idle_launcher.py"


def test_a_launcher_exits_on_sighup_only_when_its_terminal_is_closed() -> None:
    ours, theirs = os.openpty()
    launcher = subprocess.Popen(
        [sys.executable, WAITS],
        stdin=theirs,
        stdout=subprocess.PIPE,
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.close(theirs)
    with launcher.stdout:
        assert launcher.stdout.readline() == b"up\n"
    launcher.send_signal(signal.SIGHUP)
    with pytest.raises(subprocess.TimeoutExpired):
        launcher.wait(0.3)
    os.close(ours)
    assert launcher.wait(20) == 0
