"""The channel to one life of a plain SGLang server. Each request of a client is one task here."""

from __future__ import annotations

import asyncio
import copy
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from sglang.srt.managers.io_struct import (
    AbortReq,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    FreezeGCReq,
    GetInternalStateReq,
    GetInternalStateReqOutput,
    TokenizedEmbeddingReqInput,
    TokenizedGenerateReqInput,
)
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.core.dp_rank_choice import DpRankChoice
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Place, QueuedChannel, TokenSink
from sglang_kevlar.core.prefix_index import block_hashes
from sglang_kevlar.core.resume_state import MOVED
from sglang_kevlar.router.external import batches
from sglang_kevlar.router.external.body import asked, explicit
from sglang_kevlar.router.external.client_request import ClientRequest
from sglang_kevlar.router.external.continuation import CannotResumeError, Segment, next_segment
from sglang_kevlar.router.external.events import BadEventError, Event, EventReader, Failed, Meta
from sglang_kevlar.router.external.http import BAD_GATEWAY, WorkerHttp, message_of, parsed
from sglang_kevlar.router.external.messages import ApproximateOutput, QueueFullOutput, WorkerFieldsOutput
from sglang_kevlar.router.external.model import Model
from sglang_kevlar.router.external.pd_pairs import (
    BusyError,
    KVTransferUnreachableError,
    PdPairs,
    PrefillFailedError,
    PrefillLost,
    PrefillRefusedError,
    Prompt,
)
from sglang_kevlar.router.external.prefill_throttle import PAUSE, PrefillThrottle
from sglang_kevlar.router.external.response import DivergedError, Row, WorkerResponse
from sglang_kevlar.router.external.server_info import ServerFacts
from sglang_kevlar.router.external.wire_ids import WireIds
from sglang_kevlar.runtime.monitor.loads import of_parts, together
from sglang_kevlar.worker.messages import StartedReqOutput, resume_of

logger = logging.getLogger(__name__)

#: how often one answer goes on at the same server after its connection broke
MOST_BREAKS = 3
#: so many servers may die while they compute the same prompt
MOST_DEATHS = 3
#: A server says so when its queue is full. Seconds until it is asked again, and for how long.
_NO_ROOM, BUSY_PAUSE, MOST_BUSY = (429, 503), 0.5, 60.0
#: After so many tokens there is an event for a client that does not stream, where events repeat the answer. SGLang
#: itself reports such requests as often.
SELDOM = 50
#: how many prompts a server is taken to compute at the same time
MOST_BEGUN = 8
#: seconds for a control request
CONTROL_TIMEOUT = 60.0
_CONTROL = (FlushCacheReqInput, GetInternalStateReq, FreezeGCReq)


