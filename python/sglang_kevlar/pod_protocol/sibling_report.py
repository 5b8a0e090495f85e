"""What a server with --siblings tells SGLang-Kevlar's router, in the reply to the router's poll of ``/v1/loads``.

That route needs what a client needs, so the report has nothing that ``/kevlar/status`` would not show to a client.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from sglang_kevlar.pod_protocol.fault_report import FaultReport, Seconds
from sglang_kevlar.pod_protocol.request_report import RequestReport

#: A request with this header asks for the report.
REPORT_HEADER = b"x-kevlar-sibling"
#: the member of the reply that has it
REPORT_FIELD = "sibling"

#: Differs between any two launches, whatever their host names and addresses. All frontends of a launch have the same.
ServerId = Annotated[str, Meta(max_length=64)]


class SiblingReport(msgspec.Struct, frozen=True):
    """Routers and servers are upgraded separately, so a new field needs a default."""

    server: Annotated[ServerId, Meta(min_length=1)]
    #: the sibling whose stores get this server's KV; empty if none does
    holder: ServerId = ""
    #: `GroupLoad.promotion_token_s` of this server's replicas
    promotion_token_s: Annotated[float, Meta(ge=0, le=1)] = 0.0
    #: whether a replica of its own serves, and is not suspect; None from an earlier release
    is_healthy: bool | None = None
    #: whether the server is shutting down
    is_leaving: bool = False
    #: the server's --host-label; empty with an --admin-port, which hides the status from clients
    host: Annotated[str, Meta(max_length=64)] = ""
    #: `siblings.protection.Protection`, for the router's status; empty with an --admin-port too
    protection: Annotated[str, Meta(max_length=64)] = ""
    #: By `RouterAttempt.name`: the routers' requests that are suspects, and all of them while no own replica is
    #: healthy.
    requests: dict[str, RequestReport] = {}
    #: By the same names: the requests that wait here, and would lose no work on another server. None if the server
    #: is too old to say.
    offered: list[str] | None = None
    #: None if the server is too old to say
    faults: list[FaultReport] | None = None
    #: The longest time for which any of its streams has now had no token; None without streams. A router cannot tell
    #: that from their events, because a parser may hold tokens back.
    longest_pause_s: Seconds | None = None
