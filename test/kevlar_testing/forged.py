"""Corrupts bytes without changing their CRC-32."""

from __future__ import annotations

#: the CRC-32 generator polynomial: XORing it into a message at any offset leaves the checksum unchanged
_GENERATOR = 0x104C11DB7
BYTES = 5


def with_the_same_crc(data: bytes, at: int) -> bytes:
    """Corrupt ``data`` at offset ``at``, which must be at least BYTES before the end."""
    changed = bytearray(data)
    for position in range(33):
        if _GENERATOR >> (32 - position) & 1:
            changed[at + position // 8] ^= 1 << position % 8
    return bytes(changed)
