"""Decides when a launch stops restarting its replicas and exits, so that the platform replaces it (--give-up-after).

Nothing here does I/O or reads a clock. The launcher records what its supervisors report, and asks after each failed
start.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from sglang_kevlar.config.plan import KevlarArgs


@dataclass
class ReplicaHistory:
    """What the launcher knows of one of its replicas. It outlives supervisors and frontends."""

    is_serving: bool = False
    #: when the replica last stopped serving; None until then
    served_until: float | None = None
    #: whether its next start has a better chance than the last one: on other devices, or with a node that was absent
    has_remedy: bool = False

    def on_ready(self) -> None:
        self.is_serving = True

    def on_down(self, now: float, *, has_served: bool, has_remedy: bool) -> None:
        """``has_served``: False if the processes never became ready, or the frontend could not use them."""
        if has_served:
            self.served_until = now
        self.is_serving = False
        self.has_remedy = has_remedy


def outage_s(replicas: Collection[ReplicaHistory], now: float) -> float | None:
    """For how long no replica has served. None while one serves, and until the first one has."""
    if any(replica.is_serving for replica in replicas):
        return None
    ends = [replica.served_until for replica in replicas if replica.served_until is not None]
    return now - max(ends) if ends else None


def should_give_up(
    kevlar: KevlarArgs, replicas: Collection[ReplicaHistory], now: float, *, is_offline_engine: bool, is_held: bool
) -> bool:
    """Whether a start that has just failed ends the launch.

    ``is_held``: whether an operator or a quarantine keeps a replica out of service. A new launch would not know that.
    """
    has_foreign_workers = kevlar.listen is not None or bool(kevlar.worker_urls)
    if not kevlar.give_up_after or has_foreign_workers or is_offline_engine or is_held:
        return False
    if any(replica.has_remedy for replica in replicas):
        return False
    seconds = outage_s(replicas, now)
    return seconds is not None and seconds >= kevlar.give_up_after
