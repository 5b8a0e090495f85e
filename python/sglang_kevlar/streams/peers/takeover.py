"""Finds the frontend that owns a resumable stream, and adopts the streams of a lost frontend."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Any, TypeAlias

from aiohttp import ClientResponse
from starlette.types import Receive, Scope, Send

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import RefusedError
from sglang_kevlar.http_common.midstream_errors import RelayedResponses
from sglang_kevlar.streams.peers.directory import (
    Adopt,
    Directory,
    Identity,
    Local,
    NotContinuable,
    NotFound,
    Remote,
    Unknown,
    Where,
)
from sglang_kevlar.streams.peers.forward import (
    CANNOT_RESUME_STATUSES,
    FORWARDED,
    STATUS_UNSURE,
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
from sglang_kevlar.streams.resumable.retention import Gone, NoCapacityError
from sglang_kevlar.streams.resumable.run import RESPONSES_PATH, AlreadyAnsweredError, Run
from sglang_kevlar.streams.resumable.sse import BadEventIdError, parse_position, request_digest, tag_of

logger = logging.getLogger(__name__)

#: HTTP status and message, for the client or for the frontend that forwarded the request.
Refusal: TypeAlias = tuple[int, str]


@dataclass
class _Search:
    """One client's search for its stream, and what peers have said so far."""

    identity: Identity | None
    rid: str | None
    principal: str
    last_event: EventId | None
    begun: bool
    #: whether the request comes from another frontend
    forwarded: bool
    #: peers that cannot resume the request, and the latest refusal
    asked: set[str] = field(default_factory=set)
    refused: Refusal | None = None
    #: the refusal of a peer that cannot resume the request now, but may be able to later
    unsure: Refusal | None = None

    def next_in(self, directory: Directory) -> Where:
        stream = self.identity, self.rid, self.principal, self.last_event
        return directory.find(*stream, clock.monotonic(), self.asked, self.begun, self.forwarded)

    def is_new_request(self, where: Where) -> bool:
        return isinstance(where, NotFound) and self.unsure is None and not self.begun and not self.forwarded

    def final_refusal(self, where: Where) -> Refusal | None:
        """The refusal that ends the search, or None if a peer is still to be asked."""
        if isinstance(where, Unknown):
            why = f"frontend {', '.join(where.missing)} may have this request but is not connected; retry"
            # The forwarding frontend may have the records that are missing here.
            return STATUS_UNSURE if self.forwarded else 503, why
        if self.unsure is not None and not isinstance(where, Remote):
            return self.unsure
        if self.forwarded or (self.asked and not isinstance(where, Remote)):
            return self.refused if self.refused is not None and isinstance(where, NotFound) else _refusal(where)
        return None

    def on_refusal(self, refusal: Refusal | None) -> None:
        self.refused = refusal
        if refusal is not None and refusal[0] == STATUS_UNSURE:
            self.unsure = 503, refusal[1]


