"""``python -m sglang_kevlar.runtime.launcher.janitor RUN_DIR LAUNCH_ID``: cleans up when the launcher could not.

Its standard input is a pipe, of which only the launcher has the other end. So the pipe ends when the launcher does,
even by SIGKILL.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from sglang_kevlar.runtime.processes import run_dir as rundir
from sglang_kevlar.runtime.processes.process import without_habits

#: seconds that the janitor has when the launcher ends; it may have to wait for 25 until everything has ended
PATIENCE = 40.0


class Janitor:
    """The launcher's handle to its janitor."""

    def __init__(self, run_dir: rundir.RunDir) -> None:
        with without_habits():
            self._popen = subprocess.Popen(
                [sys.executable, "-m", "sglang_kevlar.runtime.launcher.janitor", run_dir.path, run_dir.launch_id],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._popen.pid

    def dismiss(self) -> None:
        """The launcher ends. The janitor removes what is left, and this waits for it."""
        assert self._popen.stdin is not None
        self._popen.stdin.close()
        self._popen.send_signal(signal.SIGCONT)  # somebody may have stopped it
        try:
            self._popen.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self._popen.kill()  # the next start cleans up


def main() -> None:
    # A signal to all processes must not end the one that cleans up. If SIGKILL ends both, the next start cleans up.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    path, launch_id = sys.argv[1:]
    while os.read(0, 1):
        pass
    rundir.remove_after(path, launch_id)
    rundir.remove_shared_memory(launch_id)


if __name__ == "__main__":
    main()
