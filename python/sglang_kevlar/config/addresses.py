"""Reads and writes HOST:PORT, and holds the limits on addresses."""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

#: How many frontends may share the same worker groups.
MAX_FRONTENDS = 16


def split_address(text: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` or ``[V6]:PORT``. The host has no brackets. Raises ValueError."""
    message = f"must be HOST:PORT, got {text!r}"
    try:
        parts = urlsplit(f"//{text}")
        host, port = parts.hostname, parts.port
    except ValueError:
        raise ValueError(f"{message}; an IPv6 address needs brackets" if text.count(":") > 1 else message) from None
    # A URL may have more parts, such as a user or a path.
    if not host or port is None or join_address(host, port).lower() != text.lower():
        raise ValueError(message)
    return host, port


def join_address(host: str, port: int | str) -> str:
    return f"{bracketed(host)}:{port}"


def bracketed(host: str) -> str:
    """``host`` as it stands before a port."""
    return f"[{host}]" if ":" in host and not host.startswith("[") else host


def is_loopback(host: str) -> bool:
    """Whether only this host can reach ``host``."""
    try:
        return ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host == "localhost"
