"""Classifies why a scheduler ended a request: an internal error, NaN logits, a refused resume or a poison request."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.resume_state import NON_FINITE_LOGITS, POISON_ERR_TYPE

#: Errors with status 500 that begin like this mean that the KV pool is full. The group is healthy then, and a restart
#: would not give it more memory.
_CAPACITY = (
    "Out of memory even after retracting all other requests",
    "Beam search group aborted: KV cache pool is full",
    "Retraction host KV pool exhausted",
)

Reason = dict[str, Any] | None


def is_internal_error(reason: Reason) -> bool:
    """Whether the error counts against the group, which is restarted after too many of them."""
    message = str((reason or {}).get("message", ""))
    return _aborted(reason, HTTPStatus.INTERNAL_SERVER_ERROR) and not is_out_of_memory(message)


def is_out_of_memory(message: str) -> bool:
    return message.startswith(_CAPACITY)


def is_non_finite(reason: Reason) -> bool:
    """Whether the request's logits were NaN or infinite (`upstream.sampling_guard`)."""
    return reason is not None and reason.get("err_type") == NON_FINITE_LOGITS


def is_refused_resume(entry: Entry, reason: Reason) -> bool:
    """Whether the request's new group refused to resume it (`worker.resume`)."""
    return bool(entry.redirects and entry.delivered) and _aborted(reason, HTTPStatus.SERVICE_UNAVAILABLE)


def is_refused_stream(entry: Entry, reason: Reason) -> bool:
    """Whether a group has refused, before its first token, a response that another group began."""
    is_refusal = _aborted(reason, HTTPStatus.BAD_REQUEST) or _aborted(reason, HTTPStatus.SERVICE_UNAVAILABLE)
    return is_refusal and not is_non_finite(reason) and bool(entry.delivered) and not entry.had_token


def is_poison(reason: Reason) -> bool:
    """Whether the scheduler has identified this request as the cause of its crash (`worker.poison_bisect`)."""
    return reason is not None and reason.get("err_type") == POISON_ERR_TYPE


def _aborted(reason: Reason, status: HTTPStatus) -> bool:
    return bool(reason and reason.get("type") == "abort" and reason.get("status_code") == status)
