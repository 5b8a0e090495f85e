"""Publishes the present context limit in a worker's ``/v1/models``, which has the model's context length."""

from __future__ import annotations

import msgspec

from sglang_kevlar.core.context_limits import ContextLimits
from sglang_kevlar.router.workers.http import parsed

ENDPOINTS = ("available_models", "retrieve_model")


def with_present_limit(body: bytes, limits: ContextLimits) -> bytes:
    if not limits.is_short(limits.present) or not isinstance(response := parsed(body), dict):
        return body
    for card in cards if isinstance(cards := response.get("data"), list) else [response]:
        if isinstance(card, dict) and isinstance(card.get("max_model_len"), int):
            card["max_model_len"] = limits.max_model_len(card["max_model_len"])
    return msgspec.json.encode(response)
