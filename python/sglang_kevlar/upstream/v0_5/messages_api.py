"""See `v1_0.messages_api`."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.upstream.v1_0.messages_api import (
    aborts_all_requests,
    append_note,
    error_message,
    flushes_cache,
    has_customized_info,
    has_time_stats,
    has_tools,
    is_streamed,
    may_flush_cache,
    media_url,
    session_params,
    succeeded,
    weight_version,
)

__all__ = [
    "aborts_all_requests",
    "adapter_name",
    "append_note",
    "error_message",
    "flushes_cache",
    "has_customized_info",
    "has_response_parser",
    "has_time_stats",
    "has_tools",
    "is_streamed",
    "may_flush_cache",
    "media_url",
    "session_params",
    "succeeded",
    "weight_version",
]


def adapter_name(request: Any) -> str | None:
    return getattr(request, "lora_name", None)  # not in 0.5.21


def has_response_parser(serving: Any, request: Any) -> bool:
    # 0.5.21 has none of these.
    return getattr(serving, "_encoding_adapter", None) is not None or any(
        getattr(request, name, None) for name in ("_response_parser_grammar_start", "_response_parser_tool_grammar")
    )
