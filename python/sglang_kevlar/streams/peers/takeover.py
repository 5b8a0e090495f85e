"""Finds the frontend that has a kept request, and takes up the kept requests of a lost frontend."""

from __future__ import annotations

import asyncio
import logging
import time
from http import HTTPStatus
from typing import Any, TypeAlias

from aiohttp import ClientResponse
from starlette.types import Receive, Scope, Send

from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.server.midstream_errors import RelayedResponses
from sglang_kevlar.streams.peers.directory import (
    Adopt,
    Identity,
    Local,
    NotContinuable,
    NotFound,
    Remote,
    Unknown,
    Where,
)
from sglang_kevlar.streams.peers.forward import (
    CANNOT,
    FORWARDED,
    UNSURE,
    Forwarder,
    UnreachableError,
    message_of,
    relay,
)
from sglang_kevlar.streams.peers.links import PeerLinks
from sglang_kevlar.streams.peers.protocol import HttpRequest, name_of
from sglang_kevlar.streams.peers.records import PeerRecords
from sglang_kevlar.streams.resumable.lineage import EventId
from sglang_kevlar.streams.resumable.progress import Recorded
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.streams.resumable.retention import Gone, NoCapacityError, RidTakenError
from sglang_kevlar.streams.resumable.run import RESPONSES_PATH, AlreadyAnsweredError, Run
from sglang_kevlar.streams.resumable.sse import BadEventIdError, parse_position, request_digest, tag_of

logger = logging.getLogger(__name__)

#: a status and the reason, for the client or for the frontend that has passed its request on
Refusal: TypeAlias = tuple[int, str]


