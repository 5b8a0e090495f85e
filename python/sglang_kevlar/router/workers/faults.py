"""Says which `core.faults.Fault` a worker's status, error or broken connection is, for both router modes."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping
from typing import Any

from sglang_kevlar.core.faults import ABORT, Fault, FaultKind
from sglang_kevlar.core.finish_reasons import is_out_of_memory
from sglang_kevlar.router.workers import own_trouble
from sglang_kevlar.router.workers.http import LateBreakError

#: An operator's limit on a request's duration (SGLANG_REQ_RUNNING_TIMEOUT), which another worker must not extend.
RUNNING_TIMEOUT = "Request running timeout reached"
#: How SGLang sheds load from its queue. A request that was preempted or retracted is in that queue again.
QUEUE_MESSAGES = ("The request queue is full", "The request is aborted by a higher priority", "Request waiting timeout")

#: How SGLang 1.0 and 0.5 refuse a prompt or ``max_tokens`` beyond the context length or the KV pool.
_TOO_LONG = re.compile(
    r"maximum context length|longer than the model's context length|exceeds the maximum allowed length"
    r"|max_completion_tokens is too large|exceeds the KV memory budget"
)
#: How they refuse a request for an adapter that the worker lacks.
_NO_ADAPTER = re.compile(
    r"LoRA adapter that has never been loaded|LoRA adapters are not loaded|but LoRA is not enabled"
    r"|was loaded from tensors and is no longer loaded"
)
_PROMPT_TOKENS = re.compile(r"(?:Input length|The input) \((\d{1,9}) tokens|(\d{1,9}) tokens from the input messages")
_MAX_NEW_TOKENS = re.compile(r"(\d{1,18}) tokens for the completion")


class FaultError(Exception):
    """A try has ended with ``fault``, and has no response that the client could get instead."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.message)
        self.fault = fault


class ResendError(Exception):
    """The core has decided to send the request to the same worker again."""


def queue_full(message: str, is_outage: bool = False) -> Fault:
    return Fault(FaultKind.QUEUE_FULL, 503, message, is_outage=is_outage)


def broken(message: str) -> Fault:
    return Fault(FaultKind.CONNECTION, 502, message)


def malformed(message: str) -> Fault:
    return Fault(FaultKind.INTERNAL_ERROR, 500, message, blames_worker=True)


def not_resumed(message: str, groups_differ: bool = False) -> Fault:
    return Fault(FaultKind.NOT_RESUMED, 502, message, groups_differ=groups_differ)


def _too_long(status: int, message: str) -> Fault:
    prompt, new = (_number(pattern, message) for pattern in (_PROMPT_TOKENS, _MAX_NEW_TOKENS))
    return Fault(FaultKind.TOO_LONG, status, message, prompt_tokens=prompt, max_new_tokens=new)


def _number(pattern: re.Pattern[str], message: str) -> int:
    found = pattern.search(message)
    return 0 if found is None else int(found[found.lastindex or 0])


def of_error(error: OSError | FaultError, url: str) -> Fault:
    if isinstance(error, FaultError):
        return error.fault
    if isinstance(error, socket.gaierror):
        return queue_full(f"the router cannot look up the host of {url} ({error.strerror})", is_outage=True)
    if cause := own_trouble.cause_of(error, url):  # it costs the request no attempt, and the worker no blame
        return queue_full(cause, is_outage=True)
    if isinstance(error, LateBreakError):
        why = f"the connection to {url} was {error}; if a proxy has closed it, raise the proxy's idle timeout"
        return Fault(FaultKind.CONNECTION, 502, why, is_late=True)
    return broken(f"the connection to {url} broke ({type(error).__name__}: {error})")


def of_proxy(status: int, url: str) -> Fault:
    """A proxy has responded in the worker's place (`senders`). Only the polls decide whether the worker is lost."""
    why = f"a proxy in front of {url} returned status {status}"
    if status == 503:
        return Fault(FaultKind.CONNECTION, 503, why, may_be_overload=True)
    return Fault(FaultKind.CONNECTION, 502, why, is_misrouted=True)


def of_status(status: int, message: str, has_output: bool = False, is_decode_worker: bool = False) -> Fault | None:
    """The fault behind the status of a response or an error event; None if any worker would respond like that.

    ``has_output``: whether the worker had generated anything for this try.
    """
    if status in (400, 500) and _TOO_LONG.search(message):  # the Responses API streams each error as a 500
        return _too_long(status, message)
    if status in (400, 500) and _NO_ADAPTER.search(message):
        return Fault(FaultKind.NO_ADAPTER, status, message)
    # SGLang sends neither 502 nor 504.
    if status == 502:
        return Fault(FaultKind.CONNECTION, 502, "a proxy returned status 502", blames_worker=True)
    if status == 504:
        return Fault(FaultKind.GATEWAY_TIMEOUT, 504, "a proxy returned status 504")
    if status in (429, 503):
        if message.startswith(RUNNING_TIMEOUT):
            return None
        is_shed = not has_output or message.startswith(QUEUE_MESSAGES)
        return Fault(FaultKind.QUEUE_FULL if is_shed else FaultKind.INTERNAL_ERROR, status, message)
    if status < 500 or status == 501:
        return None
    if is_decode_worker and not has_output:
        return broken(f"the KV transfer failed ({message})")
    return Fault(FaultKind.INTERNAL_ERROR, status, message, blames_worker=not is_out_of_memory(message))


def of_finish_reason(reason: Mapping[str, Any], has_output: bool, is_decode_worker: bool) -> Fault | None:
    """`of_status` for a ``finish_reason`` of ``/generate``."""
    if reason.get("type") != "abort":
        return None
    if not isinstance(status := reason.get("status_code"), int):
        return ABORT
    return of_status(status, str(reason.get("message") or f"status {status}"), has_output, is_decode_worker)
