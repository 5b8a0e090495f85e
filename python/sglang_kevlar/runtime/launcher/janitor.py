"""``python -m sglang_kevlar.runtime.launcher.janitor RUN_DIR LAUNCH_ID``: cleans up when the launcher could not.

Its standard input is a pipe whose other end only the launcher holds. So the pipe closes when the launcher exits, even
by SIGKILL.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys

from sglang_kevlar.runtime.processes import run_dir as rundir
from sglang_kevlar.runtime.processes.process import blocking_reload_signals

#: how long the launcher waits for the janitor, which may itself wait 25 s for processes to exit
CLEANUP_TIMEOUT_S = 40.0


class Janitor:
    """The launcher's handle to its janitor."""

    def __init__(self, run_dir: rundir.RunDir) -> None:
        with blocking_reload_signals():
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
        """Let the janitor remove what is left, and wait for it. Called when the launcher exits."""
        assert self._popen.stdin is not None
        self._popen.stdin.close()
        self._popen.send_signal(signal.SIGCONT)  # in case the janitor was stopped
        try:
            self._popen.wait(CLEANUP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._popen.kill()  # the next start cleans up


def main() -> None:
    # A signal to all processes must not stop the cleanup. If SIGKILL hits the janitor too, the next start cleans up.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    path, launch_id = sys.argv[1:]
    while os.read(0, 1):
        pass
    rundir.remove_after(path, launch_id)
    rundir.remove_shared_memory(launch_id)


if __name__ == "__main__":
    main()
