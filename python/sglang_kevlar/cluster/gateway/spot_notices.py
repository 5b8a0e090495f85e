"""Reads what a cloud says of a machine that it is about to take back, in its instance metadata.

Each function gets the answers to what `cluster.gateway.spot_watch` asks, and returns a notice, or None if there is
none. They raise ValueError, LookupError or TypeError for answers that are not of that cloud.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: Google gives no time. It ends a machine so many seconds after the notice.
GOOGLE_LEAVES = 30.0
#: Azure announces some events days ahead, and may withdraw them. A group leaves only when no more than this is left.
LEAVE_WITHIN_S = 300.0
#: what Azure does to a machine that ends its processes, or stops them for long
_AZURE_ENDS = ("Preempt", "Terminate", "Reboot", "Redeploy")


@dataclass(frozen=True)
class Notice:
    why: str
    #: how many seconds are left; None: the end has only become more likely
    seconds: float | None

    @property
    def is_imminent(self) -> bool:
        """Whether the group has to leave now. Until then it serves, and the frontends prefer other groups."""
        return self.seconds is not None and self.seconds <= LEAVE_WITHIN_S


def of_aws(action: str | None, recommendation: str | None, now: datetime) -> Notice | None:
    """``action``: ``spot/instance-action``. ``recommendation``: ``events/recommendations/rebalance``. None: there is no
    such item."""
    if action is not None:
        told = json.loads(action)
        left = datetime.fromisoformat(told["time"]) - now
        return Notice(f"AWS is to {told['action']} the machine", max(0.0, left.total_seconds()))
    if recommendation is not None:
        return Notice("AWS may soon take the machine back", None)
    return None


def of_google(preempted: str) -> Notice | None:
    """``preempted``: ``instance/preempted``."""
    if preempted not in ("TRUE", "FALSE"):
        raise ValueError(f"neither TRUE nor FALSE: {preempted[:100]!r}")
    return Notice("Google takes the machine back", GOOGLE_LEAVES) if preempted == "TRUE" else None


def of_azure(events: str, machine: str, now: datetime) -> Notice | None:
    """``events``: ``scheduledevents``, which tells of other machines, too. ``machine``: the name of this one."""
    found = []
    for event in json.loads(events)["Events"]:
        if event["EventType"] in _AZURE_ENDS and machine in event["Resources"]:
            # An event that has begun has no time.
            at = parsedate_to_datetime(event["NotBefore"]) if event["NotBefore"] else now
            left = (at.replace(tzinfo=at.tzinfo or UTC) - now).total_seconds()
            found.append((max(0.0, left), event["EventType"]))
    if not found:
        return None
    seconds, kind = min(found)
    return Notice(f"Azure is to {kind.lower()} the machine", seconds)
