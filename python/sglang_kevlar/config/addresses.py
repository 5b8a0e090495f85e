"""Host address helpers and limits."""

from __future__ import annotations

from ipaddress import ip_address

#: How many frontends may share the same worker groups.
MAX_FRONTENDS = 16


def is_loopback(host: str) -> bool:
    """Whether only this host can reach ``host``."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
