"""Copies KV from the pool of another rank on a GPU: on the same one, or on one that NVLink or PCIe reaches.

That rank writes a number beside the slots that it gives out before a pass writes KV there, and a hash has the number of
its page (`device_pool`). So KV is that of its hash if the same number still stands there when it has been copied.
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

#: so much memory is taken for rows that are on their way
_STEP_BYTES = 8 << 20
#: seconds between two looks whether the other rank begins anew
_LOOK = 0.1


class DeviceReader(PoolReader):
    def __init__(self, path: str, own: Description, numbers: torch.Tensor, tensors: DeviceTensors, stream: Any) -> None:
        """``numbers``: those beside our slots, with a row for each page. ``tensors`` has made our pool.

        ``stream``: that of our passes; None if they run in the scheduler's."""
        super().__init__(path, own, numbers.shape[1], 0)
        self._path = path
        self._numbers = numbers
        self._tensors = tensors
        self._stream = stream
        self._refused = False
        self._memory = DeviceMemory(torch.cuda.current_device())
        #: held while the other rank's memory is used
        self._lock = threading.Lock()
        self._mapped: list[Piece] = []
        #: our rows, and those of the other rank; the last ones are the numbers
        self._pairs: list[tuple[torch.Tensor, torch.Tensor]] = []

    def look(self) -> PageHashTable | None:
        return None if self._refused else super().look()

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
                self._release()  # the other rank is just beginning anew
            except OSError as error:
                logger.warning("KV of another group cannot be read, and is computed again: %s", error)
                self._refused = True
                self._release()
            if not self._pairs or there.max() >= min(len(theirs) for _, theirs in self._pairs):
                return False
            # A pass that runs may still use these slots, for a request that has ended.
            stream = self._stream or torch.cuda.current_stream()
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                *kv, (_, given_out) = self._pairs
                for ours, theirs in kv:
                    most = max(1, _STEP_BYTES // ours[0].nbytes)
                    for to, source in zip(here.split(most), other.split(most), strict=True):
                        ours.index_copy_(0, to, theirs.index_select(0, source))
                now = given_out.index_select(0, other)[:, 0].cpu()
        return now.numpy().view(np.uint64) == proof[:, 2]

    def _map(self, own: Sequence[torch.Tensor]) -> None:
        """Raises OSError for what the driver refuses."""
        name = os.path.basename(self._path)
        for number, piece in enumerate(self._tensors.pieces):
            # SGLang may have keys and values in one tensor, half and half.
            parts = [rows for rows in own if 0 <= rows.data_ptr() - piece.address < piece.size]
            if not parts:
                raise OSError("there is more beside the KV")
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
        """Let go of the memory when its rank begins anew, which has no room for another pool before."""
        torch.cuda.set_device(self._numbers.device)
        while is_owned(self._path):
            time.sleep(_LOOK)
        with self._lock:
            self._release()

    def _release(self) -> None:
        self._pairs = []
        while self._mapped:
            self._memory.release(self._mapped.pop())
