"""Disturbs a process until that process exits. Arguments: its pid, then ``spin`` or ``pause MEAN_INTERVAL_S``."""

import contextlib
import os
import random
import select
import signal
import sys

PAUSE_S = 1.0


def exits_within(process: int, seconds: float) -> bool:
    return bool(select.select([process], [], [], seconds)[0])


def spin(process: int) -> None:
    while not exits_within(process, 0):
        sum(range(100_000))


def pause(process: int, mean_interval_s: float) -> None:
    with contextlib.suppress(ProcessLookupError):
        while not exits_within(process, random.uniform(0, 2 * mean_interval_s)):
            signal.pidfd_send_signal(process, signal.SIGSTOP)
            try:
                exits_within(process, PAUSE_S)
            finally:
                signal.pidfd_send_signal(process, signal.SIGCONT)


def main() -> None:
    process = os.pidfd_open(int(sys.argv[1]))
    # Leave the process tree: an SGLang engine in a test kills all descendants of pytest when it shuts down.
    if os.fork():
        return
    os.setsid()
    if sys.argv[2] == "spin":
        spin(process)
    else:
        pause(process, float(sys.argv[3]))


if __name__ == "__main__":
    main()
