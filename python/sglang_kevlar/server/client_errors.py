"""Distinguishes client errors from server errors where SGLang's endpoints do not.

SGLang validates few request values. A bad value raises an exception at its first use, which most endpoints report as
status 500. Until a worker group has received the request, only the client's values can cause such an exception.
"""

from __future__ import annotations

import contextvars
import functools
import json
import re
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

from fastapi import HTTPException
from fastapi.exceptions import RequestValidationError
from jinja2 import TemplateError
from starlette.responses import Response
from starlette.types import Scope

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.outcome import RequestOutcome

#: exceptions that SGLang raises on an unexpected value (ImportError: the value needs a missing library)
BAD_VALUE_ERRORS = (
    TypeError,
    AttributeError,
    LookupError,
    ArithmeticError,
    AssertionError,
    RecursionError,
    ImportError,
)
#: exceptions whose message explains what is wrong with the request; SGLang maps most of them to status 400
_EXPLAINED = (ValueError, TemplateError, re.error)
#: the types of JSON values
_JSON = (type(None), bool, int, float, str, list, dict)

#: maximum length of the reason in an error response
_REASON_LENGTH = 300
#: Maximum number of validation errors reported for one body, and maximum length of each quoted value. SGLang repeats
#: the whole value for each type that the field accepts.
_MAX_ERRORS, _VALUE_LENGTH = 20, 500

#: the outcome of the HTTP request being handled
current: contextvars.ContextVar[RequestOutcome | None] = contextvars.ContextVar("answered", default=None)


def mistake(error: BaseException | None, scope: Scope, outcome: RequestOutcome) -> Failure | None:
    """The failure to report for a request that ended with ``error``, or None if it is not a client error."""
    if outcome.submitted or not _has_body(scope):
        return None
    cause = None if error is None else error.__cause__ or error.__context__
    if isinstance(error, RuntimeError) and cause is not None:
        reason = str(error)  # SGLang names the bad value, such as a missing file
    elif isinstance(error, HTTPException):
        return mistake(cause, scope, outcome)
    elif isinstance(error, _EXPLAINED):
        reason = str(error) or type(error).__name__
    elif isinstance(error, BAD_VALUE_ERRORS):
        reason = misread(error)
    else:
        return None
    kind = _header(scope, b"content-type")
    if b"json" not in kind and not kind.startswith(b"multipart/"):
        reason = f"the body is read as JSON only with the header Content-Type: application/json ({reason})"
    # The response cannot encode a lone surrogate, which a client can send.
    return Failure(400, _short(reason, _REASON_LENGTH).encode(errors="replace").decode(), "invalid")


def misread(error: Exception) -> str:
    """The error message for one of the exceptions in `BAD_VALUE_ERRORS`."""
    reason = f"the request cannot be read: {type(error).__name__}: {error}"
    if isinstance(error, AttributeError) and isinstance(error.obj, _JSON):
        # Quote the value; the exception names only its type.
        reason += f"; it has {_short(json.dumps(error.obj, default=str), _VALUE_LENGTH // 10)} in a wrong place"
    return reason


def _has_body(scope: Scope) -> bool:
    return _header(scope, b"content-length") not in (b"", b"0") or bool(_header(scope, b"transfer-encoding"))


def _header(scope: Scope, name: bytes) -> bytes:
    return next((bytes(value).lower() for key, value in scope.get("headers", ()) if key.lower() == name), b"")


def _short(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}…"


def record_500_causes() -> None:
    """Record the exception that SGLang is handling when it creates a response with status 500."""
    original = Response.__init__
    if hasattr(original, "__wrapped__"):
        return

    @functools.wraps(original)
    def recording(self: Response, content: Any = None, status_code: int = 200, *args: Any, **kwargs: Any) -> None:
        if status_code == 500 and (outcome := current.get()) is not None:
            outcome.cause = sys.exception()
        original(self, content, status_code, *args, **kwargs)

    Response.__init__ = recording  # type: ignore[method-assign]


_Handler = Callable[[Any, RequestValidationError], Awaitable[Response]]


def with_short_errors(handler: _Handler) -> _Handler:
    """Wrap SGLang's handler of validation errors, which would repeat a long body hundreds of times."""

    async def handle(request: Any, error: RequestValidationError) -> Response:
        _break_cycles(error)
        # A new error, because the original also names the location in SGLang's code.
        return await handler(request, RequestValidationError(list(_shortened(error.errors()[:_MAX_ERRORS]))))

    return handle


def _break_cycles(error: RequestValidationError) -> None:
    """FastAPI's frames refer to the errors whose tracebacks refer to these frames, which would retain the body."""
    traceback.clear_frames(error.__traceback__)
    for each in error.errors():
        if isinstance(raised := each.get("ctx", {}).get("error"), Exception):  # by a validator
            raised.__traceback__ = None


def _shortened(errors: Sequence[Any]) -> Iterator[Any]:
    #: most errors are about the same value
    known: dict[int, str] = {}
    for error in errors:
        value = error.get("input")
        if id(value) not in known:
            known[id(value)] = repr(value)
        text = known[id(value)]
        yield error if len(text) <= _VALUE_LENGTH else {**error, "input": _short(text, _VALUE_LENGTH)}