class PeerTakeover:
    """Answers for this frontend's kept requests, and asks the others for theirs."""

    def __init__(self, runs: ResumableStreams, records: PeerRecords, links: PeerLinks, app: Any) -> None:
        """``app`` is the HTTP application, which endpoints expect in their ASGI scope."""
        self._runs = runs
        self.records = records
        self.links = links
        self._app = app
        self._forwarder = Forwarder(records.directory.name)
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        #: answers of other frontends, for clients that asked here
        self.under_way = RelayedResponses()

    async def close(self) -> None:
        """Leave the other frontends, which go on with the requests of this one. It may be called twice."""
        if self._closed:
            return
        self._closed = True
        self.records.close()
        for task in self._tasks:
            task.cancel()
        self.links.close()
        await self._forwarder.close()

    # -- requests that come in, for `ResumableStreamMiddleware` and the endpoints

    async def find(
        self,
        here: Run | Gone | None,
        identity: Identity | None,
        rid: str | None,
        principal: str,
        last_id: str | None,
        begun: bool,
        scope: Scope,
        body: bytes,
        receive: Receive,
        send: Send,
    ) -> Run | Gone | None:
        """The run with which a client can go on behind ``last_id``. None: no frontend has the request.

        ``here``: what this frontend has of it. ``begun``: the client has had an answer, so a frontend must have it.
        Raises RefusedError, and Answered.
        """
        behind = _event(last_id)
        # If the client has read that event from another frontend, this run may have made other outputs instead.
        if isinstance(here, Run) and (here.lineage is None or behind is None or here.lineage.shares(behind)):
            return here

        def refuse(refusal: Refusal) -> Gone:
            status, why = refusal
            if isinstance(here, Gone) and status == HTTPStatus.NOT_FOUND:
                return here  # which says more
            raise RefusedError(status, why, 1 if status in (UNSURE, HTTPStatus.SERVICE_UNAVAILABLE) else None)

        # A request that another frontend has passed on must not be passed on again.
        passed_on = any(name == FORWARDED.encode() for name, _ in scope["headers"])
        #: peers that cannot go on with the request, and the refusal of the last one
        asked: set[str] = set()
        refused: Refusal | None = None
        #: what a peer said that cannot go on with the request now, and may be able to later
        unsure: Refusal | None = None
        while True:
            where = self.records.directory.find(
                identity, rid, principal, behind, time.monotonic(), asked, begun, passed_on
            )
            if isinstance(where, Local):
                found = self._runs.find_rid(principal, where.rid)
                return found if isinstance(found, Run) else refuse(_NOT_YET)
            if isinstance(where, Adopt):
                return self.take_up(where) or refuse(_NO_ROOM)
            if isinstance(where, Unknown):
                missing = ", ".join(where.missing)
                why = f"frontend {missing} may have this request and is not there: try again"
                # Whoever has passed the request on may have what is missing here.
                return refuse((UNSURE if passed_on else 503, why))
            if unsure is not None and not isinstance(where, Remote):
                return refuse(unsure)
            if isinstance(where, NotFound) and not begun and not passed_on:
                # It may have been sent to this one again meanwhile, so look again.
                return None if identity is None else self._runs.find(*identity)
            if passed_on or (asked and not isinstance(where, Remote)):
                return refuse(refused if refused is not None and isinstance(where, NotFound) else _refusal(where))
            # If it is not known which frontend has the request, all are asked: one may have recorded more of it, or may
            # just have taken it up.
            names = [where.name] if isinstance(where, Remote) else self.records.directory.peers
            try:
                refused = await self._forward(names, scope, body, receive, send)
            except UnreachableError as problem:
                return refuse((503, f"a frontend that may have this request does not answer ({problem})"))
            if refused is not None and refused[0] == UNSURE:
                unsure = 503, refused[1]
            if not isinstance(where, Remote):
                return refuse(unsure or _refusal(where))
            asked.add(where.name)

    async def _forward(
        self, names: list[str], scope: Scope, body: bytes, receive: Receive, send: Send
    ) -> Refusal | None:
        """Ask these frontends one after the other, and pass on the answer of the first that can go on with the request.

        If none can, returns the refusal of the first, or of one that is not sure. Raises AlreadyAnsweredError,
        Unreachable, CutOffError.
        """
        refused: Refusal | None = None
        for name in names:
            url = self.records.urls.get(name)
            if url is None:
                raise UnreachableError(f"frontend {name} has just gone")
            gone = self.records.leaving(name)
            response = await self._forwarder.ask(url, scope, body, gone)
            if response.status in CANNOT:
                said = response.status, await message_of(response)
                refused = said if refused is None or said[0] == UNSURE else refused
                continue
            await self._pass_on(response, scope, receive, send, gone)
            raise AlreadyAnsweredError
        return refused

    async def _pass_on(
        self, response: ClientResponse, scope: Scope, receive: Receive, send: Send, gone: asyncio.Future[None]
    ) -> None:
        await self.under_way.run(scope, receive, send, lambda answer: relay(response, receive, answer.send, gone))

    # -- requests of lost frontends

    def take_up_all(self, taken: list[Adopt]) -> None:
        """Take up all requests of a lost frontend, with pauses, since each has to be tokenized again."""
        if taken:
            task = asyncio.get_running_loop().create_task(self._take_up_all(taken))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _take_up_all(self, taken: list[Adopt]) -> None:
        for found in taken:
            if self.records.directory.may_be_adopted(found):
                self.take_up(found)
                await asyncio.sleep(0)

    def take_up(self, found: Adopt) -> Run | None:
        """Go on with a request of a lost frontend. Returns its run, or None if there is no room for it."""
        opened, record, runs = found.record.opened, found.record, self._runs
        if isinstance(here := runs.find(opened.principal, opened.key), Run):
            return here  # the client came back first, and its request was taken up then
        request = opened.request
        assert runs.endpoints is not None, "the application has begun to serve before there are sessions"
        failure = None if record.ended is None else record.ended.failure
        if request.path.endswith(RESPONSES_PATH) and record.yields:
            failure = (500, f"request {opened.rid}: its frontend was lost, and its answer cannot be continued by "
                       "another one", "not_continuable", None)  # fmt: skip
        try:
            digest = request_digest(request.path, request.query, request.body)
            run = runs.begin(opened.principal, opened.key, opened.rid, digest, len(request.body), found.lineage)
        except (NoCapacityError, RidTakenError) as problem:
            logger.error("request %s of a lost frontend is not taken up: %s", opened.rid, problem or "its id is taken")
            return None
        self.records.directory.taken_up(name_of(opened))
        outputs = [each.messages for each in record.yields]
        recorded = Recorded(outputs, record.ended is not None or failure is not None, failure)
        runs.serve(run, runs.endpoints, _scope(request, self._app), request.body, recorded)
        return run


def _refusal(where: Where) -> Refusal:
    if isinstance(where, NotContinuable):
        return 409, where.why
    if isinstance(where, Remote):
        return 503, f"frontend {where.name} has this request: ask it"
    return 404, "no frontend keeps such a request: it cannot be taken up again"


#: The directory still names a run that has just ended.
_NOT_YET: Refusal = 503, "this request has just failed, or is gone: try again"
_NO_ROOM: Refusal = 503, "its frontend was lost, and there is no room to go on with it here"


def _event(last_id: str | None) -> EventId | None:
    """The event that an id names, or None if the id is not one of ours.

    The frontend with the request then refuses it.
    """
    if last_id is None:
        return None
    text, tag = tag_of(last_id)
    try:
        offset = parse_position(text.rpartition(":")[2]).tokens
    except BadEventIdError:
        return None
    return None if tag is None else EventId(tag, offset)


def _scope(request: HttpRequest, app: Any) -> Scope:
    """An ASGI scope for a recorded request, which has no connection."""
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": "http",
        "path": request.path,
        "raw_path": request.path.encode(),
        "query_string": request.query,
        "root_path": request.root_path,
        "headers": list(request.headers),
        "client": None,
        "server": None,
        "state": {},
        "app": app,
    }
