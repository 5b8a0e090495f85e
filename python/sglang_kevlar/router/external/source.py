"""Knows the plain servers: which of them answer, and when one is lost.

A connection on which nothing is ever said ends with the server's process. A cheap question each second shows whether
its HTTP process gets on, and the tokens of its requests whether its scheduler does. A server that comes back at the
same address begins another epoch.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn
from urllib.parse import urlsplit

import msgspec
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.dp_rank_choice import DpRankChoice
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import GroupSource, Place
from sglang_kevlar.core.membership import Event, GroupChanged, GroupReady
from sglang_kevlar.router.external.channel import ExternalWorkerChannel
from sglang_kevlar.router.external.client_request import ClientRequest
from sglang_kevlar.router.external.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.external.kv_events import follow, publishers_of
from sglang_kevlar.router.external.model import Model
from sglang_kevlar.router.external.pd_pairs import PdPairs
from sglang_kevlar.router.external.probe import (
    PATHS,
    PATIENCE,
    RETRY,
    NotReadyError,
    ServerInfo,
    UnusableWorkerError,
    model_names,
    server_info,
    why_unreached,
)
from sglang_kevlar.router.external.published_prefixes import PublishedPrefixes
from sglang_kevlar.router.external.server_info import ServerFacts, facts_of, first_difference
from sglang_kevlar.router.external.table import (
    MOST_BETWEEN,
    ExternalWorker,
    ExternalWorkerTable,
    TooManyWorkersError,
    WorkerAddress,
    WorkerPoll,
    WorkerSilence,
)

logger = logging.getLogger(__name__)

#: seconds between two questions to one that does
INTERVAL = 1.0
#: the same, while it does not answer
SOON = 0.1
#: so many tokens of prompts a server computes together (SGLang's --max-prefill-tokens)
TOGETHER = 16_384
#: SGLang's health check takes a second on an idle server
PAUSE_PROBE_S = 3.0
#: names of the same route, newest first
_ALIVE = ("/model_info", "/get_model_info")


@dataclass
class _Reached:
    """What belongs to one epoch of a server."""

    facts: ServerFacts
    http: WorkerHttp
    silence: WorkerSilence
    #: chooses a rank for each request, if the server does not
    ranks: DpRankChoice | None
    channel: ExternalWorkerChannel | None = None
    #: why it should get no new requests; empty if it should
    unready: str = ""
    #: since when its generation is paused (monotonic time); None if it is not
    paused_since: float | None = None


class ExternalWorkers(GroupSource):
    def __init__(
        self,
        args: KevlarArgs,
        first: int,
        named: Sequence[WorkerAddress],
        on_event: Callable[[Event], None],
        model: Callable[[], Model],
        original: Callable[[str], ClientRequest],
    ) -> None:
        """``first``: the id of the first server. ``named``: those that are there from the start. ``model`` is asked
        once the first one answers. ``original``: see `ExternalWorkerChannel`."""
        self.table: ExternalWorkerTable
        super().__init__(ExternalWorkerTable(args, first), on_event)
        for each in named:
            self.table.add(each)
        self._reached: dict[int, _Reached] = {}
        self._args, self._make_model, self._original = args, model, original
        self._model: Model | None = None
        self.pairs = PdPairs(args, lambda lifecycle: self.act([GroupChanged(lifecycle.group, lifecycle.epoch)]))
        self._tasks: dict[ExternalWorker, asyncio.Task[None]] = {}
        #: the model of the worker groups beside these servers, in a server's words; None if there are none
        self.own_model: ServerInfo | None = None
        #: what the server said that came last
        self._before: ServerFacts | None = None
        #: Is awaited before a server serves alone that differs from those before it. It is told why that one cannot go
        #: on with their answers; an empty text if it can.
        self.on_other_model: Callable[[WorkerAddress, str], Awaitable[object]] = _ignore
        #: is awaited before a server begins to serve, with what it says of itself
        self.on_join: Callable[[WorkerAddress, ServerInfo], Awaitable[object]] = _ignore
        #: is called when a server has begun or ceased to serve
        self.on_change: Callable[[], None] = lambda: None

    def start(self) -> None:
        for g in self.table.groups.values():
            self._begin(g)

    def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        self.pairs.close()

    def _begin(self, g: ExternalWorker) -> None:
        self._tasks[g] = asyncio.get_running_loop().create_task(self._watch(g))

    def add(self, named: WorkerAddress) -> None:
        """Another server has come. Raises TooManyWorkersError."""
        try:
            g = self.table.add(named)
        except TooManyWorkersError:
            if (gone := self.table.longest_away()) is None:
                raise
            self.forget(gone)
            g = self.table.add(named)
        self._begin(g)

    def forget(self, g: ExternalWorker) -> None:
        """A server has left. What it still runs is moved."""
        events = self.table.forget(g, time.monotonic())
        self._tasks.pop(g).cancel()
        self._reached.pop(g.id, None)
        self.act(events)

    def renew_model(self) -> None:
        """The router's settings have changed, and with them perhaps the tokens that end the reasoning."""
        self._model = self._make_model()
        for reached in self._reached.values():
            if reached.channel is not None:
                reached.channel.model = self._model

    def open(self, ready: GroupReady) -> ExternalWorkerChannel:
        g, reached = ready.lifecycle.known, self._reached[ready.group]
        assert isinstance(g, ExternalWorker)
        if self._model is None:
            self._model = self._make_model()
        host = urlsplit(g.url).hostname or ""
        place = Place(g.url, host=host, local=False, version=f"sglang {reached.facts.version}")

        half, pairs = reached.facts.half, self.pairs
        reached.channel = ExternalWorkerChannel(
            ready.lifecycle,
            place,
            reached.facts,
            reached.http,
            self._model,
            self._original,
            partial(_still_lives, ready.lifecycle, reached.http),
            self._args.moved_answers == "exact",
            pairs if half == "decode" else None,
            reached.ranks,
        )
        if half:
            pairs.add(reached.channel)
        return reached.channel

    def end(self, order: KillGroupMessage) -> None:
        """Nobody ends a server that is not ours. It gets no requests, and is asked again as after a loss."""

    def describe(self, group: ExternalWorker) -> dict[str, Any]:
        reached = self._reached.get(group.id)
        return {
            "name": group.url,
            "host": urlsplit(group.url).hostname,
            "version": "" if reached is None else f"sglang {reached.facts.version}",
            "link": "http",
            "cause": group.withheld or group.unfit or group.lifecycle.cause or "; ".join(group.lifecycle.suspicions),
            "shadow": None,
            "kv": None,
            "obeys_seeds": reached is not None and reached.facts.obeys_seeds,
        }

    def facts(self, server: ExternalWorker) -> ServerFacts:
        """Of one that has served."""
        return self._reached[server.id].facts

    # ---- one server ----------------------------------------------------------------------------------------------

    async def _watch(self, g: ExternalWorker) -> None:
        while True:
            http = WorkerHttp(g.url, g.named.key)
            try:
                line = await http.connect()
            except OSError as error:
                self.table.is_away(g, f"it {await why_unreached(http, error)}", time.monotonic())
            else:
                g.away_since = None
                try:
                    if (facts := await self._ask(g, http)) is not None:
                        await self._serve(g, facts, http, line)
                except Exception as error:
                    logger.exception("watching %s failed", g.url)
                    loss = Loss("unfit", f"watching it failed: {type(error).__name__}: {error}", time.monotonic())
                    self.act(self.table.ends(g, g.epoch, loss, loss.since))
                finally:
                    line.close()
                    http.close()
            await asyncio.sleep(RETRY)

    async def _ask(self, g: ExternalWorker, http: WorkerHttp) -> ServerFacts | None:
        """What the server says of itself; None if it cannot serve now, or not beside the others."""
        try:
            info = await server_info(http)
            _, schema = await http.ask("/openapi.json", seconds=PATIENCE)
            facts = facts_of(info, schema)
        except NotReadyError as why:
            g.unfit = f"it {why}"
            return None
        except OSError:
            return None  # it has just gone
        except UnusableWorkerError as why:
            self._leave_out(g, f"it {why}")
            return None
        if g.in_doubt and not await _makes_tokens(http):
            self._leave_out(g, f"it answers, but makes no token: {g.lifecycle.cause}")
            return None
        if (own := self.own_model) is not None and not model_names(info) & model_names(own):
            self._leave_out(g, f"it serves {facts.model_path}, and the groups here serve {own['model_path']}")
            return None
        if not self._beside(g) and (before := self._before) is not None:
            difference = facts.difference(before)
            if difference or facts.model_path != before.model_path:
                logger.warning(
                    "%s serves %s in place of %s. %s", g.url, facts.model_path, before.model_path, difference
                )
                await self.on_other_model(g.named, difference)
        await self.on_join(g.named, info)
        if difference := first_difference(facts, self._beside(g)):
            self._leave_out(g, f"its answers cannot go on elsewhere: {difference}")
            return None
        self._before = facts
        return facts

    def act(self, events: list[Event]) -> None:
        super().act(events)
        if events:
            self.on_change()

    def _beside(self, g: ExternalWorker) -> list[tuple[str, ServerFacts]]:
        """What the others are that serve now."""
        others = (other for other in self.table.groups.values() if other is not g and other.lifecycle.is_ready)
        return [(other.url, self.facts(other)) for other in others]

    def _leave_out(self, g: ExternalWorker, why: str) -> None:
        if g.unfit != why:
            logger.error("%s does not serve: %s", g.url, why)
        g.unfit = why
        g.role = "standby"  # somebody has to change it first, so no request waits for it

    async def _serve(self, g: ExternalWorker, facts: ServerFacts, http: WorkerHttp, line: ServerConnection) -> None:
        """Begin an epoch, and return when it is over."""
        ranks = DpRankChoice(facts.ranks, self._args) if self._args.dp_aware and facts.ranks > 1 else None
        self._reached[g.id] = _Reached(facts, http, WorkerSilence(self._args), ranks)
        logger.info("worker group %d is the SGLang %s at %s", g.id, facts.version, g.url)
        began = time.monotonic()
        self.act(self.table.answers(g, facts.capacity, began, facts.half))
        lifecycle = g.lifecycle
        asking = (_end_of_process(http, line), self._questions(g), _ask_whether_ready(self._reached[g.id]))
        watches = [asyncio.ensure_future(one) for one in asking]
        followed = self._follow(g, lifecycle)
        try:
            while lifecycle.is_ready:
                done, _ = await asyncio.wait(watches, timeout=INTERVAL, return_when=asyncio.FIRST_COMPLETED)
                for one in done:
                    self.act(self.table.ends(g, lifecycle.epoch, one.result(), time.monotonic()))
        finally:
            for one in watches:
                one.cancel()
            for task in followed:
                task.cancel()
        if lifecycle.kill is not None:  # it lives, and was given up
            await asyncio.sleep(g.backoff.failed(time.monotonic() - began))

    def _follow(self, g: ExternalWorker, lifecycle: GroupLifecycle) -> list[asyncio.Task[None]]:
        """Correct what is remembered of its prompts by what it publishes of its KV."""
        reached, tasks = self._reached[g.id], []
        for rank, endpoint in enumerate(publishers_of(g.url, reached.facts.publisher)):
            memories = [lifecycle.prompts, *([reached.ranks.prompts[rank]] if reached.ranks is not None else [])]
            following = follow(endpoint, reached.facts.publisher["topic"], PublishedPrefixes(memories))
            tasks.append(asyncio.get_running_loop().create_task(following))
        return tasks

    async def _questions(self, g: ExternalWorker) -> Loss:
        """Returns when the HTTP process is silent for --lease, or the scheduler hangs."""
        reached = self._reached[g.id]
        looked_at, silent_for, tokens = time.monotonic(), 0.0, 0
        while True:
            await asyncio.sleep(SOON if silent_for else INTERVAL)
            silent = ""
            try:
                status, _ = await reached.http.ask(*_ALIVE, seconds=INTERVAL)
                if status >= 500:
                    silent = f"{g.url} answers with status {status}"
            except OSError as error:
                silent = f"{g.url} does not answer: {type(error).__name__} {error}"
            look, now = await self._look(g, answers=not silent), time.monotonic()
            # Only time in which we looked counts, and a server that makes tokens lives however slow it is.
            passed, looked_at = min(now - looked_at, MOST_BETWEEN), now
            silent_for = silent_for + passed if silent and look.tokens == tokens else 0.0
            if look.tokens != tokens:
                reached.paused_since = None
            elif reached.paused_since is not None and now - reached.paused_since < self._args.hold_timeout:
                reached.silence = WorkerSilence(self._args)  # a paused server makes no token, and does not hang
            tokens = look.tokens
            if silent_for >= self._args.lease:
                return Loss("hang", silent, now - silent_for)
            if not silent and (loss := reached.silence.look(look, now)) is not None:
                # Of a pair, one server may only wait for the other one.
                if not reached.facts.half or not await _makes_tokens(reached.http):
                    return Loss(loss.kind, f"{g.url}: {loss.cause}", loss.since)
                reached.silence = WorkerSilence(self._args)
            self.act(self.table.suspect(g, silent or reached.silence.suspicion or reached.unready))

    async def _look(self, g: ExternalWorker, answers: bool) -> WorkerPoll:
        channel = self._reached[g.id].channel
        if channel is None:
            return WorkerPoll(requests=0, tokens=0, prompts=0)
        mine = channel.running
        if answers:
            try:
                _, said = await channel.http.ask("/v1/loads?include=core", seconds=INTERVAL)
                channel.loads = msgspec.convert(said["loads"], list[LoadSnapshot], strict=False)
            except (OSError, LookupError, TypeError, msgspec.ValidationError):
                channel.loads = []  # older ones have no such route, or ask the scheduler
        requests = sum(load.num_running_reqs + load.num_waiting_reqs for load in channel.loads)
        g.lifecycle.elsewhere = max(0, requests - max(mine, channel.running))
        waiting = sum(load.num_waiting_uncached_tokens for load in channel.loads)
        # A prompt gives a token when it is computed, however many wait behind it. Nobody knows how long others' are.
        longest = max(channel.prompts, default=0)
        if g.lifecycle.elsewhere:
            longest = channel.server.info.get("max_req_input_len") or waiting
        prompts = min(max(waiting, sum(channel.prompts)), longest + TOGETHER)
        return WorkerPoll(channel.running, channel.tokens, prompts, repr(channel.loads))


