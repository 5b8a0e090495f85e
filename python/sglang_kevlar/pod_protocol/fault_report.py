"""What a server with siblings tells our router about its recent faults, so that the router's account is the fleet's.

The server repeats a fault in each `SiblingReport` while it lasts, and for `REPEAT_S` afterwards. The router counts what
has become of the requests that are named here, and the server does not.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

REPEAT_S = 10.0
#: One frontend reports at most so many faults, the latest ones.
MAX_FAULTS = 16
MAX_CAUSE_CHARS = 300

_Word = Annotated[str, Meta(max_length=64)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class FaultReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """Routers and servers are upgraded separately, so a new field needs a default."""

    #: The same in each repetition. One fault has several, if requests leave in portions or through several frontends.
    id: _Word
    #: the group and the epoch of the replica, in the server that reports
    replica: _Word
    #: a `LossKind`, or one of a later release
    kind: _Word
    #: empty with an --admin-port, which hides the status from clients
    cause: Annotated[str, Meta(max_length=MAX_CAUSE_CHARS)]
    #: the time since the fault began, and how much of it passed before it was detected
    age_s: Seconds
    detect_s: Seconds
    #: whether the replica is still out of service, or a request still awaits its next token
    is_ongoing: bool = False
    #: `SiblingReport.server` of the sibling whose replica has failed under borrowed requests; empty for an own replica
    lender: _Word = ""
    #: By `RouterAttempt.name`: the pause between the tokens of each interrupted request; None until it has resumed.
    stalls_s: dict[str, Seconds | None] = {}
