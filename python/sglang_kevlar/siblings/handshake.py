"""How two servers find out that they are siblings, before any prompt passes between them.

Addresses are reused, so whoever answers may be another deployment's pod. Each side therefore derives the keys of the
link's MACs from the shared key and from a nonce of each side, and the key itself is never sent. The borrower proves it
first, so a stranger who connects to a server learns nothing about the key. With TLS the lender vouches for its
certificate under that MAC, because a pod's certificate seldom names its address.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

import msgspec
from msgspec.msgpack import Decoder

from sglang_kevlar.config.configuration import MAX_TEXT, Configuration, Flags, is_secret
from sglang_kevlar.siblings.connection import Authenticator, Connection, LinkClosedError, LinkError
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.protocol import (
    NONCE_BYTES,
    SIBLING_VERSION,
    Decision,
    Hello,
    Introduction,
    KeyKind,
    Proof,
    Welcome,
)

T = TypeVar("T")


class MismatchError(LinkError):
    """The other side is no sibling of this server, and will not become one without a restart."""


class OwnAddressError(LinkError):
    """This server has reached itself."""


@dataclass(frozen=True)
class Identity:
    name: str
    launch: str
    configuration: Configuration
    key_kind: KeyKind
    key: bytes = field(repr=False)
    #: returns `Welcome.certificates`
    certificates: Callable[[], list[bytes]] = list
    location: Location = field(default_factory=Location)

    def hello(self) -> Hello:
        return Hello(SIBLING_VERSION, secrets.token_bytes(NONCE_BYTES), self.launch, self.key_kind)


async def as_borrower(connection: Connection, own: Identity, hello: Hello, certificate: bytes | None) -> Welcome:
    """``hello`` has been sent. ``certificate``: the lender's, with TLS. Raises LinkError."""
    theirs = await _receive(connection, Hello)
    _compare(hello, theirs)
    connection.sent, connection.received = _authenticators(own.key, hello, theirs)
    connection.send(Proof())
    try:
        welcome = await _receive(connection, Welcome)
    except LinkClosedError:
        raise MismatchError(f"it does not accept this server's {own.key_kind}") from None
    if certificate is not None and hashlib.sha256(certificate).digest() not in welcome.certificates:
        raise MismatchError("its TLS certificate is not the one that it says it has")
    connection.send(Introduction(own.name, _without_secrets(own.configuration)))
    if refusal := (await _receive(connection, Decision)).refusal:
        raise MismatchError(" ".join(refusal.split()))
    connection.is_established = True
    return welcome


async def receive_hello(connection: Connection) -> Hello:
    return await _receive(connection, Hello)


async def as_lender(connection: Connection, own: Identity, theirs: Hello) -> str:
    """Returns the borrower's name. Raises LinkError."""
    hello = own.hello()
    connection.send(hello)
    _compare(hello, theirs)
    connection.received, connection.sent = _authenticators(own.key, theirs, hello)
    await _receive(connection, Proof)
    connection.send(Welcome(own.name, own.certificates(), own.location))
    introduction = await _receive(connection, Introduction)
    if differences := _differences(introduction.configuration, _without_secrets(own.configuration)):
        refusal = f"it has another model or other flags: {'; '.join(differences)}"[:MAX_TEXT]
        connection.send(Decision(refusal))
        raise MismatchError(refusal)
    connection.send(Decision())
    connection.is_established = True
    return introduction.name


async def _receive(connection: Connection, kind: type[T]) -> T:
    return await connection.receive(Decoder(kind))


def _compare(own: Hello, theirs: Hello) -> None:
    if theirs.launch == own.launch:
        raise OwnAddressError("it is this server")
    if theirs.version != own.version:
        raise MismatchError(f"it has version {theirs.version} of the sibling protocol, and this server {own.version}")
    if theirs.key != own.key:
        raise MismatchError(f"its key differs: {own.key} here, {theirs.key} there")


def _authenticators(key: bytes, borrower: Hello, lender: Hello) -> tuple[Authenticator, Authenticator]:
    """Those of the borrower's frames and of the lender's."""
    to_lender, to_borrower = (
        Authenticator(hmac.digest(key, b"sglang-kevlar siblings: " + sender + borrower.nonce + lender.nonce, "sha256"))
        for sender in (b"borrower", b"lender")
    )
    return to_lender, to_borrower


def _differences(borrower: Configuration, lender: Configuration) -> list[str]:
    """The rule for joins, which lets a replica give some flags that its frontend does not. A sibling is both."""
    lender = msgspec.structs.replace(lender, version=borrower.version)
    return borrower.differences(lender) or [f"{each} (the reverse)" for each in lender.differences(borrower)]


def _without_secrets(configuration: Configuration) -> Configuration:
    """Without TLS a link is not encrypted, and a refusal repeats the values that differ."""
    flags = configuration.flags
    if flags is not None:
        flags = Flags(given=_hashing_secrets(flags.given), agreed=_hashing_secrets(flags.agreed))
    return msgspec.structs.replace(configuration, other=_hashing_secrets(configuration.other), flags=flags)


def _hashing_secrets(values: Mapping[str, str]) -> dict[str, str]:
    return {
        name: hashlib.sha256(value.encode()).hexdigest()[:8] if is_secret(name) else value
        for name, value in values.items()
    }
