"""Which LoRA adapters an external worker has, and which one a request needs. `core.adapter_holders` matches them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from sglang_kevlar.core.adapter_holders import KnownAdapter, follow_listing
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts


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


async def add_listed_adapters(
    known: dict[str, KnownAdapter], http: WorkerHttp, facts: ServerFacts, timeout_s: float
) -> None:
    """Update ``known`` from the worker's ``/v1/models``. Only a refusal shows that it cannot load an adapter again."""
    if not facts.info.get("enable_lora"):
        return
    try:
        _, models = await http.ask("/v1/models", seconds=timeout_s)
        listed = {card["id"]: str(card.get("root")) for card in models["data"] if card.get("parent")}
    except (OSError, LookupError, TypeError, AttributeError):
        return
    limit = facts.info.get("max_host_loras") or facts.info.get("max_loaded_loras")  # its name before 1.0.2
    follow_listing(known, listed, limit if isinstance(limit, int) else None)
