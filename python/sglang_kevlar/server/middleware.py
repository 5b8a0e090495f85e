"""Tells clients of every endpoint when their request has failed, in one place.

Upstream's endpoints begin a stream before there is a token, and end it as usual whatever happened. So a client would
get status 200, or what looks like a complete answer, for a request that failed. This middleware sits around the
endpoints, inside all other middleware:

* It holds a stream back until ``RequestOutcome.first_token``, up to a limit. A failure before the first token is then a
  real error response. So clients get the headers of a stream together with its first token.
* An error that a value of the request has caused becomes a 400 (`server.client_errors`).
* If a stream fails later, it sends one error event in place of the rest, and none of the usual ends (``[DONE]``,
  ``message_stop``, ``done``).
* It adds to every 5xx whether the client should send the request again, and to upstream's error responses the form that
  OpenAI's clients read.
* It ends an endpoint that generates when the client has left, or has got an error.
* It passes on everything else unchanged.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any

from fastapi.exceptions import RequestValidationError
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.server import client_errors
from sglang_kevlar.server.body_limit import BodyLimit
from sglang_kevlar.server.error_formats import (
    FRAMING_OF_ENDPOINT,
    OPENAI_ENDPOINTS,
    refusal,
    retry_header,
    with_openai_error,
)
from sglang_kevlar.server.midstream_errors import StartedResponse, is_stream
from sglang_kevlar.server.outcome import OFFSET_KEY, SCOPE_KEY, RequestOutcome
from sglang_kevlar.server.plugin import ServerPlugin

logger = logging.getLogger(__name__)

#: The most that is held back of one response. The largest event before the first token is `response.created`, which
#: repeats the request's instructions and tools.
HOLD_BYTES = 1 << 20
HOLD_MESSAGES = 64

#: When upstream refuses a request with 503, for example because its queue is full, clients are told to wait this many
#: seconds before they try again.
BUSY_RETRY_AFTER = 5
#: status of an answer whose client has not waited for it, as nginx logs it
CLIENT_LEFT = 499
#: A browser lets a page of another origin read these headers only if the server names them.
EXPOSED_HEADERS = ("retry-after", "x-should-retry", "x-kevlar-request-id")

#: for each endpoint that runs
_running: dict[asyncio.Timeout, RequestOutcome] = {}


def end_unanswered(failure: Failure) -> None:
    """End the endpoints that have not begun to answer. To be called when groups do not answer this process any more: a
    control call would wait for them."""
    for limit, outcome in _running.items():
        if not outcome.delivered and outcome.kept is None and outcome.fail(failure):
            limit.reschedule(0.0)


class OutcomeMiddleware:
    """Pure ASGI; one RequestOutcome per HTTP request in ``scope["kevlar"]``."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        # For a kept request, `kept.run` has put the outcome there already.
        outcome = scope.setdefault(SCOPE_KEY, RequestOutcome())
        outcome.headers = scope["headers"]
        # Starlette leaves it to this class, then, to notice that a client has left. It would need 0.2 ms for that.
        scope["asgi"] = {**scope.get("asgi", {}), "spec_version": "2.4"}
        response = _GuardedResponse(scope, outcome, receive, send)
        outcome.end_with_client = response.end_with_client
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
                # What was held back is dropped. A client that has got nothing yet gets a 500 from `_internal_error`.
                raise
            # The tokenizer manager recorded a failure, and then raised this error to leave the endpoint. `finish` sends
            # the failure to the client.
            logger.debug("endpoint ended with %s after its request failed", type(error).__name__)
        finally:
            del _running[limit]
            outcome.has_ended = True
            response.stop_listening()
            outcome.end_with_client = None  # or the two would keep each other, and all of the request
        await response.finish()


