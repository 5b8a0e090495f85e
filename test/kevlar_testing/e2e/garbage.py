"""After `install`, a process collects its garbage on SIGRTMIN, and reports what it has found.

The report is a JSON object of counts by type, or by function for frames. It goes to the file KEVLAR_TEST_GARBAGE.
"""

import gc
import json
import os
import signal
import types
from collections import Counter
from pathlib import Path


def name_of(found: object) -> str:
    return f"frame of {found.f_code.co_qualname}" if isinstance(found, types.FrameType) else type(found).__qualname__


def report(*_: object) -> None:
    gc.set_debug(gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(0)
    counts = Counter(map(name_of, gc.garbage))
    gc.garbage.clear()
    gc.collect()
    partial = Path(os.environ["KEVLAR_TEST_GARBAGE"] + ".partial")
    partial.write_text(json.dumps(counts))
    partial.rename(os.environ["KEVLAR_TEST_GARBAGE"])


def install() -> None:
    signal.signal(signal.SIGRTMIN, report)
