"""How other hosts see this one: by which label, and at which address."""

from __future__ import annotations

import socket
from ipaddress import ip_address

import msgspec

from sglang_kevlar.cluster.sockets import split_address
from sglang_kevlar.config.addresses import is_loopback
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs
from sglang_kevlar.runtime import local_address


def label() -> str:
    """The name of this host, without characters that a label may not have."""
    name = "".join(c for c in socket.gethostname().partition(".")[0] if c.isascii() and (c.isalnum() or c in "-_"))
    return name.lstrip("-_")[:64] or "host"


def completed(kevlar: KevlarArgs, join: JoinArgs | None) -> KevlarArgs:
    """Add the label and the address of this host where the flags do not give them.
    A launch that is alone needs neither."""
    if join is None and kevlar.listen is None:
        return kevlar
    address = kevlar.advertise
    if address is None:
        address = _own(kevlar.listen) if kevlar.listen is not None else None
        if join is not None:
            address = local_address.towards(join.frontends[0])
    return msgspec.structs.replace(kevlar, advertise=address, host_label=kevlar.host_label or label())


def _own(listen: str) -> str | None:
    """The address at which we listen, or for a wildcard the one that belongs to this host's name;
    None if there is none."""
    host = split_address(listen)[0].strip("[]")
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
