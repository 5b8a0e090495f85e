"""The cluster key, and how ZMQ sockets are secured with it.

All members of a cluster share one secret, in a file or an environment variable. Their sockets use it for ZMQ's CURVE
mechanism, so every frame is encrypted and authenticated, and a process without the key fails the handshake.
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
from sglang_kevlar.config.flag_table import KEY_ENVIRONMENT

#: Environment variable that holds the key itself, as an alternative to a file.
ENVIRONMENT = KEY_ENVIRONMENT
#: 32 bytes in Z85.
_KEY_CHARACTERS = 40
#: How many bytes CURVE adds to a frame: the name of a command, a nonce, flags and an authenticator.
_CURVE_OVERHEAD_BYTES = 33
#: The ZAP domain in which clients are authenticated.
_ZAP_DOMAIN = "kevlar"
#: How long a client has to prove that it has the key. Until then it costs only a file descriptor.
_HANDSHAKE_TIMEOUT_MS = 5_000
#: ZMQ's heartbeat interval, and the silence after which it closes a connection.
_HEARTBEAT_INTERVAL_MS, _HEARTBEAT_TIMEOUT_MS = 1_000, 10_000


class ClusterKeyError(Exception):
    """The key is unreadable or invalid. The message is for the operator and does not contain the key."""


@dataclass(frozen=True)
class ClusterKey:
    """The key pair of a cluster, in Z85. Every member has both parts, and uses them as server and as client."""

    secret: bytes = field(repr=False)
    public: bytes


def generate() -> str:
    """Generate a new key as one line of text."""
    return zmq.curve_keypair()[1].decode()


def load(path: str | None) -> ClusterKey | None:
    """Read the key from ``path``, or else from the environment. None if neither is set. Raises ClusterKeyError."""
    if path is None:
        text, source = os.environ.get(ENVIRONMENT), ENVIRONMENT
        if text is None:
            return None
    else:
        source = path
        try:
            with open(path, "rb") as file:
                if stat.S_IMODE(os.fstat(file.fileno()).st_mode) & 0o077:
                    raise ClusterKeyError(f"the cluster key {path} is accessible to other users: chmod 600 it")
                text = text_of(file.read(1000))
        except OSError as error:
            raise ClusterKeyError(f"cannot read the cluster key: {error}") from None
        except ValueError as error:
            raise ClusterKeyError(f"cannot read the cluster key {path}: {error}") from None
    # A variable that was filled from a file may start with the file's byte-order mark.
    secret = text.removeprefix("\ufeff").strip().encode()
    try:
        if len(secret) != _KEY_CHARACTERS:
            raise ValueError
        return ClusterKey(secret, zmq.curve_public(secret))
    except (ValueError, zmq.ZMQError):
        message = f"{source} is not a valid cluster key; generate one with python -m sglang_kevlar.cluster.keys"
        raise ClusterKeyError(message) from None


def secure_server(socket: zmq.Socket[bytes], key: ClusterKey | None) -> None:
    """Call this before the socket is bound. `admit_only` must have been called for its context."""
    socket.setsockopt(zmq.HANDSHAKE_IVL, _HANDSHAKE_TIMEOUT_MS)
    _enable_heartbeats(socket)
    if key is not None:
        socket.curve_server = True
        socket.curve_publickey, socket.curve_secretkey = key.public, key.secret
        socket.setsockopt_string(zmq.ZAP_DOMAIN, _ZAP_DOMAIN)


def secure_client(socket: zmq.Socket[bytes], key: ClusterKey | None) -> None:
    """Call this before the socket connects. It then accepts only servers with the same key."""
    _enable_heartbeats(socket)
    if key is not None:
        socket.curve_publickey, socket.curve_secretkey = key.public, key.secret
        socket.curve_serverkey = key.public


def limit_frames(socket: zmq.Socket[bytes], largest: int, key: ClusterKey | None) -> None:
    """Accept frames of up to ``largest`` bytes. Call this before the socket is bound or connected.

    ZMQ closes a connection on which a longer frame arrives. It compares the limit with the encrypted frame, which is
    longer.
    """
    socket.setsockopt(zmq.MAXMSGSIZE, largest + (0 if key is None else _CURVE_OVERHEAD_BYTES))


def admit_only(context: zmq.Context[zmq.Socket[bytes]], key: ClusterKey | None) -> ThreadAuthenticator | None:
    """Start the thread that authenticates clients of this context's sockets. The caller must ``stop`` it."""
    if key is None:
        return None
    authenticator = ThreadAuthenticator(context)
    authenticator.start()
    authenticator.configure_curve_callback(_ZAP_DOMAIN, _KeyVerifier(key))
    return authenticator


class _KeyVerifier:
    def __init__(self, key: ClusterKey) -> None:
        self._public = key.public

    def callback(self, domain: str, key: bytes) -> bool:
        return key == self._public


def _enable_heartbeats(socket: zmq.Socket[bytes]) -> None:
    socket.setsockopt(zmq.HEARTBEAT_IVL, _HEARTBEAT_INTERVAL_MS)
    socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, _HEARTBEAT_TIMEOUT_MS)
