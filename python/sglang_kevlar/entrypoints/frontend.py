"""The frontend process."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.features.frontend import plugins
from sglang_kevlar.server.main import main as run


def main() -> None:
    run(plugins)
    end_process()


if __name__ == "__main__":
    main()
