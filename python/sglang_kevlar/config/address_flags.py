"""Parses and validates the addresses, URLs and names in flags.

Each ``usable_*`` function returns an error message for an invalid value, and None for a valid one.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

from sglang_kevlar.config.addresses import MAX_FRONTENDS, split_address


def address(text: str) -> tuple[str, int]:
    """`split_address` for an address that others must reach. Raises ValueError."""
    host, port = split_address(text)
    if port == 0 or not _can_be_host(host):
        raise ValueError(f"must be HOST:PORT, got {text!r}")
    return host, port


def _can_be_host(text: str) -> bool:
    """Whether ``text`` could be resolved at all. Rejects `front..svc` from a template with no namespace."""
    try:
        text.encode("idna")
    except UnicodeError:
        return False
    return re.search(r"\s", text) is None


def peer_service(text: str) -> str | None:
    """The value of --peers if it is a single HOST:PORT that resolves to all frontends, otherwise None."""
    return None if "=" in text or "," in text else text


def peer_addresses(text: str) -> dict[str, str]:
    """The listen address of each frontend in --peers, by name. Raises ValueError."""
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


def usable_peers(value: str) -> str | None:
    if peer_service(value) is not None:
        return usable_address(value)
    try:
        peer_addresses(value)
    except ValueError as error:
        return str(error)
    return None


def sibling_addresses(text: str) -> list[str]:
    """Each HOST:PORT of --siblings."""
    return [each.strip() for each in text.split(",") if each.strip()]


def usable_siblings(value: str) -> str | None:
    problems = map(usable_address, sibling_addresses(value) or [value])
    return next(filter(None, problems), None)


def usable_address(value: str) -> str | None:
    try:
        address(value)
    except ValueError as error:
        return str(error)
    return None


def worker_url(text: str) -> str:
    """Normalize an external worker's address to `http(s)://HOST:PORT`. Raises ValueError."""
    text = text.strip().rstrip("/")
    parts = urlsplit(text if "://" in text else f"http://{text}")
    message = f"must be http://HOST:PORT or https://HOST:PORT, got {text!r}"
    if "," in text:
        raise ValueError(f"{message}; separate multiple URLs with spaces")
    if parts.username is not None or parts.password is not None:
        raise ValueError(f"must not contain credentials, got some for {parts.hostname}; use --worker-api-key")
    try:
        port = parts.port
    except ValueError:
        raise ValueError(message) from None
    if parts.scheme == "grpc":
        raise ValueError(f"{message}; gRPC is not supported, so start the worker without --grpc-mode")
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise ValueError(message)
    if parts.query or parts.fragment or re.search(r"\s", text):
        raise ValueError(message)
    return parts.geturl()


def usable_urls(values: Sequence[str]) -> str | None:
    try:
        known = [worker_url(value) for value in values]
    except ValueError as error:
        return str(error)
    duplicate = next((url for url in known if known.count(url) > 1), None)
    return None if duplicate is None else f"must name each server once, got {duplicate} twice"


def usable_name(value: str | None) -> str | None:
    if value is None or re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}", value):
        return None
    return (
        f"must be 1 to 64 letters, digits, dots, dashes or underscores, starting with a letter or digit, got {value!r}"
    )


def usable_key(key: str | None) -> str | None:
    """Validate an API key that will be sent in an HTTP header."""
    if key == "":
        return "must not be empty"
    if key is not None and not key.isprintable():
        return "must not contain control characters; a secret made with `echo` ends with a newline"
    return None
