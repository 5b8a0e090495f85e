"""Changes to a group supervisor, applied in its process before it starts. See group_supervisor.py."""

import os
import signal

from sglang_cpu import cgroups
from sglang_kevlar.runtime.processes.process import Child
from sglang_kevlar.runtime.supervisor import controller, forkserver_client, hang_reports, warm_standby
from sglang_kevlar.runtime.supervisor.main import Supervisor


def set_stop_timeout(seconds: float) -> None:
    controller._STOP_TIMEOUT_S = seconds


def set_quit_grace(seconds: float) -> None:
    controller._QUIT_GRACE_S = seconds


def set_fork_timeout(seconds: float) -> None:
    forkserver_client._REPLY_TIMEOUT_S = seconds


def set_stack_timeouts(answer_s: float) -> None:
    hang_reports.ANSWER_TIMEOUT_S = answer_s
    hang_reports.DUMP_TIMEOUT_S = 30.0


def start_standby_at_once() -> None:
    assert hasattr(warm_standby, "_DELAY_AFTER_START_S")
    warm_standby._DELAY_AFTER_START_S = warm_standby._DELAY_AFTER_PROMOTION_S = 0.0
    warm_standby._RESTART_BACKOFF_S = (0.1, 0.2)


def receive_sigquit_after_promotion() -> None:
    """A rank of the first epoch lost its peer and sent SIGQUIT, which arrives when the standby is promoted."""
    start_standby_at_once()
    real_start = Supervisor._start

    def start(self: Supervisor) -> None:
        real_start(self)
        if self.epoch == 2:
            os.kill(os.getpid(), signal.SIGQUIT)

    Supervisor._start = start
    Child.can_run = lambda _: False
    set_quit_grace(0.5)


def lack_memory_while_file_exists(path: str) -> None:
    start_standby_at_once()
    cgroups.available_memory = lambda: 1 << 30 if os.path.exists(path) else 1 << 40


def have_no_free_memory() -> None:
    start_standby_at_once()
    cgroups.available_memory = lambda: 0
