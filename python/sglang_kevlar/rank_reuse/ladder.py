"""The recovery methods of a group whose ranks may outlive an epoch, in their order."""

from __future__ import annotations

from sglang_kevlar.core.backoff import Backoff
from sglang_kevlar.rank_reuse.preloading import PreloadingProcesses
from sglang_kevlar.rank_reuse.reform_method import Reform
from sglang_kevlar.rank_reuse.reset_method import Reset
from sglang_kevlar.runtime.supervisor.controller import HEALTHY_AFTER_S, EpochController, M, RecoveryMethod
from sglang_kevlar.runtime.supervisor.new_processes import NewProcesses

#: the shortest backoff before an epoch that reuses ranks
_REUSE_BACKOFF_S = 0.02


def methods(group: EpochController[M], *, resets: bool, reforms: bool) -> list[RecoveryMethod[M]]:
    longest_s = group.kevlar.restart_backoff_max
    backoff = Backoff(min(_REUSE_BACKOFF_S, longest_s), longest_s, HEALTHY_AFTER_S)
    reset: list[RecoveryMethod[M]] = [Reset(group, backoff)] if resets else []
    if not reforms:
        return [*reset, NewProcesses(group)]
    preloading = PreloadingProcesses(group)
    return [*reset, Reform(group, backoff, preloading), preloading]