class _GuardedResponse:
    """Stands between an endpoint and its client: `send` gets the messages of the endpoint's response."""

    __slots__ = (
        "_answer",
        "_complete",
        "_endpoint",
        "_failed",
        "_held",
        "_held_bytes",
        "_listener",
        "_outcome",
        "_receive",
        "_refuses",
        "_scope",
        "_streams",
    )

    def __init__(self, scope: Scope, outcome: RequestOutcome, receive: Receive, send: Send) -> None:
        self._scope = scope
        self._outcome = outcome
        self._receive = receive
        self._answer = StartedResponse(scope, receive, send)
        self._endpoint = asyncio.current_task()
        #: ends the endpoint when nobody waits for its answer any more
        self._listener: asyncio.Task[None] | None = None
        self._held: list[Message] = []
        self._held_bytes = 0
        self._streams = False
        #: The response is an error of upstream. It is held back until it is complete, so that its body can be changed.
        self._refuses = False
        self._complete = False
        self._failed = False

    async def send(self, message: Message) -> None:
        outcome = self._outcome
        if message["type"] == "http.response.start" and message["status"] == 500 and outcome.failure is None:
            outcome.failure = client_errors.mistake(outcome.cause, self._scope, outcome)
        if self._failed or self._can_fail():
            await self._fail()
            return
        kind = message["type"]
        if kind == "http.response.start":
            self._streams = is_stream(message)
            if self._streams:
                self.end_with_client()
            self._refuses = message["status"] >= 400 and not self._streams
            message = _with_retry_header(message)
        elif kind == "http.response.body":
            self._complete = not message.get("more_body", False)
            if self._complete:
                self.stop_listening()
            if outcome.kept is not None:
                # Noted now, because the message may be sent after further outputs have come.
                message[OFFSET_KEY] = outcome.kept.offset
        if outcome.delivered:
            await self._answer.send(message)
            return
        self._held.append(message)
        self._held_bytes += len(message.get("body", b""))
        if self._refuses and self._complete:
            self._held = in_openai_form(self._held)
        may_go = outcome.first_token if self._streams else not self._refuses
        if may_go or self._complete or self._hold_is_full():
            await self.release()

    async def release(self) -> None:
        """Send what was held back. Later messages go to the client at once."""
        held, self._held = self._held, []
        if held:
            self._outcome.delivered = True
        for message in held:
            await self._answer.send(message)

    async def finish(self) -> None:
        """To be called when the endpoint has returned."""
        if self._can_fail():
            await self._fail()
        elif self._outcome.left and not self._outcome.delivered:
            # Nobody reads this. Without it, SGLang's metrics would count an error of the server.
            await self._answer.send({"type": "http.response.start", "status": CLIENT_LEFT, "headers": []})
            await self._answer.send({"type": "http.response.body"})
        else:
            await self.release()

    def end_with_client(self) -> None:
        """See `RequestOutcome`."""
        if self._listener is None:
            self._listener = asyncio.create_task(self._end_when_left())

    async def _end_when_left(self) -> None:
        """The server says that the client has left also when it has sent the end of a response, such as an error."""
        while (await self._receive())["type"] != "http.disconnect":
            pass
        self._outcome.left = True
        assert self._endpoint is not None
        self._endpoint.cancel()

    def stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.cancel()

    def ended_endpoint(self) -> bool:
        """To be called when the endpoint was cancelled: whether that was done here, and by nobody else."""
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
        await self._answer.fail(failure)


def _with_retry_header(start: Message) -> Message:
    """Add a header to every 5xx of upstream that says whether to send the request again."""
    status, headers = start["status"], start.get("headers", ())
    if status < 500 or any(name.lower() in (b"retry-after", b"x-should-retry") for name, _ in headers):
        return start
    # Upstream answers with 503 while it is busy or starts. After any other 5xx, the request would fail again.
    failure = Failure(status, "", "invalid", BUSY_RETRY_AFTER if status == 503 else None)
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
    """The response to a request whose endpoint raised ``error`` before it answered. Starlette then raises it again."""
    return refusal(request.scope, Failure(500, "Internal Server Error", "invalid"))


def install(app: Any, plugins: Sequence[ServerPlugin] = ()) -> None:
    """Add the middleware to upstream's app. To be called before the app serves.

    `OutcomeMiddleware` is inside upstream's middleware, so that CORS headers, key check and metrics apply to its
    responses, too. The plugins' middleware goes around it, and so sees errors in their final
    form. `BodyLimit` is inside both.

    Raises RuntimeError when the app lacks an endpoint whose error form we know.
    """
    from sglang_kevlar.upstream.adapter import frontend_api, http_api

    generating = {*FRAMING_OF_ENDPOINT, *OPENAI_ENDPOINTS, http_api.SAGEMAKER_ENDPOINT}
    routes = [route for route in app.router.routes if getattr(route, "name", "") in generating]
    missing = sorted(generating - {route.name for route in routes})
    if missing:
        raise RuntimeError(f"upstream's HTTP app has no endpoint {', '.join(missing)}")
    # Starlette looks at one route after the other, at 0.5 us each, and SGLang has 150.
    app.router.routes.sort(key=lambda route: route not in routes)
    if app.middleware_stack is not None:
        raise RuntimeError("the HTTP app serves already: no middleware can be added")
    app.add_exception_handler(Exception, _internal_error)
    misread = app.exception_handlers[RequestValidationError]
    app.add_exception_handler(RequestValidationError, client_errors.in_few_words(misread))
    client_errors.note_causes()
    frontend_api.guard_endpoints()
    for middleware in app.user_middleware:
        if middleware.cls is CORSMiddleware:
            middleware.kwargs["expose_headers"] = EXPOSED_HEADERS
    for plugin in plugins:
        app.user_middleware.extend(plugin.response_middleware(routes))
    app.user_middleware.append(Middleware(OutcomeMiddleware))
    app.user_middleware.append(Middleware(BodyLimit, routes=routes))
