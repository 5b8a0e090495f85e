"""Reads and writes HOST:PORT, and holds the limits on addresses."""

from __future__ import annotations

from ipaddress import ip_address
from urllib.parse import urlsplit

#: How many frontends may share the same worker groups.
MAX_FRONTENDS = 16


def split_address(text: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` or ``[V6]:PORT``. The host has no brackets. Raises ValueError.

    The brackets are optional, because a manifest writes ``$(POD_IP):PORT`` for both address families.
    """
    message = f"must be HOST:PORT, got {text!r}"
    host, _, port_text = text.rpartition(":")
    netloc = join_address(host, port_text)
    try:
        parts = urlsplit(f"//{netloc}")
        port = parts.port
    except ValueError:
        raise ValueError(message) from None
    # A URL may have more parts, such as a user or a path.
    if not parts.hostname or port is None or join_address(parts.hostname, port).lower() != netloc.lower():
        raise ValueError(message)
    return host.strip("[]"), port  # in its own case, which matters in the name of a network interface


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
