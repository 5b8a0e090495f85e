"""The process that checks the flags and writes the launch plan."""

from __future__ import annotations

import gc
import sys

from sglang_kevlar.config import secret_flags
from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.features.preparation import plugins
from sglang_kevlar.runtime.launcher.prepare import main as run


def main() -> None:
    gc.disable()  # this process is short-lived, so a collection would be wasted
    end_process(run(secret_flags.restored(sys.argv[1:]), plugins))


if __name__ == "__main__":
    main()
