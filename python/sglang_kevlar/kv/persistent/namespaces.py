"""Namespaces of page hashes: KV of other weights, adapters or tenants has other hashes, and so nobody finds it.

A radix tree needs a namespace as it is, and not as a hash. So the pool's memory has a table of them.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from sglang_kevlar.kv.replication.keys import root_key

logger = logging.getLogger(__name__)

#: Room for the namespaces, twice. Each half takes some 60,000 cache salts.
NAMESPACES_BYTES = 8 << 20
_LENGTH_BYTES = 8
#: bits of the first word that say how many bytes are used; the others say how often the records were written anew
_USED = 40


class Namespace(NamedTuple):
    """What KV depends on beside its tokens, and who may share it."""

    #: name of the weights
    content: str
    #: contains the adapter
    extra_key: str | None
    cache_salt: str | None

    @property
    def hash(self) -> bytes:
        """It takes the place of the hash of the page before, for a first page."""
        return root_key(*self)


class NamespaceTable:
    """It lies in the pool's memory, one record behind the other.

    The memory has two halves. Records are written anew into the other half, and one word says which half counts. So
    whenever the rank dies, the namespaces of all its pages are there.
    """

    def __init__(self, memory: Any) -> None:
        """``memory`` has `NAMESPACES_BYTES` bytes."""
        self._word = np.frombuffer(memory, np.uint64, 1)
        self._memory = memory
        self._hashes: dict[Namespace, bytes] = {}
        self._namespaces: dict[bytes, Namespace] = {}
        #: what `read` has seen: how often the records were written anew, and so many bytes of them
        self._seen = (-1, 0)
        #: how many namespaces have to come before `make_room` looks again for those without pages
        self._patience = 0
        self._was_full = False

    def _state(self) -> tuple[int, int]:
        return divmod(int(self._word[0]), 1 << _USED)

    def _records(self, anew: int) -> memoryview:
        """The half that counts when the records were written anew so often."""
        half = (len(self._memory) - _LENGTH_BYTES) // 2
        begin = _LENGTH_BYTES + half * (anew % 2)
        return memoryview(self._memory)[begin : begin + half]

    def clear(self) -> None:
        self._write_anew([])

    def add(self, namespace: Namespace) -> bytes | None:
        """Returns its hash, or None if there is no more room. Then its pages get no hashes, so that the next ranks of a
        group, which may have died at different steps, find the same ones."""
        if (hash_ := self._hashes.get(namespace)) is None:
            anew, used = self._state()
            self._patience -= 1
            record = _record_of(namespace)
            records = self._records(anew)
            if used + len(record) > len(records):
                if not self._was_full:
                    logger.warning(
                        "The KV of requests with other cache salts or adapters is not kept for now: the pool has KV "
                        "of %d of them already",
                        len(self._hashes),
                    )
                self._was_full = True
                return None
            records[used : used + len(record)] = record
            self._word[0] = anew << _USED | used + len(record)
            hash_ = self._hashes[namespace] = namespace.hash
        return hash_

    def make_room(self, begun: Callable[[Sequence[bytes]], np.ndarray]) -> None:
        """Forget namespaces without pages, if there is little room left. To be called before `add`, whose results are
        to get pages. ``begun``: which of these hashes are those before a page."""
        _, used = self._state()
        if used <= len(self._memory) // 4 or self._patience > 0:
            return
        kept = begun(list(self._hashes.values())).tolist()
        self._write_anew([namespace for namespace, has_pages in zip(self._hashes, kept, strict=True) if has_pages])
        self._patience = len(self._hashes) // 4
        self._was_full = False

    def _write_anew(self, namespaces: Sequence[Namespace]) -> None:
        anew = self._state()[0] + 1
        written = b"".join(map(_record_of, namespaces))
        self._records(anew)[: len(written)] = written
        self._word[0] = anew << _USED | len(written)
        self._hashes = {namespace: hash_ for namespace in namespaces if (hash_ := self._hashes.get(namespace))}

    def read(self) -> dict[bytes, Namespace]:
        """What a rank has written here, by hash. Raises ValueError if that is just being written anew."""
        anew, used = self._state()
        seen, at = self._seen
        if seen != anew:
            self._hashes, self._namespaces, at = {}, {}, 0
        records = self._records(anew)
        while at < used:
            begin = at + _LENGTH_BYTES
            at = begin + int.from_bytes(records[at:begin], "little")
            parts = json.loads(bytes(records[begin:at]))
            if not isinstance(parts, list) or len(parts) != len(Namespace._fields):
                raise ValueError("the records are just being written anew")
            namespace = Namespace(*parts)
            hash_ = self._hashes[namespace] = namespace.hash
            self._namespaces[hash_] = namespace
        self._seen = anew, used
        return self._namespaces


def _record_of(namespace: Namespace) -> bytes:
    record = json.dumps(namespace).encode()  # a client may send text that has no UTF-8
    return len(record).to_bytes(_LENGTH_BYTES, "little") + record
