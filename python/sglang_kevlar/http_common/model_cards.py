"""Publishes the present context limit in ``/v1/models``. SGLang reports the model's, whatever the KV pool holds."""

from __future__ import annotations

import msgspec

from sglang_kevlar.core.context_limits import ContextLimits

#: SGLang's routes that report ``max_model_len``: path -> name of the endpoint function
ROUTES = {"/v1/models": "available_models", "/v1/models/{model:path}": "retrieve_model"}


def with_present_limit(body: bytes, limits: ContextLimits) -> bytes:
    """``body``: the response of one of `ROUTES`."""
    if not limits.is_short(limits.present):
        return body
    try:
        response = msgspec.json.decode(body)
        for card in response.get("data", [response]):
            if card.get("max_model_len"):
                card["max_model_len"] = limits.max_model_len(card["max_model_len"])
    except (ValueError, AttributeError, TypeError):  # an external worker may send anything
        return body
    return msgspec.json.encode(response)
