"""Rejects a LoRA adapter that does not fit the model, at the time when the adapter is loaded.

SGLang checks only the adapter's configuration. If the weights have other shapes, the scheduler crashes later, when the
first request for the adapter copies them into the LoRA memory pool.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from sglang.srt.lora.lora_manager import LoRAManager
from sglang.srt.lora.lora_registry import LoRARef


class CheckedLoRAManager(LoRAManager):  # type: ignore[misc]
    _has_pool = False

    def load_lora_weights(self, lora_ref: LoRARef) -> None:
        with self._refusing(lora_ref):
            super().load_lora_weights(lora_ref)
            self._dry_run(lora_ref)

    def load_lora_weights_from_tensors(self, lora_ref: LoRARef, tensors: dict[str, torch.Tensor]) -> None:
        with self._refusing(lora_ref):
            super().load_lora_weights_from_tensors(lora_ref, tensors)
            self._dry_run(lora_ref)

    def init_memory_pool(self) -> None:
        super().init_memory_pool()
        self._has_pool = True
        for lora_ref in self.lora_refs.values():  # from --lora-paths, loaded before the pool existed
            with self._refusing(lora_ref):
                self._dry_run(lora_ref)

    def _dry_run(self, lora_ref: LoRARef) -> None:
        """Dry run: copy the adapter into a pool of meta tensors, which have shapes but no memory."""
        if not self._has_pool:
            return
        pool = self.memory_pool
        trial = copy.copy(pool)
        vars(trial).update({name: _on_meta_device(value) for name, value in vars(pool).items()})
        trial.pin_memory_available = False
        modules = self.lora_modules, self.embed_tokens_module, self.lm_head_module
        with suppress(NotImplementedError):  # this type of adapter cannot be copied to meta tensors
            trial.load_lora_weight_to_buffer(lora_ref.lora_id, 0, self.loras[lora_ref.lora_id], *modules)

    @contextmanager
    def _refusing(self, lora_ref: LoRARef) -> Iterator[None]:
        """If loading fails, unregister the adapter, and raise ValueError with its name and the reason."""
        try:
            yield
        except Exception as error:
            rank = self.configs[lora_ref.lora_id].r
            for known in (self.loras, self.configs):
                known.pop(lora_ref.lora_id, None)
            if isinstance(error, IndexError):
                why = "does not fit this model: it has more layers"
            elif isinstance(error, AssertionError):
                why = f"does not fit this model, or not the rank {rank} of its own configuration: {error}"
            else:
                why = f"cannot be loaded: {type(error).__name__}: {error}"
            raise ValueError(f"LoRA adapter {lora_ref.lora_name} {why}") from error


def _on_meta_device(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return torch.empty_like(value, device="meta")
    if isinstance(value, dict):
        return {key: _on_meta_device(each) for key, each in value.items()}
    return [_on_meta_device(each) for each in value] if isinstance(value, list) else value
