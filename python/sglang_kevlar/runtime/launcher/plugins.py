"""How features take part in the preparation of a launch (`runtime.launcher.prepare`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from sglang_kevlar.config.plan import JoinArgs, KevlarArgs, LaunchPlan, Paths

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: Parses SGLang's flags. If the second argument is True, it also resolves them. Raises LaunchRefusedError.
Parse: TypeAlias = Callable[[list[str], bool], "ServerArgs"]


@dataclass(frozen=True)
class LaunchRequest:
    """What the launcher passed to the preparation, beside the flags of SGLang-Kevlar."""

    paths: Paths
    #: SGLang's flags, as the operator gave them
    argv: Sequence[str]
    #: None unless this launch is one worker group that joins frontends on other hosts
    join: JoinArgs | None
    #: descriptors of the sockets that the launcher already listens on (`HeldPorts.listen`)
    sockets: Sequence[int]


@dataclass(frozen=True)
class FrontendLaunch:
    """A launch whose worker groups are all on other hosts, before it knows what SGLang has decided there."""

    launch_id: str
    kevlar: KevlarArgs
    #: resolved only as far as no hardware is needed
    server_args: ServerArgs
    view: Any
    #: the flags that ``server_args`` was parsed from
    argv: list[str]


@dataclass(frozen=True)
class ResolvedLaunch:
    """What the preparation has decided by the time that a first plan exists."""

    paths: Paths
    server_args: ServerArgs
    #: the values in effect, where SGLang's own decisions override the flags
    view: Any
    #: the flags that ``server_args`` was parsed from
    argv: list[str]
    join: JoinArgs | None
    #: whether groups of other launches may serve beside this one's
    has_remote_groups: bool
    #: whether the flags, the model and the placement of the ranks allow KV to be copied between groups
    can_copy_kv: bool
    #: why there are no more worker groups; empty if the operator chose their number
    why_no_more_groups: str
    #: why resumed requests are always recomputed; empty if their KV may be reused
    why_no_kv_reuse: str
    #: whether the flags have ``--weight-cache-mode daemon``, which is ``off`` in ``server_args`` and ``view``
    asks_for_weight_daemons: bool = False


class PreparationPlugin:
    """One feature's share of the preparation.

    The hooks are called once each, in the order in which they are listed here, and for each hook the plugins in the
    order of their list. Any hook may raise LaunchRefusedError.
    """

    def complete_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> KevlarArgs:
        """Return the flags with the values that the feature derives. SGLang is not imported yet."""
        return kevlar

    def check_flags(self, kevlar: KevlarArgs, request: LaunchRequest) -> None:
        """Validate the completed flags. Background work that starts here overlaps the slow import of SGLang."""

    def choose_argv(self, argv: list[str], parse: Parse) -> list[str]:
        """Return the flags that SGLang is to parse. SGLang is imported by now. May block."""
        return argv

    def leaves_model_to_workers(self) -> bool:
        """Whether the workers load and update the model by themselves.

        The launch then pins no commit and no file, and does not report how its model's features fail over.
        """
        return False

    def decisions_of_replicas(self, launch: FrontendLaunch) -> Mapping[str, object]:
        """Return what SGLang has decided on the replicas' hardware, by field of ``ServerArgs``. May block.

        Called only if `KevlarArgs.has_only_remote_groups`.
        """
        return {}

    def extend_plan(self, plan: LaunchPlan, launch: ResolvedLaunch) -> LaunchPlan:
        """Return the plan with the feature's fields. ``plan.makes_next`` is not decided yet."""
        return plan

    def why_no_warm_standby(self, plan: LaunchPlan, launch: ResolvedLaunch) -> str | None:
        """Veto the warm standby with a reason for the log. Called only while no other reason is known."""
        return None

    def why_no_reset(self) -> str:
        """Why the feature rules out a reset; empty if it does not."""
        return ""

    def summary(self) -> str | None:
        """A replacement for `config.start_summary.summary`. The first result is used."""
        return None
