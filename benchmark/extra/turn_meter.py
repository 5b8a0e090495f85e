"""Runs a frontend, and writes down the turns of its event loop that took long.

`stand_in` starts it in place of ``sglang_kevlar.entrypoints.frontend``. Each line of the file STAND_IN_TURNS is a JSON
object: ``cpu``, the seconds of CPU time that the event loop's thread had before it could look at the clock again,
``at``, the time of the end (Unix), and ``doing``, what it did in the middle of that.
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
    # This directory has modules with common names.
    sys.path[0] = os.getcwd()

from sglang_kevlar.features.frontend import plugins
from sglang_kevlar.server import main as frontend

#: seconds between two looks at the clock: so much of other turns may be counted with a long one
LOOK = 0.005
#: seconds from which on a turn is written down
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
        self._loop.call_later(LOOK, self._look)

    def _watch(self) -> None:
        while True:
            time.sleep(LONG)
            if time.monotonic() - self._seen > LONG + LOOK and (frame := sys._current_frames().get(self._thread)):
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