async def _ignore(*_: object) -> None: ...


async def _still_lives(lifecycle: GroupLifecycle, http: WorkerHttp) -> bool:
    """Whether the server answers, after a connection to it broke. Whoever watches it says when its life is over."""
    while lifecycle.is_ready:
        with suppress(OSError):
            if (await http.ask(*_ALIVE, seconds=INTERVAL))[0] < 500:
                break
        await asyncio.sleep(SOON)
    return lifecycle.is_ready


async def _makes_tokens(http: WorkerHttp) -> bool:
    """Whether a server makes a token that is asked for one."""
    try:
        return (await http.ask("/health_generate", seconds=PATIENCE))[0] == 200
    except OSError:
        return False


async def _is_paused(http: WorkerHttp) -> bool:
    """Whether a server that is not ready holds new requests back while its scheduler responds.

    SGLang reports a pause nowhere. A server that ends refuses the health check at once, and ``/server_info`` needs the
    scheduler.
    """
    try:
        await http.ask("/health_generate", seconds=PAUSE_PROBE_S)
    except TimeoutError:
        with suppress(OSError):
            return (await http.ask(*PATHS, seconds=PAUSE_PROBE_S))[0] == 200
    return False


async def _ask_whether_ready(server: _Reached) -> NoReturn:
    """Notice when it is told to end: SGLang then waits until it has no request, and goes on taking new ones.

    It also says that it is not ready if a health check has failed once. Only another one takes that back.
    """
    while True:
        await asyncio.sleep(INTERVAL)
        with suppress(OSError):
            status, _ = await server.http.ask("/ready", seconds=INTERVAL)  # older servers have no such route
            if status == 503 and server.paused_since is None and await _is_paused(server.http):
                server.paused_since, server.unready = time.monotonic(), f"{server.http.url} is paused"
            if status != 503 or await _makes_tokens(server.http):
                server.paused_since, server.unready = None, ""
            elif server.paused_since is None:
                server.unready = f"{server.http.url} ends, or fails its health check"


async def _end_of_process(http: WorkerHttp, line: ServerConnection) -> Loss:
    """Returns when nobody listens at the server's address any more. ``line``: a connection on which nothing is said."""
    try:
        while True:
            await line.end()
            line.close()
            line = await http.connect()
            await asyncio.sleep(RETRY)  # a proxy may end idle connections at once
    except OSError as error:
        return Loss("exit", f"{http.url} has ended: {error}", time.monotonic())
    finally:
        line.close()
