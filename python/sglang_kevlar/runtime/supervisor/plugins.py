"""How features take part in the supervisor of a worker group (`runtime.supervisor.main`)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from sglang_kevlar.config.plan import LaunchPlan, Paths


@dataclass(frozen=True)
class SupervisorContext:
    """What a supervisor offers to its plugins."""

    paths: Paths
    plan: LaunchPlan
    group: int
    #: writes one line to the log, and never blocks
    log: Callable[[str], None]
    #: makes the supervisor's loop call a handler whenever a file descriptor is readable, until `unwatch`
    watch: Callable[[int, Callable[[], None]], None]
    unwatch: Callable[[int], None]


class SupervisorPlugin:
    """One feature's share of a supervisor, which creates one instance of each plugin class that it is given.

    All hooks run in the supervisor's only thread, so none may block. A plugin imports neither torch nor SGLang.
    """

    def __init__(self, context: SupervisorContext) -> None:
        self.context = context

    @property
    def pids(self) -> set[int]:
        """Child processes that the plugin reaps itself. The supervisor reaps all children that it does not know."""
        return set()

    @property
    def next_deadline(self) -> float:
        """The monotonic time by which `step` must be called."""
        return float("inf")

    def step(self) -> None:
        """Called in every loop iteration."""

    def on_epoch_ready(self, epoch: int) -> None:
        """``epoch`` serves now. After the promotion of a warm standby, `on_group_empty` was not called before."""

    def on_group_empty(self) -> None:
        """The current epoch has ended, and has no member left."""

    def on_memory_fault(self) -> None:
        """A member that had write access to the group's memory crashed in a way that may have corrupted it."""

    def why_state_is_unusable(self, permanent_only: bool) -> str:
        """Why a warm standby cannot adopt what the current epoch holds on its GPUs; empty if it can.

        Called before a standby is started or promoted, and repeatedly while one waits. ``permanent_only``: ignore
        reasons that will pass.
        """
        return ""
