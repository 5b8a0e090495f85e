"""Remembers requests that ended a worker group. Clients ask again after an error, and each time would end another."""

from __future__ import annotations

import copy
import pickle
from collections import OrderedDict
from hashlib import blake2b

from sglang.srt.managers import io_struct

from sglang_kevlar.core.in_flight import TokenizedRequest

#: Seconds for which an equal request is refused. The verdict may be wrong, or somebody may have repaired the cause.
REMEMBERED = 300.0
#: so many are remembered; the oldest is forgotten first
MOST = 1000


class PoisonCache:
    """Of one frontend. While there are none, it costs nothing."""

    def __init__(self) -> None:
        #: what the client was told, and until when that holds, by digest
        self._told: OrderedDict[bytes, tuple[str, float]] = OrderedDict()

    def add(self, request: TokenizedRequest, told: str, now: float) -> None:
        digest = _digest(request)
        self._told.pop(digest, None)
        self._told[digest] = told, now + REMEMBERED
        while len(self._told) > MOST:
            self._told.popitem(last=False)

    def find(self, request: TokenizedRequest, now: float) -> str | None:
        """What the client of an equal request was told."""
        while self._told and next(iter(self._told.values()))[1] <= now:
            self._told.popitem(last=False)
        return self._told.get(_digest(request), (None,))[0] if self._told else None


def _digest(request: TokenizedRequest) -> bytes:
    """Over all that makes a scheduler compute something else."""
    same = copy.copy(request)
    same.rid, same.http_worker_ipc, same.time_stats, same.mm_inputs = None, None, None, None
    try:
        encoded = io_struct.msgpack_encode(same)
    except (TypeError, ValueError, OverflowError, RecursionError):  # only a pickle holds numbers of any size
        encoded = pickle.dumps(same)
    digest = blake2b(encoded, digest_size=16)
    if request.mm_inputs is not None:  # its features cannot be encoded here, and have identities
        digest.update(repr([item.pad_values for item in request.mm_inputs.mm_items]).encode())
    return digest.digest()
