"""Reports request failures to clients, in one place for all endpoints.

SGLang's endpoints start a stream before the first token, and end it normally whatever happened. A failed request would
thus get status 200, or a response that looks complete. This middleware wraps the endpoints, inside all other
middleware:

* It buffers a stream, up to a limit, until its request goes to a group, so that an invalid or held request gets a real
  error response. A resumable stream, and any stream in a fleet, is buffered until ``RequestOutcome.first_token``,
  because until then another frontend or server can run it from its start.
* It turns an error caused by a request value into a 400 (`server.client_errors`).
* If a stream fails later, it sends one error event in place of the rest, and no normal terminator (``[DONE]``,
  ``message_stop``, ``done``).
* It adds a retry header to every 5xx, and OpenAI's ``error`` object to SGLang's error responses.
* It adds the request's marks to a response (`http_common.response_marks`).
* It cancels a generation endpoint once the client has disconnected or received an error.
* It passes everything else through unchanged.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
from collections.abc import Callable, Sequence
from typing import Any

from fastapi.exceptions import RequestValidationError
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.http_common.error_formats import (
    EXPOSED_HEADERS,
    FRAMING_OF_ENDPOINT,
    OPENAI_ENDPOINTS,
    refusal,
    retry_header,
    with_openai_error,
)
from sglang_kevlar.http_common.midstream_errors import StartedResponse, is_stream
from sglang_kevlar.server import background_marks, client_errors
from sglang_kevlar.server.app_limits import BodyLimit
from sglang_kevlar.server.outcome import OFFSET_KEY, SCOPE_KEY, RequestOutcome
from sglang_kevlar.server.plugin import ServerPlugin

logger = logging.getLogger(__name__)

#: Buffer limits for one response. The largest event before the first token is `response.created`, which repeats the
#: request's instructions and tools.
HOLD_BYTES = 1 << 20
HOLD_MESSAGES = 64
#: How much longer a stream with a grammar is buffered, so that an invalid grammar gets 400.
GRAMMAR_WAIT_S = 10.0

#: nginx's status for a request whose client disconnected before the response
CLIENT_LEFT = 499

#: the outcome of each running endpoint, by the timeout that can cancel it
_running: dict[asyncio.Timeout, RequestOutcome] = {}


def fail_unstarted_responses(
    failure: Failure, which: Callable[[RequestOutcome], bool] = lambda outcome: outcome.kept is None
) -> int:
    """Fail the endpoints that have not started their response, and that ``which`` selects. Returns how many.

    The default includes control calls, which would keep waiting for groups that no longer reply to this process.
    """
    failed = 0
    for limit, outcome in _running.items():
        if not outcome.delivered and which(outcome) and outcome.fail(failure):
            limit.reschedule(0.0)
            failed += 1
    return failed


class OutcomeMiddleware:
    """Pure ASGI; one RequestOutcome per HTTP request in ``scope["kevlar"]``."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        # For a resumable stream, `streams.resumable.run` has already set the outcome.
        outcome = scope.setdefault(SCOPE_KEY, RequestOutcome())
        outcome.path = scope.get("path", "")
        outcome.headers = scope["headers"]
        outcome.marks = background_marks.recall(outcome.path) or outcome.marks
        # With this version Starlette leaves disconnect detection to this class. Its own costs 0.2 ms.
        scope["asgi"] = {**scope.get("asgi", {}), "spec_version": "2.4"}
        response = _GuardedResponse(scope, outcome, receive, send)
        outcome.end_with_client = response.end_with_client
        outcome.on_dispatch = response.on_dispatch if outcome.kept is None else None
        client_errors.current.set(outcome)
        limit = asyncio.timeout(None)
        _running[limit] = outcome
        try:
            async with limit:
                await self.app(scope, receive, response.send)
        except asyncio.CancelledError:
            if not response.ended_endpoint():
                raise
        except Exception as error:
            if outcome.failure is None and (mistake := client_errors.mistake(error, scope, outcome)) is not None:
                outcome.fail(mistake)
            elif outcome.failure is None:
                # Buffered messages are dropped. A client that has received nothing gets a 500 from `_internal_error`.
                raise
            # The tokenizer manager recorded a failure, and then raised this error to leave the endpoint. `finish` sends
            # the failure to the client.
            logger.debug("endpoint ended with %s after its request failed", type(error).__name__)
        finally:
            del _running[limit]
            outcome.has_ended = True
            response.stop_listening()
            # Break reference cycles that retain the whole request.
            outcome.end_with_client = outcome.on_dispatch = outcome.cause = None
        await response.finish()


