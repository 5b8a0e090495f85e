"""How features take part in the supervisor of a worker group (`runtime.supervisor.main`)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.runtime.supervisor.companions import Companions
from sglang_kevlar.runtime.supervisor.controller import EpochController, EpochEnd
from sglang_kevlar.runtime.supervisor.member import Member
from sglang_kevlar.runtime.supervisor.orders import Rendezvous


@dataclass(frozen=True)
class SupervisorContext:
    """What a supervisor offers to its plugins."""

    paths: Paths
    plan: LaunchPlan
    group: int
    #: For a plugin that runs processes. They may be used in hooks, but not in a constructor.
    supervisor: EpochController[Member] | None = None
    companions: Companions | None = None


class SupervisorPlugin:
    """One feature's share of a supervisor, which creates one instance of each plugin class that it is given.

    All hooks run in the supervisor's only thread, so none may block. A plugin imports neither torch nor SGLang.
    """

    def __init__(self, context: SupervisorContext) -> None:
        self.context = context

    def poll(self) -> None:
        """Called in each iteration of the supervisor's loop, and so after each exit of a process."""

    def choose_start(self, meeting_port: int) -> Mapping[str, int]:
        """Notes for `on_start` on all nodes of the group. Called on the first node. Raises OSError."""
        return {}

    def on_start(self, meeting: Rendezvous) -> None:
        """An epoch begins that is no warm standby. Its new processes have not been started yet."""

    def on_ready(self, start_s: float) -> None:
        """An epoch is ready, ``start_s`` seconds after it began."""

    def on_epoch_end(self, end: EpochEnd) -> None:
        """An epoch has ended, whether or not it was ready."""

    def may_fix_failed_start(self) -> bool:
        """Whether the feature may make a later start succeed, so that a failed first start must not end the server."""
        return False

    def is_worth_waiting(self) -> bool:
        """Whether the launch must not give up on the group (--give-up-after). Called after `on_epoch_end`."""
        return False

    def has_new_plan(self) -> bool:
        """Whether another supervisor has to take over (`config.plan.group_plan`). Polled."""
        return False

    def on_memory_fault(self) -> None:
        """A member that had write access to the group's memory crashed in a way that may have corrupted it."""

    def why_state_is_unusable(self, permanent_only: bool) -> str:
        """Why a warm standby cannot adopt what the current epoch holds on its GPUs; empty if it can.

        Called before a standby is started or promoted, and repeatedly while one waits. ``permanent_only``: ignore
        reasons that will pass.
        """
        return ""
