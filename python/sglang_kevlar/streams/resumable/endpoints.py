"""The endpoints ``/kevlar/requests/{rid}`` (a resumable stream's state) and ``.../stream`` (its response)."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common.access_log import shorten_stream_ids
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.streams.resumable.middleware import MAX_LOOKUPS, attachable, index_after, principal_of, response_from
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.run import AlreadyAnsweredError, Run, SupersededError
from sglang_kevlar.streams.resumable.sse import BadEventIdError, parse_position
from sglang_kevlar.streams.resumable.stream_id import rid_of


def install(app: FastAPI, runs: ResumableStreams) -> None:
    async def state(request: Request, rid: str) -> Response:
        def describe(run: Run) -> Response:
            expires, last = runs.expires_in(run), run.retained.log.last
            return JSONResponse(
                {
                    "rid": run.stream_id,
                    "state": "ended" if run.retained.ended else "running",
                    "clients": run.retained.clients,
                    "tokens": run.offset(),
                    "last_event": None if last is None or not run.numbered else run.id_of(last),
                    "expires_in_s": None if expires is None else round(expires, 1),
                }
            )

        return _LookupResponse(runs, request, rid, describe)

    async def stream(request: Request, rid: str) -> Response:
        if (outcome := outcome_of(request)) is not None:
            # `OutcomeMiddleware` holds a stream back until the first token, which is not needed for a recorded one.
            outcome.first_token = True
        return _LookupResponse(
            runs, request, rid, lambda run: response_from(run, _index(run, request), request.headers)
        )

    shorten_stream_ids()
    app.add_api_route("/kevlar/requests/{rid}", state, methods=["GET"])
    app.add_api_route("/kevlar/requests/{rid}/stream", stream, methods=["GET"])


class _LookupResponse(Response):
    """Finds the run with this id, locally or on a peer, and sends the response that ``respond`` builds from it."""

    def __init__(
        self, runs: ResumableStreams, request: Request, stream_id: str, respond: Callable[[Run], Response]
    ) -> None:
        """``respond`` may raise RefusedError."""
        super().__init__()
        self._runs = runs
        self._principal = principal_of(request.headers)
        self._last_id = request.headers.get("last-event-id")
        self._rid = rid_of(stream_id)
        self._respond = respond

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        for _ in range(MAX_LOOKUPS):
            try:
                response = self._respond(await self._run(scope, receive, send))
            except AlreadyAnsweredError:
                return
            except RefusedError as refused:
                response = own_refusal(refused.failure)
            with contextlib.suppress(SupersededError):
                await response(scope, receive, send)
                return
        moving = RefusedError(503, "several frontends have started this request; retry", 1)
        await own_refusal(moving.failure)(scope, receive, send)

    async def _run(self, scope: Scope, receive: Receive, send: Send) -> Run:
        """Raises RefusedError and AlreadyAnsweredError."""
        found = self._runs.find_rid(self._principal, self._rid)
        if (others := self._runs.elsewhere) is not None:
            search = (found, None, self._rid, self._principal, self._last_id, True)
            found = await others.find(*search, scope, b"", receive, send)
        if found is None:
            raise RefusedError(404, "no stream with this id is known here: use the X-Kevlar-Request-Id of its response")
        run = attachable(found)
        await run.wait_for_event(self._last_id)
        return run


def _index(run: Run, request: Request) -> int:
    """The index of the first event to send. Raises RefusedError.

    ``Last-Event-ID`` takes precedence over the ``from`` parameter, because a browser sends it when it reconnects to the
    same URL.
    """
    last_id, start = request.headers.get("last-event-id"), request.query_params.get("from")
    if last_id is not None:
        return index_after(run, last_id)
    if start is None:
        return 0
    try:
        position = parse_position(start)
    except BadEventIdError as error:
        raise RefusedError(400, f"from: {error}") from None
    last = run.retained.log.last
    if position > (0, 0) and not (run.numbered or run.start is None):
        raise RefusedError(
            400, f"the response of request {run.retained.rid} has no events: it can only be read from the start"
        )
    if position > (0, 0) and (last is None or position > last):
        raise RefusedError(409, f"from: request {run.retained.rid} has not reached {start}")
    return run.retained.log.from_position(position)
