"""Disturbs a process until that process exits. Arguments: its pid, then ``spin`` or ``pause MEAN_INTERVAL_S``."""

import contextlib
import os
import random
import signal
import sys

from sglang_kevlar.runtime.processes.linux import ProcessHandle

PAUSE_S = 1.0


def spin(process: ProcessHandle) -> None:
    while not process.wait(0):
        sum(range(100_000))


def pause(process: ProcessHandle, mean_interval_s: float) -> None:
    with contextlib.suppress(ProcessLookupError):
        while not process.wait(random.uniform(0, 2 * mean_interval_s)):
            process.signal(signal.SIGSTOP)
            try:
                process.wait(PAUSE_S)
            finally:
                process.signal(signal.SIGCONT)


def main() -> None:
    # Leave the process tree: an SGLang engine in a test kills all descendants of pytest when it shuts down.
    if os.fork():
        return
    os.setsid()
    process = ProcessHandle(int(sys.argv[1]))
    if sys.argv[2] == "spin":
        spin(process)
    else:
        pause(process, float(sys.argv[3]))


if __name__ == "__main__":
    main()
