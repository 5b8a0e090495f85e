"""Which LoRA adapters an external worker has, and which one a request needs. `core.eligibility` matches the two."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts

#: So many of a worker's adapters are remembered although it no longer lists them.
MAX_UNLISTED_ADAPTERS = 10_000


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


async def add_listed_adapters(known: set[str], http: WorkerHttp, facts: ServerFacts, timeout_s: float) -> None:
    """Add the adapters in the worker's ``/v1/models`` to ``known``.

    SGLang does not list an adapter that it has evicted, but loads it again for the next request. So only a refusal
    shows that a worker has lost an adapter.
    """
    if not facts.info.get("enable_lora"):
        return
    try:
        _, models = await http.ask("/v1/models", seconds=timeout_s)
        listed = {card["id"] for card in models["data"] if card.get("parent")}
    except (OSError, LookupError, TypeError, AttributeError):
        return
    if len(known) > len(listed) + MAX_UNLISTED_ADAPTERS:
        known.clear()
    known.update(listed)
