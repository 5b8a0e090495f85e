"""Reads the addresses and names that flags give to hosts and frontends."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from sglang_kevlar.config.addresses import MAX_FRONTENDS


def address(text: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` or ``[V6]:PORT``. Raises ValueError."""
    host, _, port = text.rpartition(":")
    if not _can_be_host(host) or not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65536:
        raise ValueError(f"must be HOST:PORT, got {text!r}")
    return host, int(port)


def _can_be_host(text: str) -> bool:
    """Whether a name could be looked up at all, unlike a URL, or `front..svc` of a template without a namespace."""
    try:
        text.encode("idna")
    except UnicodeError:
        return False
    return re.fullmatch(r"[^\s/]+", text) is not None


def peer_service(text: str) -> str | None:
    """The value of --peers if it is one HOST:PORT that stands for all frontends."""
    return None if "=" in text or "," in text else text


def peer_addresses(text: str) -> dict[str, str]:
    """The names in --peers, with the address at which each frontend listens. Raises ValueError."""
    addresses: dict[str, str] = {}
    for each in text.split(","):
        name, equals, at = each.strip().partition("=")
        if not equals or usable_name(name) is not None:
            raise ValueError(f"must be NAME=HOST:PORT,NAME=HOST:PORT, or HOST:PORT for all, got {each.strip()!r}")
        address(at)
        if name in addresses:
            raise ValueError(f"must name each frontend once, got {name} twice")
        addresses[name] = at
    if not 2 <= len(addresses) <= MAX_FRONTENDS:
        raise ValueError(f"must be 2 to {MAX_FRONTENDS} frontends, got {len(addresses)}")
    return addresses


def usable_peers(value: str | None) -> str | None:
    try:
        if value is not None and peer_service(value) is not None:
            address(value)
        elif value is not None:
            peer_addresses(value)
    except ValueError as error:
        return str(error)
    return None


def usable_address(value: str | None) -> str | None:
    try:
        if value is not None:
            address(value)
    except ValueError as error:
        return str(error)
    return None


def worker_url(text: str) -> str:
    """The address of a plain SGLang server, as `http://HOST:PORT`, whichever way it was typed. Raises ValueError."""
    text = text.strip().rstrip("/")
    parts = urlsplit(text if "://" in text else f"http://{text}")
    wrong = f"must be http://HOST:PORT or https://HOST:PORT, got {text!r}"
    if "," in text:
        raise ValueError(f"{wrong}; put spaces between several")
    if parts.username is not None or parts.password is not None:
        raise ValueError(f"must have no password, got one for {parts.hostname}; --worker-api-key has the servers' key")
    try:
        port = parts.port
    except ValueError:
        raise ValueError(wrong) from None
    if parts.scheme == "grpc":
        raise ValueError(f"{wrong}; a server speaks HTTP without --grpc-mode")
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise ValueError(wrong)
    if parts.query or parts.fragment or re.search(r"\s", text):
        raise ValueError(wrong)
    return parts.geturl()


def usable_urls(values: Sequence[str]) -> str | None:
    try:
        known = [worker_url(value) for value in values]
    except ValueError as error:
        return str(error)
    twice = next((url for url in known if known.count(url) > 1), None)
    return None if twice is None else f"must name each server once, got {twice} twice"


def usable_name(value: str | None) -> str | None:
    if value is None or re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", value):
        return None
    return f"must be 1 to 64 letters, digits, dots, dashes or underscores and begin with no dot or dash, got {value!r}"


def usable_key(key: str | None) -> str | None:
    """What is wrong with an API key that is sent in a header; None if nothing is."""
    if key == "":
        return "must not be empty"
    if key is not None and not key.isprintable():
        return "must not contain control characters; a secret made with `echo` ends with a newline"
    return None