class _GuardedResponse:
    """Sits between an endpoint and its client: `send` receives the messages of the endpoint's response."""

    __slots__ = (
        "_complete",
        "_context",
        "_endpoint",
        "_failed",
        "_held",
        "_held_bytes",
        "_is_error",
        "_listener",
        "_outcome",
        "_receive",
        "_release_timer",
        "_releasing",
        "_response",
        "_scope",
        "_streams",
    )

    def __init__(self, scope: Scope, outcome: RequestOutcome, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._outcome = outcome
        self._receive = receive
        self._response = StartedResponse(scope, receive, send)
        self._endpoint = asyncio.current_task()
        #: cancels the endpoint when the client disconnects
        self._listener: asyncio.Task[None] | None = None
        #: `on_dispatch` may be called by the task of another request
        self._context = contextvars.copy_context()
        self._release_timer: asyncio.TimerHandle | None = None
        #: sends the buffered messages while the endpoint waits for its first token
        self._releasing: asyncio.Task[None] | None = None
        self._held: list[Message] = []
        self._held_bytes = 0
        self._streams = False
        #: The response is an SGLang error. It is buffered until complete, so that its body can be rewritten.
        self._is_error = False
        self._complete = False
        self._failed = False

    async def send(self, message: Message) -> None:
        if self._releasing is not None:
            await self._released()
        outcome = self._outcome
        if message["type"] == "http.response.start" and message["status"] == 500 and outcome.failure is None:
            outcome.failure = client_errors.mistake(outcome.cause, self._scope, outcome)
        if self._failed or self._can_fail():
            await self._fail()
            return
        if outcome.marks:
            message = self._marked(message)
        kind = message["type"]
        if kind == "http.response.start":
            self._streams = is_stream(message)
            if self._streams:
                self.end_with_client()
            self._is_error = message["status"] >= 400 and not self._streams
            message = _with_retry_header(message)
        elif kind == "http.response.body":
            self._complete = not message.get("more_body", False)
            if self._complete:
                self.stop_listening()
                background_marks.remember(self._scope.get("path", ""), message.get("body", b""), outcome.marks)
            if outcome.kept is not None:
                # Noted now, because the message may be sent after further outputs have come.
                message[OFFSET_KEY] = outcome.kept.offset
        if outcome.delivered:
            await self._response.send(message)
        else:
            await self._hold(message)

    def _marked(self, message: Message) -> Message:
        if message["type"] == "http.response.start":
            return {**message, "headers": [each for each in message["headers"] if each[0] != b"content-length"]}
        mark = response_marks.in_events if self._streams else response_marks.in_body
        return {**message, "body": mark(message.get("body", b""), self._outcome.marks, skips_native=True)}

    async def _hold(self, message: Message) -> None:
        self._held.append(message)
        self._held_bytes += len(message.get("body", b""))
        if self._is_error and self._complete:
            self._held = in_openai_form(self._held)
        may_send = self._outcome.first_token if self._streams else not self._is_error
        if may_send or self._complete or self._hold_is_full():
            await self.release()

    async def release(self) -> None:
        """Send the buffered messages. Later messages go straight to the client."""
        held, self._held = self._held, []
        if held:
            self._outcome.delivered = True
        for message in held:
            await self._response.send(message)

    def on_dispatch(self) -> None:
        """From here on SGLang would be serving the request, so the client gets what the endpoint has sent."""
        self._outcome.on_dispatch = None
        if self._held and self._streams:
            wait_s = GRAMMAR_WAIT_S if self._outcome.has_unchecked_grammar else 0.0
            self._release_timer = asyncio.get_running_loop().call_later(
                wait_s, self._begin_release, context=self._context
            )

    def _begin_release(self) -> None:
        self._release_timer = None
        if self._held:
            self._releasing = asyncio.create_task(self._release_unless_failed())

    async def _release_unless_failed(self) -> None:
        if self._outcome.failure is None and not self._outcome.left:
            with contextlib.suppress(OSError, RuntimeError):  # the client has disconnected, which the listener notices
                await self.release()

    async def _released(self) -> None:
        if self._releasing is not None and not self._releasing.done():
            await asyncio.wait([self._releasing])
        self._releasing = None

    async def finish(self) -> None:
        """Call when the endpoint has returned."""
        await self._released()
        if self._can_fail():
            await self._fail()
        elif self._outcome.left and not self._outcome.delivered:
            # No client reads this response. Without it, SGLang's metrics would count a server error.
            await self._response.send({"type": "http.response.start", "status": CLIENT_LEFT, "headers": []})
            await self._response.send({"type": "http.response.body"})
        else:
            await self.release()

    def end_with_client(self) -> None:
        """See `RequestOutcome`."""
        if self._listener is None:
            assert self._endpoint is not None
            self._listener = asyncio.create_task(_cancel_on_disconnect(self._endpoint, self._receive, self._outcome))

    def stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.cancel()
        if self._release_timer is not None:
            self._release_timer.cancel()
            self._release_timer = None

    def ended_endpoint(self) -> bool:
        """For a cancelled endpoint: whether this object alone cancelled it."""
        return self._outcome.left and self._endpoint is not None and self._endpoint.uncancel() == 0

    def _can_fail(self) -> bool:
        """Whether the request has failed and the client can still be told so."""
        outcome = self._outcome
        return outcome.failure is not None and not self._complete and (self._streams or not outcome.delivered)

    def _hold_is_full(self) -> bool:
        return self._held_bytes > HOLD_BYTES or len(self._held) > HOLD_MESSAGES

    async def _fail(self) -> None:
        """Send the error and end the response. What the endpoint still sends after that is dropped."""
        failure = self._outcome.failure
        if self._failed or failure is None:
            return
        self._failed = self._complete = True
        self._held = []
        self._outcome.delivered = True
        await self._response.fail(failure)


async def _cancel_on_disconnect(endpoint: asyncio.Task[Any], receive: Receive, outcome: RequestOutcome) -> None:
    """Wait for a disconnect, which the server also reports once a response, such as an error, is complete.

    This is no method of `_GuardedResponse`: a cancelled task keeps its frame, so the two would be a reference cycle.
    """
    while (await receive())["type"] != "http.disconnect":
        pass
    outcome.left = True
    endpoint.cancel()


def _with_retry_header(start: Message) -> Message:
    """Add a header to each 5xx from SGLang that says whether to retry."""
    status, headers = start["status"], start.get("headers", ())
    if status < 500 or any(name.lower() in (b"retry-after", b"x-should-retry") for name, _ in headers):
        return start
    # SGLang returns 503 while busy or starting. After any other 5xx, a retry would fail again.
    failure = Failure(status, "", "invalid", RETRY_AFTER_S if status == 503 else None)
    name, value = retry_header(failure)
    return {**start, "headers": [*headers, (name.encode(), value.encode())]}


def in_openai_form(response: list[Message]) -> list[Message]:
    """The messages of a complete error response, with the member ``error`` that OpenAI's clients read."""
    start, *pieces = response
    body = b"".join(piece.get("body", b"") for piece in pieces)
    changed = with_openai_error(body)
    if changed == body:
        return response
    headers = [header for header in start.get("headers", ()) if header[0].lower() != b"content-length"]
    start = {**start, "headers": [*headers, (b"content-length", str(len(changed)).encode())]}
    return [start, {**pieces[-1], "body": changed}]


async def _internal_error(request: Request, error: Exception) -> Response:
    """The response to a request whose endpoint raised ``error`` before responding.

    Starlette then raises it again, and uvicorn closes the connection. A proxy that is not told so might reuse it.
    """
    response = refusal(request.scope, Failure(500, "Internal Server Error", "invalid"))
    response.headers["Connection"] = "close"
    return response


def install(app: Any, plugins: Sequence[ServerPlugin] = ()) -> None:
    """Add the middleware to SGLang's app. Call before the app serves.

    `OutcomeMiddleware` is inside SGLang's middleware, so that CORS headers, the key check and metrics apply to its
    responses too. The plugins' middleware wraps it, and so sees errors in their final form. `BodyLimit` is inside both.

    Raises RuntimeError if the app lacks an endpoint whose error format we know.
    """
    from sglang_kevlar.upstream.adapter import http_api

    generating = {*FRAMING_OF_ENDPOINT, *OPENAI_ENDPOINTS, http_api.SAGEMAKER_ENDPOINT}
    routes = [route for route in app.router.routes if getattr(route, "name", "") in generating]
    missing = sorted(generating - {route.name for route in routes})
    if missing:
        raise RuntimeError(f"SGLang's HTTP app has no endpoint {', '.join(missing)}")
    # Put the generation routes first: Starlette tries routes in order, at 0.5 us each, and SGLang has 150.
    app.router.routes.sort(key=lambda route: route not in routes)
    if app.middleware_stack is not None:
        raise RuntimeError("the HTTP app is already serving: no middleware can be added")
    app.add_exception_handler(Exception, _internal_error)
    misread = app.exception_handlers[RequestValidationError]
    app.add_exception_handler(RequestValidationError, client_errors.with_short_errors(misread))
    client_errors.record_500_causes()
    for middleware in app.user_middleware:
        if middleware.cls is CORSMiddleware:
            middleware.kwargs["expose_headers"] = EXPOSED_HEADERS
    for plugin in plugins:
        app.user_middleware.extend(plugin.response_middleware(routes))
    app.user_middleware.append(Middleware(OutcomeMiddleware))
    app.user_middleware.append(Middleware(BodyLimit, routes=routes))


def add_outermost(app: Any, layer: Callable[..., ASGIApp], *args: Any) -> None:
    """Wrap ``layer`` around all middleware that ``app`` has so far. To be called before ``app`` serves."""
    build = app.build_middleware_stack
    app.build_middleware_stack = lambda: layer(build(), *args)
