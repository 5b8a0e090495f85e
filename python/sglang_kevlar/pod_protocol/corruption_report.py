"""What a replica's auditing frontend tells the other frontends and routers that send requests to the replica."""

from __future__ import annotations

import msgspec

#: The member of a server's reply to a router's poll of ``/v1/loads``. It is null while the server has a sound replica.
CORRUPTION_FIELD = "corruption"


class CorruptionReport(msgspec.Struct, frozen=True):
    """Audits suggest that a replica is corrupt, so its responses are marked."""

    #: whether it keeps failing its known-answer audit, and so should leave service while a peer passes
    keeps_failing: bool = False
    #: of that audit, in nats
    difference: float = 0.0
    threshold: float = 0.0
