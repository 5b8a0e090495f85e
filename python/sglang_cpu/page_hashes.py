"""Hashes pages of tokens for SGLang's KV events, with the same results as SGLang's native module.

SGLang compiles that module on first use. That takes a minute or more on a small machine, during which no request is
served, and it needs a compiler and the OpenSSL headers.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from hashlib import sha256

_LARGEST = 2**32 - 1


class PageHashes:
    """Replaces the compiled module."""

    @staticmethod
    def get_hash(
        tokens: array[int], length: int, width: int, pairs: bool, prior: bytes | None, page: int | None = None
    ) -> str | list[str]:
        """One hash for all tokens, or one for each page. Each hash is chained to the previous one.

        Each of the ``length`` positions has ``width`` tokens. With ``pairs`` it has one, and is hashed with the next.
        """
        digest, hashes = prior or b"", []
        for data in _pages(tokens, length, width, pairs, page or max(1, length)):
            digest = sha256(digest + data).digest()
            hashes.append(digest.hex())
        if page is None:
            return hashes[0]
        return hashes if length else []


def load() -> type[PageHashes]:
    """Replaces ``native_hash._load_native_hash_module``."""
    return PageHashes


def _pages(tokens: array[int], length: int, width: int, pairs: bool, page: int) -> Iterator[bytes]:
    for start in range(0, max(1, length), page):
        end = min(start + page, length)
        words = list(tokens[start * width : end * width])
        if pairs:
            words = [
                token for pair in zip(tokens[start:end], tokens[start + 1 : end + 1], strict=True) for token in pair
            ]
        if max(words, default=0) > _LARGEST:
            yield b"\xff" + array("Q", words).tobytes()
        else:
            yield array("I", words).tobytes()
