"""Blocks of KV for the tests of the replica store."""

from __future__ import annotations

import zlib
from array import array

import numpy as np

from sglang_kevlar.kv.replication.protocol import ParcelMessage, Run
from sglang_kevlar.kv.replication.store import ShadowStore
from sglang_kevlar.kv.transport import checksum

BLOCK = 64
ORIGIN = ("adapter", "salt")


def content(key: bytes) -> np.ndarray:
    """The bytes that belong to a key."""
    return np.random.default_rng(zlib.crc32(key)).integers(0, 256, BLOCK, dtype=np.uint8)


def tokens(keys: list[bytes]) -> bytes:
    """Two tokens for each block."""
    return array("q", [number for key in keys for number in (len(key), zlib.crc32(key))]).tobytes()


def names(prefix: str, count: int) -> list[bytes]:
    return [f"{prefix}{number}".encode() for number in range(count)]


def parcel(
    keys: list[bytes], data: np.ndarray, parent: bytes | None = None, request: bytes | None = None
) -> ParcelMessage:
    checksums = [checksum(row.data) for row in data]
    return ParcelMessage(
        session="",
        sequence=0,
        offset=0,
        runs=[Run(len(keys), parent, ORIGIN, request)],
        keys=keys,
        checksums=checksums,
        tokens=tokens(keys),
    )


def put(
    store: ShadowStore, keys: list[bytes], parent: bytes | None = None, request: bytes | None = None
) -> list[bytes]:
    data = np.stack([content(key) for key in keys])
    return store.put(parcel(keys, data, parent, request), data)
