"""Middleware that forwards the requests which a different frontend must handle.

The kernel assigns a connection to any frontend, and most requests are handled where they arrive. The first frontend
handles the requests that change or describe the worker groups. It also handles those of sessions and stored responses,
whose state it holds.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Literal, TypeAlias

from sglang.srt.utils.auth import AuthLevel
from starlette.datastructures import QueryParams
from starlette.responses import JSONResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure, RefusedError
from sglang_kevlar.http_common.body_limit import BodyBudget, again, pieces
from sglang_kevlar.http_common.error_formats import own_refusal
from sglang_kevlar.http_common.probe_paths import FRONTEND_READY
from sglang_kevlar.server.endpoints import HEALTH_ROUTES
from sglang_kevlar.streams.peers.forward import UNIX, UnreachableError, relay
from sglang_kevlar.streams.shared_port.frontends import SharedPortFrontends
from sglang_kevlar.upstream.adapter import http_api

#: Which frontend handles a path. "here": the one that received the request. "first": the first frontend. "all": every
#: frontend. "any": another frontend if this one responds with 503. "status" and "history": every frontend, and the
#: responses are merged.
Target: TypeAlias = Literal["here", "first", "all", "any", "status", "history"]

#: These routes act on each frontend's own requests, logging and memory.
_ALL = ("/abort_request", "/configure_logging", "/set_trace_level", "/freeze_gc")
#: These routes are open to clients, but need a reply from the groups or state that only the first frontend has.
_FIRST = ("/get_server_info", "/server_info", "/open_session", "/close_session", "/get_hicache_l3_cache_layout")
#: Health checks. A restarting frontend fails them while the others still serve on the same port.
_ANY = (*HEALTH_ROUTES, FRONTEND_READY)
_RESPONSES = "/v1/responses"
#: occurs in the body of every request that belongs to a session
_SESSION_MARKER = b'"session_params"'
#: key in the ASGI scope of a request that another frontend has forwarded
FORWARDED_BY_FRONTEND = "kevlar.passed_on"


Json: TypeAlias = dict[str, Any]

#: A group's merged state is the first of these that any frontend reports.
_STATES = ("down", "starting", "draining", "suspect", "ready")
#: the fields of a failover record that are summed over the frontends
_COUNTS = (
    "redirected",
    "recomputed_tokens",
    "restored_tokens",
    "held",
    "refused",
    "pending",
    "saved",
    "lost",
    "aborted",
)


def merge_status(own: Json, others: Iterable[Json]) -> Json:
    """Merge /kevlar/status of all frontends into ``own``, which also supplies the fields that are the same for all."""
    statuses = [own, *others]
    for position, group in enumerate(own["groups"]):
        seen = [each["groups"][position] for each in statuses]
        group["running"] = sum(one["running"] for one in seen)
        group["state"] = min((one["state"] for one in seen), key=_STATES.index)
    own["held"] = sum(each["held"] for each in statuses)
    own["waiting"] = _add_up(statuses, "waiting")
    own["kept"] = _add_up(statuses, "kept")
    if own["unprotected"] is not None:
        own["unprotected"]["requests"] = sum(each["unprotected"]["requests"] for each in statuses)
        modes = [each["mode"]["requests"] for each in statuses]
        own["mode"]["requests"] = {mode: sum(counts[mode] for counts in modes) for mode in modes[0]}
    own["integrity"] = next((each["integrity"] for each in statuses if each.get("integrity")), None)
    for name in ("devices", "layouts"):
        own[name] = next((each[name] for each in statuses if each.get(name)), [])
    # The minimum, so that monitoring notices the restart of any frontend.
    own["uptime_s"] = min(each["uptime_s"] for each in statuses)
    own["siblings"] = _merge_siblings(statuses)
    own["failovers"] = _merge_failovers([each["failovers"] for each in statuses])
    return own


def _merge_siblings(statuses: Sequence[Json]) -> Json | None:
    """Each frontend has links of its own."""
    if (own := statuses[0].get("siblings")) is None:
        return None
    return {**own, **{side: _merge_links(statuses, side) for side in ("borrows_from", "lends_to")}}


def _merge_links(statuses: Sequence[Json], side: str) -> list[Json]:
    merged: dict[str, Json] = {}
    for row in (row for status in statuses for row in status["siblings"][side]):
        first = merged.setdefault(row["name"], {**row, "requests": 0})
        first["requests"] += row["requests"]
        if row.get("holds_kv"):
            first["holds_kv"] = True
    return list(merged.values())


def _add_up(statuses: Sequence[Json], field: str) -> dict[str, int]:
    total: Counter[str] = Counter()
    for each in statuses:
        total.update(each[field])
    return dict(total)


def _merge_failovers(histories: Sequence[list[Json]]) -> list[Json]:
    merged: dict[tuple[object, ...], Json] = {}
    for history in histories:
        seen: dict[tuple[object, ...], int] = {}
        for record in history:
            # An epoch is lost once, but may be drained several times before. Frontends may report different causes for
            # the same loss.
            drained = record["cause"] if record["kind"] == "operator" else None
            key = (record["group"], record["epoch"], drained)
            seen[key] = seen.get(key, 0) + 1
            one = merged.setdefault((*key, seen[key]), record)
            if one is not record:
                merged[(*key, seen[key])] = _merge_failover(one, record)
    return sorted(merged.values(), key=lambda record: str(record["at"]))


def _merge_failover(one: Json, other: Json) -> Json:
    first = min(one, other, key=lambda record: str(record["at"]))
    stalls = [record["stall_ms"] for record in (one, other) if record["stall_ms"] is not None]
    longest = {name: max(stall[name] for stall in stalls) for name in ("p50", "max")} if stalls else None
    counts = {name: one[name] + other[name] for name in _COUNTS}
    borrowed: Counter[str] = Counter(one.get("borrowed")) + Counter(other.get("borrowed"))
    if taken_back := one.get("taken_back", 0) + other.get("taken_back", 0):
        counts["taken_back"] = taken_back
    return {**first, **counts, "stall_ms": longest} | ({"borrowed": dict(borrowed)} if borrowed else {})


def merge_history(own: Json, others: Iterable[Json]) -> Json:
    """Merge /kevlar/history of all frontends into ``own``. Tokens are summed; of quantiles, the maximum is shown."""
    seconds: dict[int, list[Any]] = {row[0]: row for row in own["seconds"]}
    for other in others:
        for row in other["seconds"]:
            here = seconds.get(row[0])
            seconds[row[0]] = row if here is None else [row[0], here[1] + row[1], *map(_longest, here[2:], row[2:])]
        mine, theirs = own["rolling"], other["rolling"]
        mine["tokens_per_s"] = round(mine["tokens_per_s"] + theirs["tokens_per_s"], 1)
        for name in ("first_token_ms", "inter_token_ms"):
            mine[name] = {quantile: _longest(mine[name][quantile], theirs[name][quantile]) for quantile in mine[name]}
    own["seconds"] = [row for _, row in sorted(seconds.items())]
    return own


def _longest(one: float | None, other: float | None) -> float | None:
    return max((each for each in (one, other) if each is not None), default=None)


class RouteTable:
    """Decides which frontend handles each path."""

    def __init__(self, routes: Iterable[Any], stores_responses: bool) -> None:
        """``routes``: all routes of the application. The first frontend handles the admin routes among them.

        ``stores_responses``: whether later requests may refer to an earlier response (``--enable-response-store``).
        """
        self._stores_responses = stores_responses
        self._targets: dict[str, Target] = {}
        self._patterns: list[re.Pattern[str]] = []
        for route in routes:
            level = http_api.auth_level(route)
            if level == AuthLevel.NORMAL:
                continue
            if "{" in route.path:
                self._patterns.append(route.path_regex)
            else:
                self._targets[route.path] = "first"
        self._targets.update({path: "first" for path in _FIRST})
        self._targets.update({path: "all" for path in _ALL})
        self._targets.update({path: "any" for path in _ANY})
        self._targets.update({"/kevlar/status": "status", "/kevlar/history": "history"})

    def of(self, path: str) -> Target:
        if (target := self._targets.get(path)) is not None:
            return target
        if self._stores_responses and path.startswith(_RESPONSES):
            return "first"
        return "first" if any(pattern.match(path) for pattern in self._patterns) else "here"


class Forwarding:
    def __init__(
        self, app: ASGIApp, others: SharedPortFrontends, routes: RouteTable, sessions: str, bodies: BodyBudget
    ) -> None:
        """``routes`` decides whether ``app`` or one of the ``others`` handles a request.

        ``sessions``: a file that exists once a client has opened a session. From then on, followers read each POST
        body, within the budget ``bodies``, to find the requests of sessions.
        """
        self._app = app
        self._others = others
        self._routes = routes
        self._sessions = sessions
        self._bodies = bodies

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        target = self._routes.of(scope["path"].removeprefix(scope.get("root_path", "")))
        first, forwarded = self._others.is_first, FORWARDED_BY_FRONTEND in scope
        if forwarded and target in ("here", "any", "all", "status"):
            await self._app(scope, receive, send)
        elif target == "here":
            if not first and scope["method"] == "POST" and os.path.exists(self._sessions):
                await self._route_by_session(scope, receive, send)
            else:
                await self._app(scope, receive, send)
        elif target == "any":
            await self._at_any(scope, receive, send)
        elif target == "all":
            await self._at_all(scope, receive, send)
        elif target == "status" or (target == "history" and first):
            await self._merge_all(scope, receive, send)
        elif not first:
            await self._at_first(scope, pieces(receive), receive, send)
        else:
            await self._app(scope, receive, self._send_after_catch_up(send))

    def _send_after_catch_up(self, send: Send) -> Send:
        """Delay the response until the followers have applied what the request changed."""

        async def delayed_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                await self._others.have_all_catch_up()
            await send(message)

        return delayed_send

    async def _route_by_session(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with self._bodies.read(receive) as body:
                if _SESSION_MARKER in body:
                    await self._at_first(scope, body, receive, send)
                else:
                    await self._app(scope, again(body, receive), send)
        except RefusedError as refused:
            await own_refusal(refused.failure)(scope, receive, send)

    async def _at_first(self, scope: Scope, body: bytes | AsyncIterator[bytes], receive: Receive, send: Send) -> None:
        try:
            response = await self._others.forwarder.ask(UNIX + self._others.first.passed_on, scope, body)
        except UnreachableError as problem:
            message = f"the first frontend, which handles this request, is restarting; try again ({problem})"
            failure = Failure(503, message, "no_group", RETRY_AFTER_S)
            await own_refusal(failure)(scope, receive, send)
            return
        await relay(response, receive, send)

    async def _at_any(self, scope: Scope, receive: Receive, send: Send) -> None:
        messages = await self._local_response(scope, receive)
        if (
            messages
            and messages[0].get("status") == HTTPStatus.SERVICE_UNAVAILABLE
            and await self._others.any_succeeds(scope)
        ):
            messages = [{"type": "http.response.start", "status": 200}, {"type": "http.response.body"}]
        for message in messages:
            await send(message)

    async def _local_response(self, scope: Scope, receive: Receive) -> list[Message]:
        """Run the application in this frontend, and return its response messages instead of sending them."""
        messages: list[Message] = []

        async def keep(message: Message) -> None:
            messages.append(message)

        await self._app(scope, receive, keep)
        return messages

    async def _at_all(self, scope: Scope, receive: Receive, send: Send) -> None:
        body = bytearray()

        async def read() -> Message:
            message = await receive()
            body.extend(message.get("body", b""))
            return message

        # The application reads the body, so that nothing is buffered before it has checked the client's API key.
        messages = await self._local_response(scope, read)
        await self._others.repeat(scope, bytes(body))
        for message in messages:
            await send(message)

    async def _merge_all(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the merged response of all frontends. The application checks the API key and supplies this frontend's
        part."""
        messages = await self._local_response(scope, receive)
        if not messages or messages[0].get("status") != 200:
            for message in messages:
                await send(message)
            return
        own = json.loads(b"".join(message.get("body", b"") for message in messages[1:]))
        if "groups" in own and "failovers" in own:
            seen = await self._others.call_others("kevlar_status")
            response = merge_status(own, seen.values())
            response["frontends"] = self._others.frontends_status(seen)
            response["weights"] = seen.get(0, own)["weights"]  # the first frontend changes them
        else:
            seen = await self._others.call_others("kevlar_history", None, _after(scope, own))
            response = merge_history(own, seen.values())
        await JSONResponse(response)(scope, receive, send)


def _after(scope: Scope, response: Mapping[str, Any]) -> int:
    """The last second that the dashboard already has, or -1 if the dashboard got its data from another process."""
    query = QueryParams(scope["query_string"])
    after = query.get("after", "")
    if query.get("instance") != response["instance"] or not after.isdecimal():
        return -1
    return min(int(after), sys.maxsize)  # msgpack's integers have 64 bits