class ExternalWorkerChannel(QueuedChannel):
    remote = True

    def __init__(
        self,
        lifecycle: GroupLifecycle,
        place: Place,
        server: ServerFacts,
        http: WorkerHttp,
        model: Model,
        original: Callable[[str], ClientRequest],
        lives: Callable[[], Awaitable[bool]],
        exact_only: bool,
        pairs: PdPairs | None = None,
        ranks: DpRankChoice | None = None,
    ) -> None:
        """``original``: the client's request behind the id of an attempt. ``lives``: looks whether the server still
        answers. ``exact_only``: an answer that would go on inexactly ends. ``pairs``: where the prompts are computed,
        if this server does not do that. ``ranks``: chooses the rank of each request, if the server does not."""
        super().__init__(lifecycle, place)
        self.server, self.http, self.model = server, http, model
        self._original, self._lives, self._exact_only, self._pairs = original, lives, exact_only, pairs
        self._ranks = ranks
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._wire_ids = WireIds()
        #: the id under which the server knows each request now
        self._known_as: dict[str, str] = {}
        #: the last `WorkerFieldsOutput` of each request
        self._fields: dict[str, dict[str, Any]] = {}
        self._others: set[asyncio.Task[None]] = set()
        self._rows: dict[str, Row] = {}
        #: how many tokens each request has to compute that has not begun to answer
        self._prompts: dict[str, int] = {}
        #: the requests that the server has read and not begun to answer, and of which `_note_begun` has told
        self._accepted: dict[str, bool] = {}
        self._turns = PrefillThrottle()
        #: the moved prompts that the server computes: how many tokens they have, and since when (monotonic time)
        self._computing: dict[str, tuple[int, float]] = {}
        #: the moved requests that wait because the server is full
        self._without_room: set[str] = set()
        #: how many tokens have come
        self.tokens = 0
        #: what the server said last of the load of its schedulers
        self.loads: list[LoadSnapshot] = []

    def tells_plans(self) -> bool:
        return False

    def load(self) -> LoadSnapshot | None:
        return together(self.loads) if self.loads else None

    def refusal(self, message: Any) -> str | None:
        if isinstance(message, _CONTROL):
            return None
        return f"{self.http.url} is a plain SGLang server; send {type(message).__name__} to it directly"

    @property
    def running(self) -> int:
        return len(self._runs)

    @property
    def prompts(self) -> Collection[int]:
        """How many tokens each request has to compute that has not begun to answer."""
        return self._prompts.values()

    def send(self, message: Any) -> None:
        if self.closed:
            return
        if isinstance(message, TokenizedGenerateReqInput | TokenizedEmbeddingReqInput):
            generates = isinstance(message, TokenizedGenerateReqInput)
            client = self._original(message.rid)
            original = client.parsed
            body = asked(message, original, self.server)
            if generates and self.server.repeats and original is not None and not original.stream:
                params = message.sampling_params = copy.copy(message.sampling_params)
                params.stream_interval = max(SELDOM, params.stream_interval or 0)
            if generates and (rank := self.choose_rank(message.input_ids or ())) is not None:
                body.setdefault(self.server.names_rank, rank)
            self._runs[message.rid] = asyncio.get_running_loop().create_task(self._answer(message, body, client))
        elif isinstance(message, AbortReq):
            # Other clients of the server keep their requests, also when all of ours are aborted.
            for rid in [rid for rid in self._runs if message.abort_all or rid.startswith(message.rid or "\0")]:
                self._runs.pop(rid).cancel()
                if (wire_rid := self._known_as.get(rid)) is not None:
                    self._spawn(self._abort(wire_rid))
                self._rows.pop(rid, None)
                reason = message.finished_reason or {"type": "abort", "message": message.abort_message or "Aborted"}
                self.put(AbortReq(rid=rid, finished_reason=reason))
        elif isinstance(message, FlushCacheReqInput | GetInternalStateReq):
            self._spawn(self._control(message))

    def choose_rank(self, prompt: Sequence[int]) -> int | None:
        """Which data-parallel rank gets a request; None if the server decides."""
        if self._ranks is None:
            return None
        self._ranks.observe(of_parts(self.loads))
        return self._ranks.choose(len(prompt), blocks=block_hashes([*prompt]))

    # ---- one request ---------------------------------------------------------------------------------------------

    async def _answer(
        self,
        message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput,
        body: dict[str, Any],
        client: ClientRequest,
    ) -> None:
        rid = message.rid
        try:
            if isinstance(message, TokenizedGenerateReqInput):
                await self._generate(message, body, client)
            else:
                await self._embed(message, body, client)
        except Exception as error:  # or its client would wait for ever
            logger.exception("the answer of %s to request %r cannot be used", self.http.url, rid)
            self._end(rid, 500, f"the answer of {self.http.url} cannot be used: {type(error).__name__}: {error}")
        finally:
            self._runs.pop(rid, None)
            self._prompts.pop(rid, None)
            self._accepted.pop(rid, None)
            self._fields.pop(rid, None)
            self._release_id(rid)
            self._computed(rid)

    def _take_id(self, rid: str, client: ClientRequest, part: int) -> str:
        self._release_id(rid)
        wire_rid = self._known_as[rid] = self._wire_ids.take(client.rid, rid, part, time.monotonic())
        return wire_rid

    def _release_id(self, rid: str) -> None:
        if (wire_rid := self._known_as.pop(rid, None)) is not None:
            self._wire_ids.release(wire_rid, time.monotonic())

    async def _generate(self, message: TokenizedGenerateReqInput, body: dict[str, Any], client: ClientRequest) -> None:
        headers = client.header_lines(self.http.key is not None)
        rid, answer = message.rid, WorkerResponse(message, self.model)
        not_again, approximate, breaks, deaths = "", "", 0, 0
        full_since: float | None = None
        try:
            if rid.endswith(MOVED):
                tokens = len(message.input_ids or ()) + len(answer.tokens)
                await self._turns.begin(tokens)
                self._computing[rid] = tokens, time.monotonic()
            for number in range(1, 1_000_000):
                part = next_segment(message, body, answer.tokens, self.model, self.server, not_again)
                if part.approximate and part.approximate != approximate:
                    if self._exact_only:
                        raise CannotResumeError(f"{part.approximate} (--moved-answers exact)")
                    self.put(ApproximateOutput(rid, part.approximate))
                    approximate = part.approximate
                answer.begin(part)
                wire_rid = self._take_id(rid, client, number)
                try:
                    if await self._run(answer, part, wire_rid, headers):
                        return
                    full_since = None
                    if part.behind == 0:
                        not_again = "min_new_tokens beside a grammar takes two requests"
                except DivergedError:
                    not_again = "a run from the start came to other tokens"
                    self._spawn(self._abort(wire_rid))
                except BusyError as full:
                    full_since = time.monotonic() if full_since is None else full_since
                    self.put(QueueFullOutput(rid))
                    await self._wait_for_room(rid, full_since + MOST_BUSY)
                    if time.monotonic() - full_since > MOST_BUSY:
                        self._end(rid, 503, f"{self.http.url} has had no room for {MOST_BUSY:g} s: {full}")
                        return
                except KVTransferUnreachableError as alone:
                    self._end(rid, 500, f"{self.http.url}: {alone}")  # upon which another server is asked
                    return
                except PrefillRefusedError as refused:
                    self._end(rid, refused.status, str(refused))
                    return
                except OSError as error:
                    breaks, deaths = breaks + 1, deaths + isinstance(error, PrefillLost)
                    if isinstance(error, PrefillFailedError):
                        logger.info("request %r has its prompt computed anew: %s", rid, error)
                    if self._pairs is not None:
                        self._spawn(self._abort(wire_rid))  # it may wait for KV that nobody sends
                    if deaths >= MOST_DEATHS:
                        self._end(rid, 503, f"{deaths} servers died while they computed its prompt")
                        return
                    why = f"{type(error).__name__}: {error}"
                    if not await self._lives() or self.closed:
                        return  # the answer goes on in another server
                    if breaks > MOST_BREAKS:
                        self._end(rid, 500, f"the connection to {self.http.url} broke {breaks} times: {why}")
                        return
        except CannotResumeError as why:
            self._end(rid, 503, f"it cannot go on in another server: {why}")
        except BadEventError as why:
            if await self._lives():
                self._end(rid, 500, f"{self.http.url} does not answer as SGLang does: {why}")

    async def _wait_for_room(self, rid: str, until: float) -> None:
        """Moved requests are sent again before new ones."""
        if rid.endswith(MOVED):
            self._without_room.add(rid)
        try:
            await asyncio.sleep(BUSY_PAUSE)
            while self._without_room and rid not in self._without_room and time.monotonic() < until:
                await asyncio.sleep(BUSY_PAUSE)
        finally:
            self._without_room.discard(rid)

    async def _run(self, answer: WorkerResponse, part: Segment, wire_rid: str, headers: bytes) -> bool:
        """Returns whether the answer has ended, and not only this part."""
        # What another server could not continue comes as a whole, so that it can run again until then.
        streams, rid, reader = answer.message.stream, answer.message.rid, EventReader()
        self._prompts[rid] = len(answer.message.input_ids or ()) + part.behind
        line: TokenSink | None = None

        def take(data: bytes) -> bool | None:
            nonlocal line
            if line is not None and (plain := reader.plain(data)) is not None and answer.give(plain, line):
                reader.passed(plain)
                self.tokens += len(plain.output_ids)
                return None
            for event in reader.feed(data):
                line = line or self.token_sink(rid)
                if line is not None and isinstance(event, Event) and answer.give(event, line):
                    self.tokens += len(event.output_ids)
                    continue
                if (ended := self._read(answer, part, event)) is not None:
                    if ended and not isinstance(event, Failed) and event.meta_info.finish_reason is None:
                        self._spawn(self._abort(wire_rid))  # it ends by what the server could not see
                    return ended
            return None

        body = {**part.body, "rid": wire_rid, "stream": streams}
        body["sampling_params"] = explicit(body["sampling_params"], self.server)
        async with (
            self._prompt(rid, body) as prompt,
            self.http.stream("/generate", {**body, **prompt.meeting}, headers) as (status, connection),
        ):
            if status != 200:
                said = message_of(parsed(await connection.read()), status)
                if status in _NO_ROOM:
                    raise BusyError(said)
                if status in BAD_GATEWAY:
                    raise ConnectionError(f"a proxy answers with status {status}")
                self._end(rid, status, said)
                return True
            if answer.lacks_input_logprobs and (computed := await prompt.computed()) is not None:
                answer.of_prompt = msgspec.convert(computed["meta_info"], Meta)
            self._accepted.setdefault(rid, False)
            self._note_begun()
            ended = await connection.give(take) if streams else take(b"data: " + await connection.read() + b"\n\n")
            if ended is None:
                raise ConnectionError(f"{self.http.url} ended an answer in the middle")
            return ended

    def _read(self, answer: WorkerResponse, part: Segment, event: Event | Failed) -> bool | None:
        """Returns whether the answer has ended with this event, and None while its part goes on."""
        rid = answer.message.rid
        if isinstance(event, Failed):
            if event.code in _NO_ROOM:
                raise BusyError(event.message)
            self._end(rid, event.code, event.message)
            return True
        reason = event.meta_info.finish_reason
        if rid in self._prompts and reason is not None:
            if reason.get("status_code") in _NO_ROOM:
                raise BusyError(reason.get("message"))
            if self._pairs is not None and reason.get("status_code") == 500:
                raise ConnectionError(reason.get("message"))  # no KV has come
        self.tokens += len(event.output_ids)
        if rid in self._prompts:  # this is the first event of this part
            del self._prompts[rid]
            self._accepted.pop(rid, None)
            self._note_begun()
            self._computed(rid, pause=True)
            self._put_recomputed(answer, part, event.meta_info.cached_tokens)
        if (row := answer.read(event)) is not None:
            self._put_fields(rid, event.worker_fields())
            self._add(row)
        ended = row is not None and row.reason is not None
        return ended if ended or event.meta_info.finish_reason is not None else None

    def _put_fields(self, rid: str, fields: dict[str, Any]) -> None:
        if fields != self._fields.get(rid):
            self._fields[rid] = fields
            if rid in self._rows:
                self._flush()  # that output has the earlier fields
            self.put(WorkerFieldsOutput(rid, fields))

    def _prompt(self, rid: str, body: Mapping[str, Any]) -> AbstractAsyncContextManager[Prompt]:
        if self._pairs is None:
            return nullcontext(Prompt())
        return self._pairs.prompt(self.lifecycle, body, lambda: rid in self._prompts)

    async def compute(self, path: str, body: Mapping[str, Any]) -> Any:
        """Compute the prompt of a request that another server answers. Returns what this one says in the end.

        Raises BusyError, PrefillRefusedError, PrefillFailedError.
        """
        rid, task = body["rid"], asyncio.current_task()
        assert task is not None
        self._runs[rid], self._prompts[rid] = task, len(body.get("input_ids") or ())
        try:
            status, said = await self.http.ask(path, body=body)
        except asyncio.CancelledError:
            self._spawn(self._abort(rid))
            raise
        except OSError as error:
            kind = PrefillFailedError if await self._lives() else PrefillLost
            raise kind(f"{self.http.url}, which computes its prompt: {error}") from error
        finally:
            self._runs.pop(rid, None)
            self._prompts.pop(rid, None)
        self.tokens += 1
        if status == 200:
            return said
        message = message_of(said, status)
        if status in _NO_ROOM:
            raise BusyError(message)
        raise PrefillRefusedError(status, message) if status < 500 else PrefillFailedError(message)

    def _note_begun(self) -> None:
        """Say which requests the server may be computing now, so that one of them may be what ends it.

        It says so of none before the first token. But it begins them in their order, and only a few at a time.
        """
        for rid in list(islice(self._accepted, MOST_BEGUN)):
            if not self._accepted[rid]:
                self._accepted[rid] = True
                self.put(StartedReqOutput(rid=rid, recomputed_tokens=0))

    def _computed(self, rid: str, pause: bool = False) -> None:
        """``pause``: the streams that waited for this prompt come before the next one."""
        tokens, since = self._computing.pop(rid, (0, 0.0))
        if tokens:
            self._turns.end(tokens, PAUSE * (time.monotonic() - since) if pause else 0.0)

    def _put_recomputed(self, answer: WorkerResponse, part: Segment, cached: int) -> None:
        if resume_of(answer.message) is not None:
            again = max(0, len(answer.message.input_ids or ()) + part.behind - cached)
            self.put(StartedReqOutput(rid=answer.message.rid, recomputed_tokens=again))

    async def _embed(self, message: TokenizedEmbeddingReqInput, body: dict[str, Any], client: ClientRequest) -> None:
        if "text" not in body and "input_ids" not in body:
            body["input_ids"] = list(message.input_ids or ())
        until = time.monotonic() + MOST_BUSY
        body["rid"] = self._take_id(message.rid, client, 1)
        ask = partial(self.http.ask, "/encode", body=body, headers=client.header_lines(self.http.key is not None))
        try:
            while (answer := await ask())[0] in _NO_ROOM and time.monotonic() < until:
                self.put(QueueFullOutput(message.rid))
                await asyncio.sleep(BUSY_PAUSE)
            status, said = answer
            if status in BAD_GATEWAY:
                raise ConnectionError(f"a proxy answers with status {status}")
            if status != 200:
                self._end(message.rid, status, message_of(said, status))
            else:
                self.put(batches.embedding(message.rid, said[0] if isinstance(said, list) else said))
        except OSError as error:
            if await self._lives():
                why = f"{type(error).__name__}: {error}"
                self._end(message.rid, 500, f"the connection to {self.http.url} broke: {why}")

    async def _abort(self, rid: str) -> None:
        with suppress(OSError):  # the server also ends what has lost its connection
            await self.http.ask("/abort_request", body={"rid": rid}, seconds=CONTROL_TIMEOUT)

    async def _control(self, message: Any) -> None:
        try:
            if isinstance(message, FlushCacheReqInput):
                status, _ = await self.http.ask("/flush_cache", body={}, seconds=CONTROL_TIMEOUT)
                self.put(FlushCacheReqOutput(success=status == 200))
            else:
                _, said = await self.http.ask("/server_info", seconds=CONTROL_TIMEOUT)
                self.put(GetInternalStateReqOutput(internal_state=said["internal_states"][0]))
        except (OSError, LookupError, TypeError):
            await self._lives()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._others.add(task)
        task.add_done_callback(self._others.discard)

    # ---- what the frontend reads ---------------------------------------------------------------------------------

    def _end(self, rid: str, status: int, message: str) -> None:
        self._add(batches.ended(rid, status, message))

    def _add(self, row: Row) -> None:
        """What comes in one turn of the event loop, mostly one step of the server, becomes one message."""
        if row.rid in self._rows:
            self._flush()
        elif not self._rows:
            asyncio.get_running_loop().call_soon(self._flush)
        self._rows[row.rid] = row

    def _flush(self) -> None:
        rows, self._rows = [*self._rows.values()], {}
        if rows:
            self.put(batches.batch_of(rows))

    def drain(self) -> list[Any]:
        self._flush()
        return super().drain()

    def close(self) -> None:
        super().close()
        for task in self._runs.values():
            task.cancel()
        self._runs.clear()
