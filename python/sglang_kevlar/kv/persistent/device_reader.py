"""Copies KV from a peer rank's GPU pool: on the same GPU, or on one reachable over NVLink or PCIe.

The peer stamps slots with an allocation number before a forward pass writes KV to them, and each page hash records that
number (`device_pool`). So copied KV matches its hash if the stamp is unchanged after the copy.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from sglang_kevlar.kv.persistent.device_memory import DeviceMemory, DeviceTensors, Piece
from sglang_kevlar.kv.persistent.memory import Description, is_owned
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable
from sglang_kevlar.kv.persistent.reader import PoolReader

logger = logging.getLogger(__name__)

#: size of the temporary buffer for rows in transit
_STEP_BYTES = 8 << 20
#: how often to check whether the peer has discarded its pool
_POLL_INTERVAL_S = 0.1


class DeviceReader(PoolReader):
    def __init__(self, path: str, own: Description, numbers: torch.Tensor, tensors: DeviceTensors, stream: Any) -> None:
        """``numbers`` are the allocation stamps of the local pool, one row per page. ``tensors`` allocated that pool.

        ``stream`` is the CUDA stream of the forward passes, or None if they run on the scheduler's stream.
        """
        super().__init__(path, own, numbers.shape[1], 0)
        self._path = path
        self._numbers = numbers
        self._tensors = tensors
        self._stream = stream
        self._refused = False
        self._memory = DeviceMemory(torch.cuda.current_device())
        #: held while the peer's memory is in use
        self._lock = threading.Lock()
        self._mapped: list[Piece] = []
        #: (local buffer, peer's buffer); the last pair is the allocation stamps
        self._pairs: list[tuple[torch.Tensor, torch.Tensor]] = []

    def refresh(self) -> PageHashTable | None:
        return None if self._refused else super().refresh()

    def _copy_pages(
        self, pool: Sequence[Any], pages: np.ndarray, there: np.ndarray, proof: np.ndarray
    ) -> np.ndarray | bool:
        if not len(there):
            return False
        device = self._numbers.device
        here, other = (torch.from_numpy(each).long().to(device) for each in (pages, there))
        with self._lock:
            try:
                if not self._mapped:
                    self._map([*pool, self._numbers])
            except FileNotFoundError:
                self._release()  # the peer is just rebuilding its pool
            except OSError as error:
                logger.warning("Cannot read another group's KV cache; the KV will be recomputed: %s", error)
                self._refused = True
                self._release()
            if not self._pairs or there.max() >= min(len(theirs) for _, theirs in self._pairs):
                return False
            # A running forward pass may still use these slots, for a request that has finished.
            stream = self._stream or torch.cuda.current_stream()
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                *kv, (_, stamps) = self._pairs
                for ours, theirs in kv:
                    step_rows = max(1, _STEP_BYTES // ours[0].nbytes)
                    for to, source in zip(here.split(step_rows), other.split(step_rows), strict=True):
                        ours.index_copy_(0, to, theirs.index_select(0, source))
                now = stamps.index_select(0, other)[:, 0].cpu()
        return now.numpy().view(np.uint64) == proof[:, 2]

    def _map(self, own: Sequence[torch.Tensor]) -> None:
        """Map the peer's buffers read-only. Raises OSError if the driver refuses."""
        name = os.path.basename(self._path)
        for number, piece in enumerate(self._tensors.pieces):
            # SGLang may have keys and values in one tensor, half and half.
            parts = [rows for rows in own if 0 <= rows.data_ptr() - piece.address < piece.size]
            if not parts:
                raise OSError("the pool has tensors other than KV buffers")
            descriptor, size = self._tensors.of_other(name, number)
            try:
                theirs = self._memory.adopt(descriptor, size, writes=False)
            finally:
                os.close(descriptor)
            self._mapped.append(theirs)
            size //= len(parts)
            for place, ours in enumerate(parts):
                part = Piece(theirs.address + place * size, size)
                shape = size // ours[0].nbytes, ours.shape[1]
                self._pairs.append((ours, self._memory.tensor(part, shape, ours.dtype)))
        threading.Thread(target=self._watch, name="kevlar-neighbour", daemon=True).start()

    def _watch(self) -> None:
        """Unmap the peer's pool when the peer discards it; until then the GPU has no space for a new pool."""
        torch.cuda.set_device(self._numbers.device)
        while is_owned(self._path):
            time.sleep(_POLL_INTERVAL_S)
        with self._lock:
            self._release()

    def _release(self) -> None:
        self._pairs = []
        while self._mapped:
            self._memory.release(self._mapped.pop())
