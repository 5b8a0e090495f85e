"""Reports the status of the worker groups, and drains or restarts them. Nothing here imports SGLang."""

from __future__ import annotations

from typing import Any

from fastapi import HTTPException

from sglang_kevlar.core import clock
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import DrainOwner, KnownGroup
from sglang_kevlar.observability.events import FailoverEvents, StallRecord
from sglang_kevlar.version import __version__


class GroupAdmin:
    """Methods that take a group's id raise HTTPException if there is no such group."""

    def __init__(self, failover: Failover[Any], events: FailoverEvents, stalls: StallRecord) -> None:
        self._failover, self._events, self._stalls = failover, events, stalls
        self._groups = failover.worker_groups
        self._started_at = clock.monotonic()

    def status(self) -> dict[str, Any]:
        """The JSON of GET /kevlar/status. Its empty fields belong to SGLang or to features, and exist without them."""
        failover, groups = self._failover, self._groups.snapshot()
        router = failover.groups.router
        for group in groups:
            known = self.known(group["id"])
            group["weight_version"], group["running"], group["queued"] = None, router.requests_on(known.id), 0
            group["work"] = router.roles.get(known.id) or known.worker_type or None
            group["grace_left_s"] = known.migrates_in(clock.monotonic())
            group["drained_by"] = sorted(known.drains)
            group["weights_id"] = known.lifecycle.identity.fingerprint or None
            group["weights_replaced"] = known.lifecycle.has_replaced_weights
            outage = failover.outages.last.get(known.id)
            group["last_outage"] = None if outage is None else outage.rounded()
        return {
            "version": __version__,
            "upstream": None,
            "uptime_s": round(clock.monotonic() - self._started_at, 3),
            "held": len(failover.dispatcher.waiting) + len(failover.slots.queue),
            "waiting": failover.wait_reasons(),
            "groups": groups,
            "full_disks": [],
            "commits": {},
            "weights": None,
            "published": None,
            "kept": None,
            "frontends": [],
            "siblings": None,
            "failovers": self._events.history(),
            "standstills": self._stalls.status(),
            "mode": None,
            "unprotected": None,
            "relay_resume": None,
            "hand_overs": None,
            "kv_differences": {},
            "integrity": None,
            "devices": [],
            "layouts": [],
            "features": [],
            "batch_limits": [],
        }

    def drain(self, group: int, grace: float | None, owner: DrainOwner = "operator") -> None:
        """Stop routing requests to this group, and migrate its running requests after ``grace`` seconds.

        The drain persists across restarts of the group. A later call for the same ``owner`` replaces the deadline, and
        None ends that owner's drain. If an operator has no drain to end, None readmits a worker with outdated weights:
        the end of the drain for a restart must not, because the operator may not know what the restart has lost.
        """
        if grace is None:
            was_drained = self.known(group).drains.pop(owner, None) is not None
            if owner == "operator" and not was_drained:
                self.known(group).readmit()
        else:
            self.known(group).drains[owner] = clock.monotonic() + grace
        self._failover.route()

    def epoch_to_restart(self, group: int) -> int:
        """The current epoch of a group. Raises HTTPException if the group is already restarting."""
        lifecycle = self.known(group).lifecycle
        if lifecycle.is_over:
            raise HTTPException(409, f"group {group} starts again by itself (down: {lifecycle.cause})")
        return lifecycle.epoch

    def restart(self, group: int, epoch: int, owner: DrainOwner = "operator") -> None:
        """Migrate the group's requests and restart it, even if it hangs during startup.

        An operator's restart ends the operator's drain.
        """
        if owner == "operator":
            self.known(group).drains.pop(owner, None)
        cause = "restart asked for by an operator" if owner == "operator" else "restart after failed audits"
        self._groups.kill(group, epoch, cause, planned=True)

    def known(self, group: int) -> KnownGroup:
        if (known := self._groups.known(group)) is None:
            there = ", ".join(map(str, self._groups.ids())) or "none"
            raise HTTPException(404, f"there is no worker group {group}; there are {there}")
        return known
