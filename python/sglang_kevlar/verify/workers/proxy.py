"""Stands between our router and one worker: cuts the stream of a trial, and records how the router resumes it."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import aiohttp
from aiohttp import web

from sglang_kevlar.router.workers.client_request import HOP_BY_HOP_HEADERS
from sglang_kevlar.router.workers.http import parsed
from sglang_kevlar.router.workers.probe import SERVER_INFO_PATHS
from sglang_kevlar.router.workers.server_info import ServerFacts
from sglang_kevlar.verify.workers import allowlist, cut_point
from sglang_kevlar.verify.workers.cases import APIS, GENERATE
from sglang_kevlar.verify.workers.event_stream import events_of
from sglang_kevlar.verify.workers.output import Output
from sglang_kevlar.verify.workers.trial import Cut, Resume, Trial, prompt_of

#: The router forwards this header, which tells the requests of a trial from its own probes. It drops ``x-kevlar-*``.
TRIAL_HEADER = "x-verify-trial"
#: How long token mode may take to pass a token on. Tokens that a parser holds back, such as markers, take all of it.
DELIVERY_TIMEOUT_S = 0.2
SHUTDOWN_TIMEOUT_S = 0.1


@dataclass
class Traffic:
    """What the client and all proxies share."""

    worker_count: int
    #: by the value of `TRIAL_HEADER`
    trials: dict[str, Trial] = field(default_factory=dict)
    #: set whenever the client receives an event
    delivery: asyncio.Event = field(default_factory=asyncio.Event)
    generation_requests: int = 0
    #: the method and path of each request that `allowlist` has refused
    blocked: set[str] = field(default_factory=set)


class WorkerProxy:
    def __init__(self, index: int, url: str, facts: ServerFacts, http: aiohttp.ClientSession, traffic: Traffic) -> None:
        """``index``: the worker's place in --worker-urls. ``http`` bounds the time of each request."""
        self._index, self._url, self._facts, self._http, self._traffic = index, url, facts, http, traffic
        self._own_rids: set[str] = set()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[str]:
        """Yields the URL that the router gets in place of the worker's."""
        # A cancelled handler closes its connection to the worker, which then aborts that request.
        server = web.Server(self._handle, handler_cancellation=True, access_log=None)
        runner = web.ServerRunner(server, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        traffic, content = self._traffic, parsed(await request.read())
        body = content if isinstance(content, dict) else {}
        if not allowlist.allows(request.method, request.path, body, self._own_rids):
            traffic.blocked.add(f"{request.method} {request.path}")
            return web.json_response({"error": "sglang-kevlar verify does not send this to a worker"}, status=403)
        trial = traffic.trials.get(request.headers.get(TRIAL_HEADER, ""))
        if trial and trial.cut and trial.cut.worker == self._index and traffic.worker_count > 1:
            return _disconnect(request)  # otherwise the router would resume on this worker, which has the KV cached
        if request.path in APIS:
            traffic.generation_requests += 1
            self._own_rids.add(str(body.get("rid", "")))
        try:
            return await self._forward(request, body, trial)
        except (aiohttp.ClientError, OSError):
            return _disconnect(request)

    async def _forward(self, request: web.BaseRequest, body: dict[str, Any], trial: Trial | None) -> web.StreamResponse:
        headers = {k: value for k, value in request.headers.items() if k.lower().encode() not in HOP_BY_HOP_HEADERS}
        url, data = self._url + request.path_qs, await request.read() or None
        async with self._http.request(request.method, url, data=data, headers=headers, allow_redirects=False) as source:
            if request.path in SERVER_INFO_PATHS and source.status == 200:
                # The router would look for the worker's KV event publisher on the proxy's host.
                return web.json_response(await source.json() | {"kv_events": None})
            if source.status != 200 or request.path not in APIS or not body.get("stream"):
                return web.Response(status=source.status, body=await source.read(), content_type=source.content_type)
            response = web.StreamResponse(headers={"Content-Type": source.content_type})
            await response.prepare(request)
            events, output = events_of(source, request.path), Output(request.path, self._facts.repeats)
            if trial and not trial.cut:
                forward = self._forward_parsed if request.path == trial.case.api else self._forward_tokens
                trial.cut = await forward(events, response, trial)
                return _disconnect(request) if trial.cut else response
            if trial and trial.cut:
                if not (trial.cut.had_more or trial.resumes):  # a busy router may have lagged behind the tokens
                    trial.cut.prefix = trial.received.of(trial.case.part)
                trial.resumes.append(Resume(self._index, prompt_of(body), output))
            async for event in events:
                output.add(event)
                await response.write(event)
            return response

    async def _forward_parsed(self, events: AsyncIterator[bytes], to: web.StreamResponse, trial: Trial) -> Cut | None:
        """Forward events of the client's own API, up to the cut."""
        part, following = trial.case.part, Output(trial.case.api, self._facts.repeats)
        async for event in events:
            delivered = copy.deepcopy(following)
            following.add(event)
            if cut_point.cuts_between(part, delivered, following):
                return Cut(self._index, delivered.of(part), had_more=True)
            await to.write(event)
        return None

    async def _forward_tokens(self, events: AsyncIterator[bytes], to: web.StreamResponse, trial: Trial) -> Cut | None:
        """In token mode only the router's output shows the part. So forward each event when the client has the last."""
        part, delivery, forwarded = trial.case.part, self._traffic.delivery, Output(GENERATE)
        async for event in events:
            if not forwarded.finish_reasons and cut_point.is_inside(part, trial.received):
                return Cut(self._index, trial.received.of(part), had_more=False)
            delivery.clear()
            forwarded.add(event)
            await to.write(event)
            with suppress(TimeoutError):
                async with asyncio.timeout(DELIVERY_TIMEOUT_S):
                    await delivery.wait()
        return None


def _disconnect(request: web.BaseRequest) -> web.Response:
    """Close the connection after the bytes that were written. The returned response is never sent."""
    if request.transport is not None:
        request.transport.close()
    return web.Response()