class PeerTakeover:
    """Resolves a request to a local run, forwards it to the peer that owns it, or adopts it from a lost peer."""

    def __init__(self, runs: ResumableStreams, records: PeerRecords, links: PeerLinks, app: Any) -> None:
        """``app`` is the HTTP application, which endpoints expect in their ASGI scope."""
        self._runs = runs
        self.records = records
        self.links = links
        self._app = app
        self._forwarder = Forwarder(records.directory.name)
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False
        #: Responses that are being relayed from peers to clients of this frontend.
        self.relayed = RelayedResponses()

    async def close(self) -> None:
        """Disconnect from the peers, which then adopt this frontend's streams. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self.records.close()
        for task in self._tasks:
            task.cancel()
        self.links.close()
        await self._forwarder.close()

    # -- incoming requests, for `ResumableStreamMiddleware` and the endpoints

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
        """The run from which a client can resume after ``last_id``, or None if no frontend has the request.

        ``here`` is this frontend's own entry for the request. ``begun`` means that the client has already received part
        of a response, so some frontend must have the request. Raises RefusedError, or AlreadyAnsweredError after
        relaying a peer's response.
        """
        last_event = _parse_event_id(last_id)
        # If the client read that event from another frontend, the local run may have generated different output.
        if isinstance(here, Run) and (here.lineage is None or last_event is None or here.lineage.shares(last_event)):
            return here
        # A request is forwarded at most once, which rules out loops. Its sender cannot resume it, even if the records
        # here still say so: the news of an expiry may arrive later than the request.
        senders = {value.decode("latin-1") for name, value in scope["headers"] if name == FORWARDED.encode()}
        search = _Search(identity, rid, principal, last_event, begun, forwarded=bool(senders), asked=senders)
        found = await self._search(search, partial(self._forward, scope=scope, body=body, receive=receive, send=send))
        if not isinstance(found, tuple):
            return found
        status, why = found
        if isinstance(here, Gone) and status == HTTPStatus.NOT_FOUND:
            return here  # its reason is more informative than a 404
        raise RefusedError(status, why, 1 if status in (STATUS_UNSURE, HTTPStatus.SERVICE_UNAVAILABLE) else None)

    async def _search(
        self, search: _Search, forward: Callable[[list[str]], Awaitable[Refusal | None]]
    ) -> Run | Gone | Refusal | None:
        """Ask the directory, and then the peers that it names, until one resumes the request or none is left."""
        while True:
            where = search.next_in(self.records.directory)
            if isinstance(where, Local):
                found = self._runs.find_rid(search.principal, where.rid)
                return found if isinstance(found, Run) else _JUST_ENDED
            if isinstance(where, Adopt):
                return self.adopt(where) or _NO_CAPACITY
            if search.is_new_request(where):
                # A retry may have started the request on this frontend meanwhile, so check again.
                return None if search.identity is None else self._runs.find(*search.identity)
            if (refusal := search.final_refusal(where)) is not None:
                return refusal
            # If the owner is unknown, ask all peers: one may have recorded more of the request, or may just have
            # adopted it.
            names = [where.name] if isinstance(where, Remote) else self.records.directory.peers
            try:
                search.on_refusal(await forward(names))
            except UnreachableError as problem:
                return 503, f"a frontend that may have this request is unreachable ({problem})"
            if isinstance(where, Remote):
                search.asked.add(where.name)
            elif not isinstance(search.next_in(self.records.directory), Local):  # unless adopted here meanwhile
                return search.unsure or _refusal(where)

    async def _forward(
        self, names: list[str], scope: Scope, body: bytes, receive: Receive, send: Send
    ) -> Refusal | None:
        """Try these frontends in order, and relay the response of the first that can resume the request.

        If none can, returns the first refusal, or a refusal with `STATUS_UNSURE` if there is one. Raises
        AlreadyAnsweredError after relaying a response, UnreachableError and CutOffError.
        """
        refused: Refusal | None = None
        for name in names:
            peer = self.records.identities.get(name)
            if peer is None:
                raise UnreachableError(f"frontend {name} has just disconnected")
            gone = self.records.leaving(name)
            response = await self._forwarder.ask(peer.url, scope, body, gone, peer.certificate)
            if response.status in CANNOT_RESUME_STATUSES:
                refusal = response.status, await message_of(response)
                refused = refusal if refused is None or refusal[0] == STATUS_UNSURE else refused
                continue
            await self._relay(response, scope, receive, send, gone)
            raise AlreadyAnsweredError
        return refused

    async def _relay(
        self, response: ClientResponse, scope: Scope, receive: Receive, send: Send, gone: asyncio.Future[None]
    ) -> None:
        await self.relayed.run(scope, receive, send, lambda client: relay(response, receive, client.send, gone))

    # -- requests of lost frontends

    def adopt_all(self, taken: list[Adopt]) -> None:
        """Adopt the streams of a lost frontend, one per event loop iteration, because each is tokenized again."""
        if taken:
            task = asyncio.get_running_loop().create_task(self._adopt_all(taken))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _adopt_all(self, taken: list[Adopt]) -> None:
        for found in taken:
            if self.records.directory.may_be_adopted(found):
                self.adopt(found)
                await asyncio.sleep(0)

    def adopt(self, found: Adopt) -> Run | None:
        """Adopt one stream of a lost frontend. Returns its run, or None if there is no capacity."""
        opened, record, runs = found.record.opened, found.record, self._runs
        if isinstance(here := runs.find(opened.principal, opened.key), Run):
            return here  # the client reconnected first, which already adopted the stream
        request = opened.request
        assert runs.endpoints is not None, "the middleware must be built before peer sessions start"
        failure = None if record.ended is None else record.ended.failure
        if request.path.endswith(RESPONSES_PATH) and record.yields:
            failure = (500, f"request {opened.rid}: its frontend was lost, and its response cannot be continued by "
                       "another frontend", "not_continuable", None)  # fmt: skip
        try:
            digest = request_digest(request.path, request.query, request.body)
            run = runs.begin(opened.principal, opened.key, opened.stream_id, digest, len(request.body), found.lineage)
        except NoCapacityError as problem:
            logger.error("Cannot adopt request %s of a lost frontend: %s", opened.rid, problem)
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
        return 503, f"frontend {where.name} has this request; send the request there"
    return 404, "no frontend has this request, so it cannot be resumed"


#: The directory still names a run that has just ended.
_JUST_ENDED: Refusal = 503, "this request has just failed or expired; retry"
_NO_CAPACITY: Refusal = 503, "the request's frontend was lost, and this frontend has no capacity to adopt it"


def _parse_event_id(last_id: str | None) -> EventId | None:
    """The event that ``last_id`` names, or None if the id is malformed or has no frontend tag.

    The frontend that owns the request rejects an invalid id.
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
