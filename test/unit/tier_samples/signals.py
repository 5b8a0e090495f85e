"""For a pytest that was started with these signals ignored."""

import os
import signal
import subprocess

import pytest


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGQUIT])
def test_signal_ends_a_child_but_not_pytest(number):
    os.kill(os.getpid(), number)
    child = subprocess.Popen(["sleep", "10"])
    child.send_signal(number)
    assert child.wait() == -number
