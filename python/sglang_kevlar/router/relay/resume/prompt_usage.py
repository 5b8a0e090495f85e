"""Reads from a worker's response how long the prompt was, and how much of its KV the worker had cached."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from sglang_kevlar.router.workers.server_info import ServerFacts


class PromptUsage(NamedTuple):
    tokens: int
    #: at most `tokens`; None if the worker has not reported it
    cached: int | None

    @property
    def recomputed(self) -> int | None:
        return None if self.cached is None else self.tokens - self.cached


def reports_cache(facts: ServerFacts) -> bool:
    """Whether chats, completions and Messages report cached tokens. ``/generate`` and Responses always do."""
    return bool(facts.info.get("enable_cache_report"))


def of_meta_info(meta: Mapping[str, Any]) -> PromptUsage | None:
    return _checked(meta.get("prompt_tokens"), meta.get("cached_tokens"))


def of_response(response: Any, facts: ServerFacts, is_event: bool) -> PromptUsage | None:
    """``response``: a parsed event or body of any API. None if it has no valid usage."""
    try:
        if isinstance(response, list):  # a batch of /generate
            metas = [each["meta_info"] for each in response]
            return _checked(*(sum(meta[name] for meta in metas) for name in ("prompt_tokens", "cached_tokens")))
        if "meta_info" in response:
            return of_meta_info(response["meta_info"])
        usage = (response.get("response") or response.get("message") or response)["usage"]
        if "prompt_tokens" in usage:
            # SGLang 0.5 omits a count of 0. But the usage beside a delta may omit any count.
            is_final = not (is_event and response.get("choices"))
            omitted = 0 if reports_cache(facts) and is_final else None
            return _checked(
                usage["prompt_tokens"], (usage.get("prompt_tokens_details") or {}).get("cached_tokens", omitted)
            )
        if "input_tokens_details" in usage:
            return _checked(usage["input_tokens"], usage["input_tokens_details"].get("cached_tokens"))
        # The Messages API leaves cached tokens out of ``input_tokens``, and omits a count of 0.
        omitted = 0 if reports_cache(facts) and not facts.is_before_1_0 else None
        cached = usage.get("cache_read_input_tokens") or omitted
        return _checked(usage["input_tokens"] + (cached or 0), cached)
    except (AttributeError, LookupError, TypeError):
        return None


def _checked(tokens: object, cached: object) -> PromptUsage | None:
    if not isinstance(tokens, int) or tokens <= 0:
        return None
    return PromptUsage(tokens, cached if isinstance(cached, int) and 0 <= cached <= tokens else None)
