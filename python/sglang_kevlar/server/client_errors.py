"""Tells a client's mistake from an error of the server, where upstream's endpoints do not.

Upstream checks few values of a request. Its code fails at others, wherever it first uses them, and most endpoints then
answer with status 500. Before a worker group has got the request, only the client's values can be the cause of such an
error.
"""

from __future__ import annotations

import contextvars
import functools
import json
import re
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

from fastapi import HTTPException
from fastapi.exceptions import RequestValidationError
from jinja2 import TemplateError
from starlette.responses import Response
from starlette.types import Scope

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server.outcome import RequestOutcome

#: what upstream's code raises at a value that it does not expect. (ImportError: for the value it needs a library.)
MISREAD = (TypeError, AttributeError, LookupError, ArithmeticError, AssertionError, RecursionError, ImportError)
#: these say themselves what is wrong with the request. Upstream answers most of them with status 400.
_EXPLAINED = (ValueError, TemplateError, re.error)
#: types of what a client sends
_JSON = (type(None), bool, int, float, str, list, dict)

#: the most characters of a reason that a client is told
_REASON_LENGTH = 300
#: The most errors of one body that a client is told, and the most characters of each value. Upstream repeats the whole
#: value for each way to read it.
_ERRORS, _VALUE_LENGTH = 20, 500

#: the outcome of the HTTP request that is answered now
current: contextvars.ContextVar[RequestOutcome | None] = contextvars.ContextVar("answered", default=None)


def mistake(error: BaseException | None, scope: Scope, outcome: RequestOutcome) -> Failure | None:
    """What to tell the client of a request that ended with ``error``. None if that is not the client's mistake."""
    if outcome.submitted or not _has_body(scope):
        return None
    cause = None if error is None else error.__cause__ or error.__context__
    if isinstance(error, RuntimeError) and cause is not None:
        reason = str(error)  # upstream has failed at a value, such as a file that is not there, and says which
    elif isinstance(error, HTTPException):
        return mistake(cause, scope, outcome)
    elif isinstance(error, _EXPLAINED):
        reason = str(error) or type(error).__name__
    elif isinstance(error, MISREAD):
        reason = misread(error)
    else:
        return None
    kind = _header(scope, b"content-type")
    if b"json" not in kind and not kind.startswith(b"multipart/"):
        reason = f"the body is read as JSON only with the header Content-Type: application/json ({reason})"
    # JSON has no room for half of a surrogate pair, which a client can send.
    return Failure(400, _short(reason, _REASON_LENGTH).encode(errors="replace").decode(), "invalid")


def misread(error: Exception) -> str:
    """What to tell the client about one of `MISREAD`."""
    reason = f"the request cannot be read: {type(error).__name__}: {error}"
    if isinstance(error, AttributeError) and isinstance(error.obj, _JSON):
        # That names the value, which otherwise only its type would hint at.
        reason += f"; it has {_short(json.dumps(error.obj, default=str), _VALUE_LENGTH // 10)} in a wrong place"
    return reason


def _has_body(scope: Scope) -> bool:
    return _header(scope, b"content-length") not in (b"", b"0") or bool(_header(scope, b"transfer-encoding"))


def _header(scope: Scope, name: bytes) -> bytes:
    return next((bytes(value).lower() for key, value in scope.get("headers", ()) if key.lower() == name), b"")


def _short(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[:length]}…"


def note_causes() -> None:
    """Note which error upstream's code answers with status 500, while it handles that error."""
    plain = Response.__init__
    if hasattr(plain, "__wrapped__"):
        return

    @functools.wraps(plain)
    def noting(self: Response, content: Any = None, status_code: int = 200, *args: Any, **kwargs: Any) -> None:
        if status_code == 500 and (outcome := current.get()) is not None:
            outcome.cause = sys.exception()
        plain(self, content, status_code, *args, **kwargs)

    Response.__init__ = noting  # type: ignore[method-assign]


_Handler = Callable[[Any, RequestValidationError], Awaitable[Response]]


def in_few_words(handler: _Handler) -> _Handler:
    """Upstream's handler of bodies with wrong fields, which would repeat a long body hundreds of times."""

    async def handle(request: Any, error: RequestValidationError) -> Response:
        # Without the place in upstream's code, which the error names, too.
        return await handler(request, RequestValidationError(list(_shortened(error.errors()[:_ERRORS]))))

    return handle


def _shortened(errors: Sequence[Any]) -> Iterator[Any]:
    #: most errors are about the same value
    known: dict[int, str] = {}
    for error in errors:
        value = error.get("input")
        if id(value) not in known:
            known[id(value)] = repr(value)
        text = known[id(value)]
        yield error if len(text) <= _VALUE_LENGTH else {**error, "input": _short(text, _VALUE_LENGTH)}
