"""The supervisor of a worker group."""

from __future__ import annotations

import sys

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.features import supervisor
from sglang_kevlar.runtime.supervisor.main import main as run


def main() -> None:
    sys.exit(run(supervisor.run))


if __name__ == "__main__":
    main()
