"""The ``usage`` of chat and completion streams. The functions that read a request tolerate invalid values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sglang_kevlar.router.workers.server_info import ServerFacts


def wants_usage(request: Mapping[str, Any], facts: ServerFacts) -> bool:
    """Whether the stream ends with a usage event. Only from SGLang 1.0 on can a request opt out of the default."""
    wanted = _stream_option(request, "include_usage")
    if wanted is None or (not wanted and facts.is_before_1_0):
        wanted = facts.info.get("stream_response_default_include_usage")
    return bool(wanted)


def wants_continuous_usage(request: Mapping[str, Any]) -> bool:
    return bool(_stream_option(request, "continuous_usage_stats"))


def reasoning_count(usage: Mapping[str, Any]) -> int:
    return usage.get("reasoning_tokens") or (usage.get("completion_tokens_details") or {}).get("reasoning_tokens") or 0


def with_counts(usage: Mapping[str, Any], prompt_tokens: int, completion_tokens: int) -> dict[str, Any]:
    counts = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens}
    return {**usage, **counts, "total_tokens": prompt_tokens + completion_tokens}


def _stream_option(request: Mapping[str, Any], name: str) -> Any:
    options = request.get("stream_options")
    return options.get(name) if isinstance(options, dict) else None
