"""The detokenizer of a worker group."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.features.detokenizer import output_router
from sglang_kevlar.features.messages import wire_types
from sglang_kevlar.worker import detokenizer


def preload() -> None:
    """Import what a detokenizer needs until it is ready. The fork server calls this after it has imported SGLang."""
    from sglang.srt.managers import detokenizer_manager  # noqa: F401

    import sglang_kevlar.worker.streamed_text  # noqa: F401

    wire_types()


def main() -> None:
    detokenizer.main(wire_types, output_router)


if __name__ == "__main__":
    main()
