"""A mock of ``launch_worker_group``: records its pid, its flags and its exit on SIGTERM in a directory.

``python ray_child.py DIRECTORY STATUS FLAGS...``: with a nonzero STATUS, it exits with that status at once.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

directory, status, *flags = sys.argv[1:]
file = Path(directory) / f"{os.getpid()}"


def write(state: str) -> None:
    partial = file.with_suffix(".partial")
    partial.write_text(json.dumps({"pid": os.getpid(), "state": state, "flags": flags}))
    partial.rename(file.with_suffix(".json"))


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
write("joined")
if int(status):
    sys.exit(int(status))
signal.sigwait([signal.SIGTERM])
write("left")
