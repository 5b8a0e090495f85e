"""Keeps the KV of different weights apart in HiCache's storage (``--hicache-storage-backend``).

SGLang's storage keys hash the tokens, the LoRA adapter and the salt. But the storage outlives weight updates and the
server, and other servers may share it. So each key also hashes a name for the weights: a digest of the tensors in the
ranks' memory. Equal weights have the same name, however they were loaded.

While the weights change, and while the cache may still hold KV of earlier weights, the name is random, so that no
lookup matches.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.constants import GPU_MEMORY_TYPE_WEIGHTS
from sglang.srt.managers.io_struct import AttachHiCacheStorageReqInput
from sglang.srt.managers.mm_utils import tensor_hash
from sglang.srt.mem_cache.hicache_storage import HiCacheStorageExtraInfo, PoolTransfer
from sglang.srt.runtime_context import get_memory, get_parallel

from sglang_kevlar.config.kv_identity import kv_identity
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.upstream.adapter import kv_api, scheduler_api
from sglang_kevlar.worker.collectives import min_over_ranks
from sglang_kevlar.worker.interfaces import KVConnector
from sglang_kevlar.worker.messages import WEIGHT_WRITERS

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import ScheduleBatch
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

#: SGLang's keys begin with this many hex digits. Some backends parse them as a number, or parse the suffix.
_DIGITS = 64
#: Each rank's digest has `_BITS` bits. `_UNKNOWN`: there is no digest, or the cache holds KV of other weights.
_BITS, _UNKNOWN = 62, -1
_NAME_BYTES = 16
#: how often, and at which interval, a flush polls for KV that is still being written or loaded
_FLUSH_POLLS, _FLUSH_POLL_INTERVAL_S = 1000, 0.01


class NamedStorage:
    """Wraps SGLang's storage backend, and hashes the name of the weights into each key."""

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self.name = os.urandom(_NAME_BYTES)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # SGLang checks whether the backend is Mooncake's
        return type(self.backend)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.backend, name)
        # SGLang's controllers pass keys only to these methods. Their calls to each other bypass this wrapper.
        return partial(self._call, value) if name.startswith("batch_") else value

    def _call(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        name = self.name
        return method(*(_named(name, arg) for arg in args), **{key: _named(name, arg) for key, arg in kwargs.items()})


def _named(name: bytes, value: Any) -> Any:
    """``value``, an argument of a backend method, with ``name`` hashed into any keys that it has."""
    if isinstance(value, str):
        return blake2b(value[:_DIGITS].encode(), digest_size=_DIGITS // 2, key=name).hexdigest() + value[_DIGITS:]
    if isinstance(value, list):
        return [_named(name, each) for each in value] if value and not isinstance(value[0], torch.Tensor) else value
    if isinstance(value, PoolTransfer) and value.keys is not None:
        return replace(value, keys=_named(name, value.keys))
    if isinstance(value, HiCacheStorageExtraInfo) and value.prefix_keys is not None:
        return replace(value, prefix_keys=_named(name, value.prefix_keys))
    return value


class HiCacheStorageConnector(KVConnector):
    """Wraps the storage backend in a `NamedStorage`, and keeps its name up to date.

    Always active, because a storage can be attached at run time.
    """

    def __init__(self, weight_fetches: tuple[type, ...] = ()) -> None:
        """``weight_fetches``: message types after which a thread writes to the weights, until the next plan."""
        self._weight_fetches = weight_fetches
        self._weight_writers = (*WEIGHT_WRITERS, *weight_fetches)
        #: the message types after which the name may change
        self._renaming = (*self._weight_writers, ShadowPlanReq, AttachHiCacheStorageReqInput)
        #: whether a storage is attached, or ever was
        self._has_storage = False
        #: whether this step has one of the `_renaming` messages
        self._may_rename = False
        #: whether the storage's name is the digest of the weights; otherwise it is random
        self._is_named = False
        #: whether a request may have changed the weights since their last digest
        self._changing = False
        #: whether a thread may be writing to the weights
        self._fetching = False
        #: digest of the LoRA adapters that were loaded at startup
        self._adapters = ""
        #: this rank's digest of the weights behind the cached KV; None if the cache is empty, or before the first
        #: digest
        self._cached_of: int | None = None

    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        self._has_storage = bool(get_memory().hicache_storage_backend)
        if self._scheduler.enable_hierarchical_cache:
            try:
                self._adapters = _weights_of_adapters(self._scheduler.tp_worker.model_runner.lora_manager)
            except Exception as error:
                logger.warning(
                    "Cannot hash the LoRA adapters, so this rank shares no KV through HiCache storage: %r", error
                )
                self._adapters = os.urandom(_NAME_BYTES).hex()
        self._storage()
        return bool(scheduler.enable_hierarchical_cache) or scheduler.tree_cache.cache_controller is not None

    def _storage(self) -> NamedStorage | None:
        controller = self._scheduler.tree_cache.cache_controller
        backend = None if controller is None else controller.storage_backend
        if backend is None or type(backend) is NamedStorage:
            return backend
        controller.storage_backend = storage = NamedStorage(backend)
        self._is_named = False
        return storage

    def lockstep_types(self) -> tuple[type, ...]:
        return self._renaming if self._has_storage else ()  # the name is made of the digests of all ranks

    def before_messages(self, messages: list[Any]) -> None:
        self._may_rename = False
        if not messages:
            return
        self._has_storage |= any(isinstance(message, AttachHiCacheStorageReqInput) for message in messages)
        if self._has_storage and any(isinstance(message, self._renaming) for message in messages):
            self._may_rename = True
            self._forget_name(messages)

    def after_messages(self) -> None:
        if self._may_rename and self._storage() is not None and not self._is_named and not self._weights_are_changing():
            self._name_storage()

    def has_pending_work(self) -> bool:
        return False

    def _forget_name(self, messages: Sequence[Any]) -> None:
        for message in messages:
            if isinstance(message, ShadowPlanReq):
                self._fetching &= not message.content
            elif isinstance(message, self._weight_writers):
                self._is_named, self._changing = False, True
                self._fetching |= isinstance(message, self._weight_fetches)
                if (storage := self._storage()) is not None:
                    storage.name = os.urandom(_NAME_BYTES)

    def _weights_are_changing(self) -> bool:
        updater = self._scheduler.weight_updater
        return self._fetching or updater._session is not None or GPU_MEMORY_TYPE_WEIGHTS in updater.offload_tags

    def before_forward(self, batch: ScheduleBatch) -> None:
        if self._changing:
            self._cached_of = _UNKNOWN

    def after_flush(self) -> None:
        if self._changing:
            self._cached_of = None

    def before_flush(self) -> None:
        """Wait until the KV of finished requests has reached host memory or the storage.

        SGLang refuses to flush before that, and so a weight update would fail.
        """
        if not self._scheduler.enable_hierarchical_cache or get_parallel().pp_size > 1:
            return
        tree: Any = self._scheduler.tree_cache
        # All ranks make the same number of polls, because each poll is a collective.
        for _ in range(_FLUSH_POLLS):
            pending = [tree.ongoing_write_through, tree.ongoing_load_back]
            if tree.enable_storage:
                pending.append(tree.ongoing_backup)
            paused = scheduler_api.is_paused(self._scheduler)
            if not any(pending) or not self._scheduler.is_fully_idle(for_health_check=True, ignore_waiting=paused):
                return
            time.sleep(_FLUSH_POLL_INTERVAL_S)
            tree.check_hicache_events()

    def _name_storage(self) -> None:
        parallel = get_parallel()
        number = self._digest_of_weights()
        if self._cached_of in (None, number):
            self._cached_of, self._changing = number, False
        else:
            number = _UNKNOWN  # until the cache is flushed
        numbers = np.full(parallel.tp_size * parallel.pp_size, np.iinfo(np.int64).max)
        numbers[parallel.pp_rank * parallel.tp_size + parallel.tp_rank] = number
        numbers = min_over_ranks(numbers)
        storage = self._storage()
        if storage is not None and numbers.min() != _UNKNOWN:
            storage.name = blake2b(numbers.tobytes(), digest_size=_NAME_BYTES).digest()
            self._is_named = True

    def _digest_of_weights(self) -> int:
        """This rank's digest, which is equal for equal weights with an equal configuration and `kv_identity`."""
        try:
            digest = blake2b(_configuration(self._scheduler.model_config.hf_config.to_dict()).encode())
            digest.update(str(self._scheduler.token_to_kv_pool_allocator.get_kvcache().dtype).encode())
            digest.update(kv_api.kv_formats(resolving_view(self._scheduler.server_args)).encode())
            digest.update(f"{self._adapters} {kv_identity()}".encode())
            for role, runner in self._scheduler.weight_updater._select_runners():
                for name, tensor in runner.model.state_dict().items():
                    digest.update(f"{role} {name} {tensor.dtype} {[*tensor.shape]} {tensor_hash(tensor)}\n".encode())
        except Exception as error:
            logger.warning("Cannot hash the weights, so KV in HiCache storage is not reused: %r", error)
            return _UNKNOWN
        return int.from_bytes(digest.digest()[:8], "little") >> (64 - _BITS)


def _weights_of_adapters(manager: Any) -> str:
    """A digest of the ``--lora-paths`` adapters, which SGLang's KV keys identify only by name and path.

    An adapter that is loaded later has an id that is never reused.
    """
    digest = blake2b()
    for lora_id, adapter in sorted(manager.loras.items()) if manager is not None else ():
        parts = [layer.weights for layer in adapter.layers]
        for number, tensors in enumerate([*parts, adapter.embedding_layers, adapter.added_tokens_embeddings]):
            for name, tensor in sorted(tensors.items()):
                digest.update(f"{lora_id} {adapter.scaling} {number} {name} {tensor_hash(tensor)}\n".encode())
    return digest.hexdigest()


def _configuration(config: Any) -> str:
    """The model's configuration in a canonical form. Settings such as RoPE scaling change the KV, too."""
    canonical = json.loads(json.dumps(config, default=str), object_hook=_without_origin)
    return json.dumps(canonical, sort_keys=True)


def _without_origin(config: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in config.items() if name not in ("_name_or_path", "transformers_version")}
