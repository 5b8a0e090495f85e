"""The detokenizer of a worker group."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.worker.detokenizer import main as run


def preload() -> None:
    """Import what a detokenizer needs until it is ready. The fork server calls this after it has imported SGLang."""
    from sglang.srt.managers import detokenizer_manager  # noqa: F401


def main() -> None:
    run()


if __name__ == "__main__":
    main()
