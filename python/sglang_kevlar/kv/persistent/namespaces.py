"""Namespaces of page hashes, which isolate the KV of different weights, adapters and tenants.

The radix tree needs the namespace itself rather than its hash, so the persistent memory has a table of namespaces.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from sglang_kevlar.kv.common.keys import root_key

logger = logging.getLogger(__name__)

#: Size of both halves of the table. Each half holds about 60,000 cache salts.
NAMESPACES_BYTES = 8 << 20
_LENGTH_BYTES = 8
#: The low bits of the first word count the used bytes; the high bits count the rewrites (the generation).
_USED_BITS = 40


class Namespace(NamedTuple):
    """What KV depends on besides its tokens. KV is shared only within a namespace."""

    #: name of the weights
    content: str
    #: contains the adapter
    extra_key: str | None
    cache_salt: str | None

    @property
    def hash(self) -> bytes:
        """Serves as the parent hash of a sequence's first page."""
        return root_key(*self)


class NamespaceTable:
    """An append-only list of namespace records in the persistent memory.

    The table is double-buffered: a rewrite goes to the inactive half, and one word selects the active half. So whenever
    the rank crashes, the table has the namespaces of all its pages.
    """

    def __init__(self, memory: Any) -> None:
        """``memory`` has `NAMESPACES_BYTES` bytes."""
        self._word = np.frombuffer(memory, np.uint64, 1)
        self._memory = memory
        self._hashes: dict[Namespace, bytes] = {}
        #: new namespaces to wait for before `compact_if_full` compacts the table again
        self._adds_until_compaction = 0
        self._was_full = False

    def _state(self) -> tuple[int, int]:
        return divmod(int(self._word[0]), 1 << _USED_BITS)

    def _records(self, generation: int) -> memoryview:
        """The half that is active in the given generation."""
        half = (len(self._memory) - _LENGTH_BYTES) // 2
        begin = _LENGTH_BYTES + half * (generation % 2)
        return memoryview(self._memory)[begin : begin + half]

    def clear(self) -> None:
        self._rewrite([])

    def add(self, namespace: Namespace) -> bytes | None:
        """Record a namespace and return its hash, or None if the table is full.

        The pages of an unrecorded namespace get no hashes. So all restarted ranks of a group find the same pages, even
        if their predecessors crashed in different steps.
        """
        if (hash_ := self._hashes.get(namespace)) is None:
            generation, used = self._state()
            self._adds_until_compaction -= 1
            record = _record_of(namespace)
            records = self._records(generation)
            if used + len(record) > len(records):
                if not self._was_full:
                    logger.warning(
                        "KV of new cache salts or adapters is not persisted for now: the namespace table is full "
                        "with %d entries",
                        len(self._hashes),
                    )
                self._was_full = True
                return None
            records[used : used + len(record)] = record
            self._word[0] = generation << _USED_BITS | used + len(record)
            hash_ = self._hashes[namespace] = namespace.hash
        return hash_

    def compact_if_full(self, begun: Callable[[Sequence[bytes]], np.ndarray]) -> None:
        """Drop namespaces without pages if the table is filling up.

        Call this before `add`, whose new namespaces have no pages yet. ``begun`` tells which of the given hashes are
        the parent of a page.
        """
        _, used = self._state()
        if used <= len(self._memory) // 4 or self._adds_until_compaction > 0:
            return
        in_use = begun(list(self._hashes.values())).tolist()
        self._rewrite([namespace for namespace, has_pages in zip(self._hashes, in_use, strict=True) if has_pages])
        self._adds_until_compaction = len(self._hashes) // 4
        self._was_full = False

    def _rewrite(self, namespaces: Sequence[Namespace]) -> None:
        generation = self._state()[0] + 1
        written = b"".join(map(_record_of, namespaces))
        self._records(generation)[: len(written)] = written
        self._word[0] = generation << _USED_BITS | len(written)
        self._hashes = {namespace: hash_ for namespace in namespaces if (hash_ := self._hashes.get(namespace))}

    def read(self) -> dict[bytes, Namespace]:
        """The recorded namespaces by hash."""
        generation, used = self._state()
        records, at = self._records(generation), 0
        self._hashes = {}
        while at < used:
            begin = at + _LENGTH_BYTES
            at = begin + int.from_bytes(records[at:begin], "little")
            namespace = Namespace(*json.loads(bytes(records[begin:at])))
            self._hashes[namespace] = namespace.hash
        return {hash_: namespace for namespace, hash_ in self._hashes.items()}


def _record_of(namespace: Namespace) -> bytes:
    record = json.dumps(namespace).encode()  # a client may send text that is not valid UTF-8
    return len(record).to_bytes(_LENGTH_BYTES, "little") + record
