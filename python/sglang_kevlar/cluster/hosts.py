"""The label and the address under which other hosts know this one."""

from __future__ import annotations

import socket
from ipaddress import ip_address

import msgspec

from sglang_kevlar.config.addresses import is_loopback, split_address
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs
from sglang_kevlar.runtime import local_address


def label() -> str:
    """The name of this host, without characters that a label may not have."""
    name = "".join(c for c in socket.gethostname().partition(".")[0] if c.isascii() and (c.isalnum() or c in "-_"))
    return name.lstrip("-_")[:64] or "host"


def completed(kevlar: KevlarArgs, join: JoinArgs | None) -> KevlarArgs:
    """Add this host's label and address where the flags do not give them. A single-host launch needs neither."""
    if join is None and kevlar.listen is None:
        return kevlar
    address = kevlar.advertise
    if address is None:
        address = _listen_address(kevlar.listen) if kevlar.listen is not None else None
        if join is not None:
            address = local_address.towards(join.frontends[0])
    return msgspec.structs.replace(kevlar, advertise=address, host_label=kevlar.host_label or label())


def _listen_address(listen: str) -> str | None:
    """The host of ``listen``, or for a wildcard the address of this host's name; None if there is no usable one."""
    host, _ = split_address(listen)
    try:
        if not ip_address(host).is_unspecified:
            return host
    except ValueError:
        return host
    try:
        found = socket.gethostbyname(socket.gethostname())
    except OSError:
        return None
    return None if is_loopback(found) else found
