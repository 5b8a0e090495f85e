"""Gives a LoRA adapter the same ``lora_id`` on all siblings that have equal files under its name.

SGLang draws an id for each load, and derives those of --lora-paths from name and path. The id is part of every name of
KV, and a lender runs a request only if it has the id. So with an id that follows from the files
(`adapter_copies.portable_id`), siblings compare the adapter of each request, and need not have the same adapters.
"""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any

import msgspec
from sglang.srt.arg_groups.overrides import declare_resolution, resolving_view
from sglang.srt.lora.lora_registry import LoRARef
from sglang.srt.managers import tokenizer_control_mixin
from sglang.srt.managers.io_struct import LoadLoRAAdapterReqInput
from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.server_args import ServerArgs

from sglang_kevlar.upstream import hub
from sglang_kevlar.weights.rank.adapter_copies import AdapterUnavailableError, portable_id

#: of the adapter that this task is loading; None if SGLang draws the id
_id_of_load: ContextVar[str | None] = ContextVar("id_of_load", default=None)


def identify_start_adapters(server_args: ServerArgs) -> None:
    """Replace the ids of the resolved --lora-paths. Raises OSError."""
    view = resolving_view(server_args)
    if not view.enable_lora:
        return
    try:
        adapters = [
            msgspec.structs.replace(ref, lora_id=portable_id(ref.lora_name, ref.lora_path)) for ref in view.lora_paths
        ]
    except AdapterUnavailableError as error:
        raise OSError(f"--lora-paths: {error}") from error
    declare_resolution(server_args, "sglang_kevlar", lora_paths=adapters)


def identify_loaded_adapters(manager: TokenizerManager) -> None:
    """Let each later load by path use a portable id. An adapter from tensors keeps SGLang's, which no sibling has."""
    load = manager._load_lora_adapter_locked

    async def load_with_portable_id(obj: Any, *, lora_path: str) -> Any:
        # SGLang refuses a second load of a name, but its scheduler would crash on a second load of an id.
        is_loaded = obj.lora_name in manager.lora_registry.get_all_adapters()
        if is_loaded or not isinstance(obj, LoadLoRAAdapterReqInput):
            return await load(obj, lora_path=lora_path)
        try:
            with hub.pinned_for_call(lora_path, hub.commit_of(obj)):
                lora_id = await asyncio.to_thread(portable_id, obj.lora_name, lora_path)
        except AdapterUnavailableError as error:
            raise ValueError(str(error)) from error
        token = _id_of_load.set(lora_id)
        try:
            return await load(obj, lora_path=lora_path)
        finally:
            _id_of_load.reset(token)

    tokenizer_control_mixin.LoRARef = _make_reference  # SGLang's method takes no id
    manager._load_lora_adapter_locked = load_with_portable_id


def _make_reference(**fields: Any) -> LoRARef:
    lora_id = _id_of_load.get()
    return LoRARef(**fields) if lora_id is None else LoRARef(lora_id=lora_id, **fields)
