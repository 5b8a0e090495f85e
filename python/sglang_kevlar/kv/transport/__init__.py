"""Transports for KV cache replication: shared memory, TCP and Mooncake. `base` has their common interface."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

import numpy as np
from xxhash import xxh3_64, xxh3_64_intdigest

from sglang_kevlar.kv.transport import mooncake
from sglang_kevlar.kv.transport.base import Incoming, Outgoing, Transport, TransportError
from sglang_kevlar.kv.transport.shared_memory import SharedMemory
from sglang_kevlar.kv.transport.tcp import Tcp

__all__ = [
    "Incoming",
    "Outgoing",
    "Transport",
    "TransportError",
    "checksum",
    "checksums",
    "choose",
    "digest",
    "require",
]


_DIGEST_BYTES = 16
#: A block up to this size is hashed in less time than it takes to get the GIL back.
_HOLDS_GIL_BYTES = 256 << 10


def checksum(block: memoryview) -> int:
    """A checksum against accidental corruption of a block. It takes a tenth of the time of `zlib.crc32`."""
    if block.nbytes > _HOLDS_GIL_BYTES:
        hasher = xxh3_64()
        hasher.update(block)  # releases the GIL, which the scheduler's thread needs
        return hasher.intdigest()
    return xxh3_64_intdigest(block)


def checksums(blocks: np.ndarray | Sequence[memoryview]) -> list[int]:
    """The `checksum` of each of some blocks of one size, such as the rows of a uint8 array."""
    return list(map(checksum if len(blocks[0]) > _HOLDS_GIL_BYTES else xxh3_64_intdigest, blocks))  # type: ignore[arg-type]


def digest(block: memoryview) -> bytes:
    """A cryptographic digest, which proves the origin of a block on a transport that is not `authentic`."""
    return blake2b(block, digest_size=_DIGEST_BYTES).digest()


def require(name: str) -> None:
    """Raises TransportError with the cause and the remedy if this machine lacks what a transport needs."""
    if name == "mooncake":
        mooncake.load()


def choose(name: str, host: str) -> Transport:
    """Create the transport ``name`` (--shadow-transport). Peers reach it at ``host``. Raises TransportError."""
    if name == "mooncake":
        return mooncake.Mooncake(host)
    if name == "tcp":
        return Tcp()
    return SharedMemory()
