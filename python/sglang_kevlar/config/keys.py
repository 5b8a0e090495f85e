"""The key of a cluster, and how sockets are secured with it.

All members of a cluster have the same secret, in a file or an environment variable. Their sockets use it with CURVE of
ZMQ. So every frame is encrypted and authenticated, and a process without the key fails at the handshake.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass, field

import zmq
import zmq.auth
from zmq.auth.thread import ThreadAuthenticator

from sglang_kevlar.config.addresses import is_loopback as is_loopback
from sglang_kevlar.config.files import text_of

#: environment variable with the key itself, for use without a file
ENVIRONMENT = "SGLANG_KEVLAR_CLUSTER_KEY"
#: number of characters in a key: 32 bytes in Z85
_LENGTH = 40
#: How many bytes CURVE adds to a frame: the name of a command, a nonce, flags and an authenticator.
_SEAL_BYTES = 33
#: name under which sockets ask whether a client may connect
_DOMAIN = "kevlar"
#: Milliseconds within which a client has to prove that it has the key. Until then it only costs a file descriptor.
_HANDSHAKE = 5_000
#: how often ZMQ asks a peer whether it is there, and after how long a silent connection is closed, in milliseconds
_HEARTBEAT, _HEARTBEAT_TIMEOUT = 1_000, 10_000


class ClusterKeyError(Exception):
    """There is no key, or it is not valid. The message is for the operator and does not contain the key."""


@dataclass(frozen=True)
class ClusterKey:
    """The key pair of a cluster, in Z85. Every member has both parts, and uses them as server and as client."""

    secret: bytes = field(repr=False)
    public: bytes


def generate() -> str:
    """Make a new key: one line of text."""
    return zmq.curve_keypair()[1].decode()


def load(path: str | None) -> ClusterKey | None:
    """Read the key from ``path``, or else from the environment. None: neither is given. Raises ClusterKeyError."""
    if path is None:
        text, source = os.environ.get(ENVIRONMENT), ENVIRONMENT
        if text is None:
            return None
    else:
        source = path
        try:
            with open(path, "rb") as file:
                if stat.S_IMODE(os.fstat(file.fileno()).st_mode) & 0o077:
                    raise ClusterKeyError(f"others than its owner may read the cluster key {path}: chmod 600 it")
                text = text_of(file.read(1000))
        except OSError as error:
            raise ClusterKeyError(f"cannot read the cluster key: {error}") from None
        except ValueError as error:
            raise ClusterKeyError(f"cannot read the cluster key {path}: {error}") from None
    # A shell that reads a file into the variable leaves the mark of an editor in it.
    secret = text.removeprefix("\ufeff").strip().encode()
    try:
        if len(secret) != _LENGTH:
            raise ValueError
        return ClusterKey(secret, zmq.curve_public(secret))
    except (ValueError, zmq.ZMQError):
        raise ClusterKeyError(f"{source} is no cluster key; python -m sglang_kevlar.cluster.keys makes one") from None


def secure_server(socket: zmq.Socket[bytes], key: ClusterKey | None) -> None:
    """Call this before the socket is bound. `admit_only` must have been called for its context."""
    socket.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE)
    _watch_connections(socket)
    if key is not None:
        socket.curve_server = True
        socket.curve_publickey, socket.curve_secretkey = key.public, key.secret
        socket.setsockopt_string(zmq.ZAP_DOMAIN, _DOMAIN)


def secure_client(socket: zmq.Socket[bytes], key: ClusterKey | None) -> None:
    """Call this before the socket connects. It then speaks only to servers with the same key."""
    _watch_connections(socket)
    if key is not None:
        socket.curve_publickey, socket.curve_secretkey = key.public, key.secret
        socket.curve_serverkey = key.public


def limit_frames(socket: zmq.Socket[bytes], largest: int, key: ClusterKey | None) -> None:
    """Accept frames of up to ``largest`` bytes. Call this before the socket is bound or connected.

    ZMQ closes a connection on which a longer frame arrives. It compares the limit with the encrypted frame, which is
    longer.
    """
    socket.setsockopt(zmq.MAXMSGSIZE, largest + (0 if key is None else _SEAL_BYTES))


def admit_only(context: zmq.Context[zmq.Socket[bytes]], key: ClusterKey | None) -> ThreadAuthenticator | None:
    """Start the thread that decides which clients may connect to the sockets of this context. ``stop`` ends it."""
    if key is None:
        return None
    authenticator = ThreadAuthenticator(context)
    authenticator.start()
    authenticator.configure_curve_callback(_DOMAIN, _Holders(key))
    return authenticator


class _Holders:
    def __init__(self, key: ClusterKey) -> None:
        self._public = key.public

    def callback(self, domain: str, key: bytes) -> bool:
        return key == self._public


def _watch_connections(socket: zmq.Socket[bytes]) -> None:
    socket.setsockopt(zmq.HEARTBEAT_IVL, _HEARTBEAT)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, _HEARTBEAT_TIMEOUT)
