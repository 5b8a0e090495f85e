"""Which LoRA adapters an external worker has, and which one a request needs. `core.eligibility` matches the two."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.server_info import ServerFacts

#: So many of a worker's adapters are remembered although it no longer lists them.
MAX_UNLISTED_ADAPTERS = 10_000


def adapter_of(fields: Mapping[str, Any]) -> str | None:
    """The adapter in a request's body; of a batch, the first one."""
    named = fields.get("lora_path")
    if isinstance(named, list):
        named = next(filter(None, named), None)
    if named:
        return str(named)
    base_model, _, adapter = str(fields.get("model")).rpartition(":")
    return (adapter.strip() or None) if base_model else None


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
