"""Hints for routing that HTTP middleware passes to `server.failover`, past SGLang's endpoints."""

from __future__ import annotations

from contextvars import ContextVar

#: the header X-SMG-Routing-Key, which SGLang reads in only some of its endpoints
routing_key: ContextVar[str | None] = ContextVar("routing_key", default=None)
#: the group that was chosen for a request before the request was parsed
chosen_group: ContextVar[int | None] = ContextVar("chosen_group", default=None)
