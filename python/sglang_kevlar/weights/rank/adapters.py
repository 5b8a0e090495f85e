"""Loads LoRA adapters through the host's copies, so that a restarted rank gets what was loaded before its crash.

If an adapter cannot be restored, the rank serves without it. `weights.adapter_replay` describes the messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import msgspec
import torch
from sglang.srt.managers.io_struct import (
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    UnloadLoRAAdapterReqInput,
)
from sglang.srt.model_executor import model_runner

from sglang_kevlar.upstream import hub
from sglang_kevlar.weights.adapter_replay import FROM_TENSORS, MISSING, REPLAYED
from sglang_kevlar.weights.rank.adapter_copies import AdapterCopies, AdapterUnavailableError
from sglang_kevlar.worker.interfaces import Handler

if TYPE_CHECKING:
    from sglang.srt.lora.lora_registry import LoRARef

    from sglang_kevlar.worker.scheduler import KevlarScheduler


class RankAdapters:
    _scheduler: KevlarScheduler

    def __init__(self, copies: AdapterCopies, rank: int, stage: int, on_one_host: bool) -> None:
        """``rank``: counts the group's ranks. ``stage``: this rank's pipeline stage. ``on_one_host``: whether all ranks
        of the group share ``copies``."""
        self._copies = copies
        self._rank = rank
        self._stage = stage
        self._on_one_host = on_one_host
        #: the ids of the --lora-paths adapters, whose copies every later epoch needs
        self._start_ids: set[str] = set()
        self._missing: dict[str, str] = {}
        #: the adapters that were loaded at run time, by id: their names
        self.added: dict[str, str] = {}
        #: During a load: the ``rid`` of its request, the digest of what was loaded, and why no files were found.
        #: SGLang's code runs between the request's handler and the LoRA manager, and passes none of them on.
        self._expected: str | None = None
        self._loaded: str | None = None
        self._unavailable: str | None = None

    @contextmanager
    def installed(self) -> Iterator[None]:
        """The LoRA manager that SGLang builds in this context loads through the copies."""
        adapters, original = self, model_runner.LoRAManager

        class CopyingLoRAManager(original):  # type: ignore[misc, valid-type]
            def __init__(self, *args: Any, **kwargs: Any) -> None:
                super().__init__(*args, **kwargs)
                adapters._start_ids.update(self.lora_refs)

            def _load_lora_adapter(self, lora_ref: LoRARef) -> LoRAUpdateOutput:
                try:
                    if adapters._expected == FROM_TENSORS:
                        return super()._load_lora_adapter_from_tensors(lora_ref, *adapters._kept_tensors(lora_ref))
                    return adapters._load_files(self, super()._load_lora_adapter, lora_ref)
                except AdapterUnavailableError as error:
                    adapters._unavailable = str(error)
                    return self.create_lora_update_result(False, str(error))

            def _load_lora_adapter_from_tensors(
                self, lora_ref: LoRARef, tensors: Any, config_dict: Any, added_tokens_config: Any = None
            ) -> LoRAUpdateOutput:
                result = super()._load_lora_adapter_from_tensors(lora_ref, tensors, config_dict, added_tokens_config)
                if result.success:
                    adapters._keep_tensors(lora_ref, tensors, config_dict, added_tokens_config)
                return result

        with patch.object(model_runner, "LoRAManager", CopyingLoRAManager):
            yield

    def start(self, scheduler: KevlarScheduler) -> None:
        self._scheduler = scheduler
        scheduler.missing_adapters = self._missing

    @property
    def _manager(self) -> Any:
        return self._scheduler.tp_worker.model_runner.lora_manager

    @property
    def removed(self) -> list[str]:
        """The ids of the --lora-paths adapters that were unloaded."""
        return sorted(self._start_ids - self._manager.lora_refs.keys())

    # ---- in the scheduler

    def handlers(self) -> Mapping[type, Handler]:
        return {
            LoadLoRAAdapterReqInput: self._load_from_path,
            LoadLoRAAdapterFromTensorsReqInput: lambda request: self._load(
                self._scheduler.load_lora_adapter_from_tensors, request
            ),
            UnloadLoRAAdapterReqInput: self._unload,
        }

    def _load_from_path(self, request: LoadLoRAAdapterReqInput) -> LoRAUpdateOutput:
        with hub.pinned_for_call(request.lora_path, hub.commit_of(request)):
            return self._load(self._scheduler.load_lora_adapter, request)

    def _load(self, load: Handler, request: Any) -> LoRAUpdateOutput:
        self._expected, self._loaded, self._unavailable = request.rid, None, None
        try:
            reply = load(request)
        except RuntimeError:
            # SGLang ends a later pipeline stage whose load fails, because the first stage may have succeeded. With the
            # same files, the first stage has failed too.
            if self._unavailable is None or not self._on_one_host:
                raise
            reply = LoRAUpdateOutput(success=False, error_message=self._unavailable)
        if reply.success:
            reply.rid = self._loaded or FROM_TENSORS
            self.added[request.lora_id] = request.lora_name
            self._missing.pop(request.lora_id, None)
        elif request.rid is None:
            self._remove_copy(request.lora_id)
        else:
            self._manager.unload_lora_adapter(request.to_ref())  # only another rank may have failed
            self._missing[request.lora_id] = (
                f"LoRA adapter {request.lora_name} could not be restored when a worker group started: "
                f"{reply.error_message}. Unload the adapter, and load it again."
            )
            reply.rid = MISSING
        return reply

    def _unload(self, request: UnloadLoRAAdapterReqInput) -> LoRAUpdateOutput:
        reply = self._scheduler.unload_lora_adapter(request)
        if not reply.success:
            return reply
        for by_id in (self._missing, self.added):
            by_id.pop(request.lora_id, None)
        if self._rank == 0 and request.rid != REPLAYED:
            # This also removes the adapters that were unloaded while the host's groups were down. A serving group knows
            # all adapters, and the frontend loads no other until this rank has replied.
            self._copies.remove_all_but({*self._start_ids, *self._manager.lora_refs, *self._missing})
        elif not self._on_one_host:  # on one host, the copy may by now be that of a later load with the same id
            self._remove_copy(request.lora_id)
        return reply

    def _remove_copy(self, lora_id: str) -> None:
        if lora_id not in self._start_ids:
            self._copies.remove(lora_id)

    # ---- in the LoRA manager

    def _load_files(self, manager: Any, load: Callable[[LoRARef], LoRAUpdateOutput], ref: LoRARef) -> LoRAUpdateOutput:
        files = self._copies.files(ref.lora_id, ref.lora_path, None if self._expected == REPLAYED else self._expected)
        result = load(msgspec.structs.replace(ref, lora_path=str(files.folder)))
        if not result.success:
            return result
        manager.lora_refs[ref.lora_id] = ref  # replies show the path that the client gave
        try:
            files.check_unchanged()
        except AdapterUnavailableError:
            manager.unload_lora_adapter(ref)
            raise
        self._loaded = files.digest
        return manager.create_lora_update_result(True)

    def _keep_tensors(self, ref: LoRARef, tensors: Mapping[str, torch.Tensor], *configs: Any) -> None:
        def write(path: Path) -> None:
            try:
                torch.save(({name: tensor.cpu() for name, tensor in tensors.items()}, *configs), path)
            except RuntimeError as error:  # how PyTorch reports a full disk
                raise OSError(str(error)) from error

        self._copies.keep_tensors(ref.lora_id, self._stage, sum(tensor.nbytes for tensor in tensors.values()), write)

    def _kept_tensors(self, ref: LoRARef) -> Any:
        """The tensors, the adapter's configuration, and that of its added tokens."""
        try:
            # `weights_only` would reject the enums in PEFT's configuration. The run directory is private.
            return torch.load(self._copies.tensors_file(ref.lora_id, self._stage), weights_only=False)
        except OSError as error:
            raise AdapterUnavailableError("it was sent as tensors, and the group's host has no copy of them") from error
