"""The loop of a rank that may serve several epochs, one after the other.

Two plugins can end the scheduler's loop without ending the process. `rank_reuse.reset_plugin` keeps the scheduler for
the next epoch. `rank_reuse.reform_plugin` frees it, and keeps only the weights. If neither applies, the process exits.
"""

from __future__ import annotations

import gc
import logging
from typing import TYPE_CHECKING

from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.worker.rank import EpochFeatures, MakeFeatures, Rank

if TYPE_CHECKING:
    from sglang_kevlar.rank_reuse.reform_plugin import ReformPlugin
    from sglang_kevlar.rank_reuse.reset_plugin import ResetPlugin
    from sglang_kevlar.worker.scheduler import KevlarScheduler

logger = logging.getLogger(__name__)


def serve(rank: Rank, make_features: MakeFeatures, may_reform: bool) -> bool:
    """Returns whether the exit is clean."""
    reset = _reset_plugin(rank)
    reform = _reform_plugin(rank) if may_reform else None

    def features(incarnation: Incarnation) -> EpochFeatures:
        connectors, plugins = make_features(incarnation)
        if reset is not None:
            reset.join(incarnation, plugins)
        # The reset's wrapper of the loop is the inner one, so it gets an exception first.
        return EpochFeatures(connectors, [*filter(None, (reset, reform)), *plugins])

    gc.collect()
    gc.freeze()  # what exists now never becomes garbage, so later collections scan only the scheduler's objects
    rank.membership.status.send({"status": "loaded", "can_leave": reform is not None})
    scheduler: KevlarScheduler | None = None
    while (incarnation := rank.membership.next_epoch()) is not None:
        if scheduler is None:
            scheduler = rank.run_scheduler(incarnation, features)
        else:
            rank.run_again(scheduler, incarnation, features)
        if reset is not None and reset.is_due:
            reset.leave()
        elif reform is not None and reform.left_because is not None:
            scheduler = None
            if reset is not None:
                reset.forget_scheduler()
            reform.leave(incarnation)
        else:
            return scheduler is not None and bool(scheduler.gracefully_exit)
    return True


def _reset_plugin(rank: Rank) -> ResetPlugin | None:
    if rank.membership.plan.why_no_reset:
        return None
    from sglang_kevlar.rank_reuse.reset_plugin import ResetPlugin

    return ResetPlugin(rank.number)


def _reform_plugin(rank: Rank) -> ReformPlugin | None:
    from sglang_kevlar.rank_reuse.reform_plugin import ReformPlugin, why_no_reform

    if (reason := why_no_reform(rank)) is not None:
        logger.info("Re-forming is off, so all ranks of the group restart when one crashes: %s", reason)
        return None
    return ReformPlugin(rank)
