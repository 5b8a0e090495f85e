"""The detokenizer of a worker group."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.worker.detokenizer import main as run


def main() -> None:
    run()


if __name__ == "__main__":
    main()
