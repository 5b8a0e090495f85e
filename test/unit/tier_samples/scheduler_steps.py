"""A scheduler in a process of its own, beside a pytest that stalls."""

import multiprocessing
import os
import signal
import time

from kevlar_testing.plugins import lockstep

STALL_S = 1.0


class Scheduler:
    def run_batch(self):
        time.sleep(0.001)


def step_while_pytest_is_stopped():
    lockstep.install(Scheduler)
    os.kill(os.getppid(), signal.SIGSTOP)
    time.sleep(2 * lockstep.STALE_AFTER_S)
    end = time.monotonic() + STALL_S
    while True:
        Scheduler().run_batch()
        if time.monotonic() > end:
            break
    os.kill(os.getppid(), signal.SIGCONT)


def test_few_steps_run():
    scheduler = multiprocessing.get_context("fork").Process(target=step_while_pytest_is_stopped)
    scheduler.start()
    scheduler.join()
    assert 1 <= lockstep.steps() <= 1 + STALL_S / lockstep.MAX_WAIT_S
