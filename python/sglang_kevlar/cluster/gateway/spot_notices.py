"""Parses the notices in a cloud's instance metadata that announce that the machine will be reclaimed.

Each function takes the responses that `cluster.gateway.spot_watch` has fetched, and returns a notice, or None if there
is none. They raise ValueError, LookupError or TypeError for responses that are not in that cloud's format.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime

#: Google gives no time. It stops a machine this many seconds after the notice.
GOOGLE_NOTICE_S = 30.0
#: Azure announces some events days ahead, and may withdraw them. A group leaves only when at most this long remains.
LEAVE_WITHIN_S = 300.0
#: the Azure event types that terminate a machine's processes, or pause them for long
_AZURE_ENDS = ("Preempt", "Terminate", "Reboot", "Redeploy")


@dataclass(frozen=True)
class Notice:
    why: str
    #: how many seconds remain; None if reclamation has only become more likely
    seconds: float | None

    @property
    def is_imminent(self) -> bool:
        """Whether the group has to leave now. Until then it serves, and the frontends prefer other groups."""
        return self.seconds is not None and self.seconds <= LEAVE_WITHIN_S


def of_aws(action: str | None, recommendation: str | None, now: datetime) -> Notice | None:
    """``action``: ``spot/instance-action``. ``recommendation``: ``events/recommendations/rebalance``. None: there is no
    such item."""
    if action is not None:
        item = json.loads(action)
        left = datetime.fromisoformat(item["time"]) - now
        return Notice(f"AWS is to {item['action']} the machine", max(0.0, left.total_seconds()))
    if recommendation is not None:
        return Notice("AWS may soon take the machine back", None)
    return None


def of_google(preempted: str) -> Notice | None:
    """``preempted``: ``instance/preempted``."""
    if preempted not in ("TRUE", "FALSE"):
        raise ValueError(f"neither TRUE nor FALSE: {preempted[:100]!r}")
    return Notice("Google takes the machine back", GOOGLE_NOTICE_S) if preempted == "TRUE" else None


def of_azure(events: str, machine: str, now: datetime) -> Notice | None:
    """``events``: ``scheduledevents``, which covers other machines too. ``machine``: the name of this one."""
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
