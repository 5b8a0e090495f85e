"""A real launcher with fake children. Arguments: the test's directory, then KevlarArgs and Internal as JSON."""

import os
import signal
import sys
import tempfile

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime.launcher import hangs, main, standby_frontend, startup_progress


class InterruptedJanitor(main.Janitor):
    """Sends SIGTERM to the launcher as soon as there is something to clean up."""

    def __init__(self, run_dir):
        os.kill(os.getpid(), signal.SIGTERM)
        super().__init__(run_dir)


def make(run_dir):
    def commands(role, group):
        return [
            sys.executable,
            "-m",
            "fake_launcher_child",
            directory,
            role,
            run_dir.path,
            str(group),
            run_dir.launch_id,
        ]

    return commands


tempfile.tempdir = None  # the process that this one is forked from may have cached it
hangs.MIN_HANG_TIMEOUT_S, hangs.SUPERVISOR_TIMEOUT_S, startup_progress.LOG_INTERVAL_S = 0, 2, 0.3
standby_frontend.START_DELAY_S = float(os.environ["NEXT_AFTER"])
if os.environ.get("SIGTERM_BEFORE_JANITOR"):
    main.Janitor = InterruptedJanitor
directory, settings, internal = sys.argv[1:4]
sys.exit(
    main.launch(msgspec.json.decode(settings, type=KevlarArgs), msgspec.json.decode(internal, type=main.Internal), make)
)
