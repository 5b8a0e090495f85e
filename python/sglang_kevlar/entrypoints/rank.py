"""One rank of a worker group."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.worker.rank import main as run


def preload() -> None:
    """Import what a rank needs until it is ready. The fork server calls this after it has imported SGLang."""
    import sglang_kevlar.worker.rank_scheduler  # noqa: F401


def main() -> None:
    run()


if __name__ == "__main__":
    main()
