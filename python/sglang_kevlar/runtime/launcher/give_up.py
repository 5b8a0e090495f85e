"""Decides when a launch stops restarting its replicas and exits, so that the platform replaces it (--give-up-after).

Nothing here does I/O or reads a clock. The launcher records what its supervisors report, and asks after each failed
start, and at `outdated_deadline`.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from sglang_kevlar.config.plan import KevlarArgs

#: how long a cause that only a new launch removes must last. A folder may be in the middle of a copy.
OUTDATED_TIMEOUT_S = 60.0
#: how many starts of each replica must fail in a row, in a fleet, whose other servers take the requests meanwhile
FAILED_STARTS_IN_FLEET = 2


@dataclass
class ReplicaHistory:
    """What the launcher knows of one of its replicas. It outlives supervisors and frontends."""

    is_serving: bool = False
    #: when the replica last stopped serving; None until then
    served_until: float | None = None
    #: whether its next start has a better chance than the last one: on other devices, or with a node that was absent
    has_remedy: bool = False
    #: how many starts have failed since it last served
    failed_starts: int = 0
    #: since when every start has failed for a cause that a new launch removes; None if the last one has not
    outdated_since: float | None = None
    #: when its backoff ends
    next_start_at: float = 0.0

    def on_ready(self) -> None:
        self.is_serving = True

    def on_down(
        self,
        now: float,
        *,
        has_served: bool,
        has_remedy: bool,
        needs_new_launch: bool = False,
        next_start_in_s: float = 0.0,
    ) -> None:
        """``has_served``: False if the processes never became ready, or the frontend could not use them."""
        if has_served:
            self.served_until = now
        self.is_serving = False
        self.has_remedy = has_remedy
        self.failed_starts = 0 if has_served else self.failed_starts + 1
        self.next_start_at = now + next_start_in_s
        if not needs_new_launch:
            self.outdated_since = None
        elif self.outdated_since is None:
            self.outdated_since = now


def outage_s(replicas: Collection[ReplicaHistory], now: float) -> float | None:
    """For how long no replica has served. None while one serves, and until the first one has."""
    if any(replica.is_serving for replica in replicas):
        return None
    ends = [replica.served_until for replica in replicas if replica.served_until is not None]
    return now - max(ends) if ends else None


def outdated_deadline(replicas: Collection[ReplicaHistory]) -> float:
    """When every replica will have needed a new launch for `OUTDATED_TIMEOUT_S`. Infinite if one does not need it."""
    beginnings = [float("inf") if replica.outdated_since is None else replica.outdated_since for replica in replicas]
    return max(beginnings, default=float("inf")) + OUTDATED_TIMEOUT_S


def are_all_in_backoff(replicas: Collection[ReplicaHistory], now: float) -> bool:
    """Whether no start is under way, whose result the launcher should wait for."""
    return all(now < replica.next_start_at for replica in replicas)


def why_give_up(
    kevlar: KevlarArgs,
    replicas: Collection[ReplicaHistory],
    now: float,
    *,
    is_offline_engine: bool,
    is_held: bool,
    has_changes: bool,
) -> str:
    """Why the launch ends, in words for the operator. Empty if it keeps trying.

    ``is_held``: whether an operator or a quarantine keeps a replica out of service. A new launch would not know that.
    ``has_changes``: whether weights, adapters or settings were changed at run time. It would not know those either.
    """
    has_foreign_workers = kevlar.listen is not None or bool(kevlar.worker_urls)
    if not kevlar.give_up_after or has_foreign_workers or is_offline_engine or is_held:
        return ""
    seconds = outage_s(replicas, now)
    if seconds is None or any(replica.has_remedy for replica in replicas):
        return ""
    outage = f"no worker group has served for {seconds:.0f} s"
    if seconds >= kevlar.give_up_after:
        return f"{outage} (--give-up-after)"
    if now >= outdated_deadline(replicas) and not has_changes:
        return f"{outage}, only a new launch can use the model's files"
    if kevlar.in_fleet and all(replica.failed_starts >= FAILED_STARTS_IN_FLEET for replica in replicas):
        return f"{outage}, {FAILED_STARTS_IN_FLEET} starts have failed (--fleet)"
    return ""
