"""The features of the launcher. Like the launcher, this imports neither torch nor SGLang."""

from __future__ import annotations

from collections.abc import Sequence

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.features import is_installed
from sglang_kevlar.runtime.launcher import main, signals
from sglang_kevlar.runtime.launcher.commands import Internal


def run(argv: Sequence[str], internal: Internal | None = None) -> int:
    """Run a server with these flags until it shuts down. Returns the exit status."""
    if "--version" in argv or not is_installed("cluster"):
        return main.run(argv, internal, needs_model=_needs_model)  # the preparation refuses --nnodes
    signals.exit_on_signal()  # before the import, which takes a while
    from sglang_kevlar.cluster.multinode import launch

    return main.run(argv, internal, multinode=launch, needs_model=_needs_model)


def _needs_model(kevlar: KevlarArgs) -> bool:
    """A router learns the model from its first worker."""
    return not kevlar.only_routes
