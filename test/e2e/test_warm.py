"""The fork server that many tests share outlives the failures of their processes."""

import os
import signal

import pytest

from kevlar_testing import warm

pytestmark = pytest.mark.gate


def fail_as_a_scheduler() -> None:
    os.kill(os.getppid(), signal.SIGQUIT)
    os._exit(3)


def test_the_fork_server_survives_the_sigquit_of_a_failing_scheduler() -> None:
    for _ in range(2):
        process = warm.fork_server().Process(target=fail_as_a_scheduler)
        process.start()
        process.join(120)
        assert process.exitcode == 3
