"""Which LoRA adapters a request needs. `core.adapter_holders` decides which workers have them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any

#: So many of a batch's adapters decide where it goes. Each placement visits them all.
MAX_BATCH_ADAPTERS = 256


def adapters_of(fields: Mapping[str, Any], served_names: Iterable[str]) -> tuple[str, ...]:
    """The adapters that SGLang reads from a request's body. Only a batch has several.

    ``served_names``: those of the workers, which may have colons too. They are read only if ``model`` has one.
    """
    model = fields.get("model")
    if isinstance(model, str) and ":" in model:
        names = (name for name in served_names if model == name or model.startswith(f"{name}:"))
        base_model = next(names, model.partition(":")[0])
        if adapter := model[len(base_model) + 1 :].strip():
            return (adapter,)
    named = fields.get("lora_path")
    distinct = dict.fromkeys(str(name) for name in (named if isinstance(named, list) else [named]) if name)
    return tuple(islice(distinct, MAX_BATCH_ADAPTERS))
