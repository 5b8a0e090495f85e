"""Decides when a group that fails its known-answer audit leaves service, restarts and returns. No I/O.

The thresholds of the audits may not fit a deployment, so each rule bounds what a false finding can cost.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

#: A group keeps failing after this many failed audits in a row, or after one that no rounding explains.
FAILURES_TO_LEAVE = 3
#: The same processes then have to pass this many in a row, and twice as many after each relapse, up to the maximum.
PASSES_TO_RETURN, MAX_PASSES_TO_RETURN = 3, 384
#: Audits restart a group at most once in this time, and forget its relapses after it.
DAY_S = 24 * 3600.0
#: A server is free to be another sibling's peer once the first has not asked for this long.
PEER_LEASE_S = 3.0


@dataclass
class Standing:
    """The results of one group's audits, from a failed one until the group has recovered."""

    #: see `Relapses`
    passes_to_return: int
    #: the epoch that has failed last; None if an earlier frontend saw that
    failed_epoch: int | None = None
    #: in a row
    failures: int = 0
    passes: int = 0
    keeps_failing: bool = False
    #: whether the last audit was passed by other processes than those that failed
    has_new_processes: bool = False

    def fail(self, epoch: int, is_gross: bool, is_uncertain: bool) -> None:
        """``is_uncertain``: the difference may be rounding, which never takes a group out of service."""
        self.failed_epoch = epoch
        self.passes = 0
        self.has_new_processes = False
        if not is_uncertain:
            self.failures += 1
            self.keeps_failing |= is_gross or self.failures >= FAILURES_TO_LEAVE

    def succeed(self, epoch: int) -> None:
        self.failures = 0
        self.passes += 1
        self.has_new_processes = epoch != self.failed_epoch

    @property
    def has_recovered(self) -> bool:
        is_on_probation = self.keeps_failing and not self.has_new_processes
        return self.passes >= (self.passes_to_return if is_on_probation else 1)

    def is_failing_in(self, epoch: int) -> bool:
        """Whether a restart of this epoch may help."""
        return self.keeps_failing and self.failed_epoch == epoch and not self.passes


@dataclass
class Relapses:
    """Makes a group whose audits fail now and then stay out for longer each time, so that it does not flap."""

    _passes: int = PASSES_TO_RETURN
    _recovered_at: float = -math.inf

    def had_finding(self, now: float) -> bool:
        """Within the last day."""
        return now - self._recovered_at < DAY_S

    def passes_to_return(self, now: float) -> int:
        return self._passes if self.had_finding(now) else PASSES_TO_RETURN

    def on_recovery(self, now: float, kept_failing: bool) -> None:
        passes = self.passes_to_return(now)
        self._passes = min(MAX_PASSES_TO_RETURN, 2 * passes) if kept_failing else passes
        self._recovered_at = now


@dataclass
class PeerLease:
    """A server is the peer of one failing sibling at a time. So audits never take more than half of a fleet."""

    sibling: str = ""
    began_at: float = -math.inf
    _renewed_at: float = -math.inf

    def acquire(self, sibling: str, now: float) -> bool:
        """Begin or renew the sibling's lease. Returns False if another sibling has it."""
        if now - self._renewed_at >= PEER_LEASE_S:
            self.sibling = sibling
            self.began_at = now
        if sibling == self.sibling:
            self._renewed_at = now
        return sibling == self.sibling


def may_be_out(passing_peers: int, peers_out: int) -> bool:
    """Each group that is out needs a peer that passes. So audits never take more than half of the groups."""
    return peers_out < passing_peers


def may_restart(last_restart_at: float | None, now: float) -> bool:
    return last_restart_at is None or now - last_restart_at >= DAY_S
