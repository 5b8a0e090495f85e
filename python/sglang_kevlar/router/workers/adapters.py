"""Which LoRA adapter a request needs. `core.adapter_holders` decides which workers have it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def adapter_of(fields: Mapping[str, Any], served_names: Iterable[str]) -> str | None:
    """The adapter that SGLang reads from a request's body; of a batch, the first one.

    ``served_names``: those of the workers, which may have colons too. They are read only if ``model`` has one.
    """
    model = fields.get("model")
    if isinstance(model, str) and ":" in model:
        names = (name for name in served_names if model == name or model.startswith(f"{name}:"))
        base_model = next(names, model.partition(":")[0])
        if adapter := model[len(base_model) + 1 :].strip():
            return adapter
    named = fields.get("lora_path")
    if isinstance(named, list):
        named = next(filter(None, named), None)
    return str(named) if named else None
