"""Runs a frontend, and records the long iterations of its event loop.

`stand_in` starts this file instead of ``sglang_kevlar.entrypoints.frontend``. Each line of the file STAND_IN_TURNS is a
JSON object: ``cpu``, the CPU seconds that the event loop's thread used between two polls of the clock; ``at``, the Unix
time of the end; and ``doing``, the code that ran in between.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
import traceback

from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()
    # Modules in this directory have common names, and could hide others.
    sys.path[0] = os.getcwd()

from sglang_kevlar.features.frontend import plugins
from sglang_kevlar.server import main as frontend

#: Seconds between two polls of the clock. Up to this much of other iterations may be counted with a long one.
POLL_INTERVAL_S = 0.005
#: An iteration of at least this many seconds is recorded.
LONG = 0.05


class TurnMeter:
    def __init__(self, path: str) -> None:
        self._file = open(path, "a", buffering=1)  # noqa: SIM115
        self._cpu = time.thread_time()
        self._seen = time.monotonic()
        self._doing = ""
        self._loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()
        threading.Thread(target=self._watch, daemon=True).start()
        self._look()

    def _look(self) -> None:
        cpu = time.thread_time()
        if cpu - self._cpu > LONG:
            self._file.write(json.dumps({"cpu": cpu - self._cpu, "at": time.time(), "doing": self._doing}) + "\n")
        self._cpu, self._seen, self._doing = time.thread_time(), time.monotonic(), ""
        self._loop.call_later(POLL_INTERVAL_S, self._look)

    def _watch(self) -> None:
        while True:
            time.sleep(LONG)
            if time.monotonic() - self._seen > LONG + POLL_INTERVAL_S and (
                frame := sys._current_frames().get(self._thread)
            ):
                calls = traceback.extract_stack(frame)[-12:]
                self._doing = " > ".join(f"{os.path.basename(c.filename)}:{c.lineno} {c.name}" for c in calls)


def main() -> None:
    lifespan_with = frontend.lifespan_with

    def measured(*args):
        lifespan = lifespan_with(*args)

        def begin(app):
            TurnMeter(os.environ["STAND_IN_TURNS"])
            return lifespan(app)

        return begin

    frontend.lifespan_with = measured
    frontend.main(plugins)


if __name__ == "__main__":
    main()
    end_process()
