"""``python -m sglang_kevlar.launch_worker_group --join HOST:PORT``: runs one worker group for a remote frontend."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from sglang_kevlar.config import command_help
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.launcher import signals


def run(argv: Sequence[str]) -> int:
    """Run one worker group until shutdown. Returns the exit status."""
    signals.exit_on_signal()  # this comes before the other imports, which take a while
    if "--version" not in argv and not command_help.is_requested(argv):
        engine_required.exit_without_engine()
    from sglang_kevlar.config import cli

    is_dry_run, argv = cli.take_dry_run(argv)
    if is_dry_run:
        from sglang_kevlar.features import dry_run

        return dry_run.of_worker_group(argv)
    from sglang_kevlar.cluster import join

    return join.run(argv)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
