"""A mock external worker: SGLang's HTTP API over a one-line model, in this process and without SGLang.

Each token depends on all earlier tokens, so a response is correct only if it resumed from the correct prefix. The
paths in comments are below ``sglang/srt`` of SGLang 1.0.1.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import itertools
import json
import ssl
import zlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import msgspec
from aiohttp import web

from kevlar_testing.fakes.mock_adapters import ADMIN_PATHS, MockAdapters
from sglang_kevlar.pod_protocol import handover
from sglang_kevlar.pod_protocol.carried_record import OFFER_FIELD
from sglang_kevlar.pod_protocol.outage import NO_REPLICA_FIELD
from sglang_kevlar.pod_protocol.request_report import RequestReport, RouterAttempt
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD, SiblingReport
from sglang_kevlar.pod_protocol.weights_report import WEIGHTS_ID_FIELD
from sglang_kevlar.router.workers.health import PROBE_RID_PREFIX

VOCABULARY = 200
#: the code point to which `Letters` decodes token 0
FIRST_LETTER = 0x4E00


class Letters:
    """A tokenizer with one character for each token."""

    eos_token_id = None

    def __len__(self) -> int:
        return VOCABULARY

    def encode(self, text: str, **_: Any) -> list[int]:
        return [ord(character) - FIRST_LETTER for character in text]

    def decode(self, tokens: Sequence[int], **_: Any) -> str:
        return "".join(chr(FIRST_LETTER + token) for token in tokens)


def next_token(context: Sequence[int], other: bool = False) -> int:
    """``other``: return the token of a different model."""
    return zlib.crc32(bytes(context), int(other)) % VOCABULARY


def answer(prompt: Sequence[int], count: int) -> list[int]:
    """The output of a failure-free run."""
    context = list(prompt)
    for _ in range(count):
        context.append(next_token(context))
    return context[len(prompt) :]


class Job:
    """A request in the scheduler."""

    def __init__(self, body: Mapping[str, Any], rank: int) -> None:
        self.rid, self.rank = body.get("rid", "unnamed"), rank
        self.tokens: list[int] = []
        #: "running", "waiting" (queued or retracted), or "lost": the scheduler has dropped it without a word
        self.state = "running"
        #: set to end the request with this finish reason
        self.abort: dict[str, Any] | None = None


class Room:
    """The bootstrap room in which a prefill and a decode worker meet for one request."""

    def __init__(self) -> None:
        self.computed = self.taken = False


_ROOMS: dict[int, Room] = collections.defaultdict(Room)
_STARTS = itertools.count(1)


def _abort_connections(runner: web.AppRunner) -> None:
    assert runner.server is not None
    for connection in runner.server.connections:
        if connection.transport is not None:
            connection.transport.abort()


def _completion_event(job: Job, prompt: Sequence[int], reason: Mapping[str, Any] | None) -> dict[str, Any]:
    """As in SGLang, it has no weight version."""
    new = [] if job.abort is not None and reason is job.abort else job.tokens[-1:]
    choice = {"index": 0, "text": Letters().decode(new), "finish_reason": reason and reason["type"], "token_ids": new}
    if len(job.tokens) == 1:
        choice["prompt_token_ids"] = prompt
    return {"id": job.rid, "object": "text_completion", "choices": [choice]}


class StandIn:
    """One server. It crashes like a killed process: all connections break, and the port closes."""

    def __init__(
        self,
        port: int = 0,
        host: str = "127.0.0.1",
        step: float = 0.002,
        per_token: float = 0.0,
        repeats: bool = True,
        key: str | None = None,
        info: Mapping[str, Any] = {},
        secure: ssl.SSLContext | None = None,
        poison: Callable[[Mapping[str, Any]], bool] = lambda body: False,
        worker_type: str = "",
        refuses: Callable[[Mapping[str, Any]], bool] = lambda body: False,
    ) -> None:
        """``step``: seconds per forward pass. ``per_token``: prefill seconds per uncached prompt token, during which no
        request gets a token. ``repeats``: whether stream events are cumulative. ``poison``: selects requests that crash
        the server a few passes after their arrival. ``worker_type``: the role in PD disaggregation; without its
        counterpart the server waits, as SGLang does for minutes. ``refuses``: selects requests to reject as too
        long."""
        self.worker_type, self._refuses = worker_type, refuses
        self.port, self._host = port, host
        self._step, self._per_token, self._repeats, self._key, self.poison = step, per_token, repeats, key, poison
        self._secure = secure
        self.admin_key: str | None = None
        self._info = {"model_path": "m", "dtype": "float32", "version": "stand-in", "max_total_num_tokens": 1_000_000}
        self._info |= {"enable_deterministic_inference": True, **info}
        if worker_type:
            self._info |= {"disaggregation_mode": worker_type, "disaggregation_bootstrap_port": 8998}
        #: the fields of ``/model_info`` that were set at run time, and that a restart loses
        self.updates: dict[str, str] = {}
        #: For the next start: the digest of the adapter at each path, and whether it has our routes for adapters.
        self.adapter_files: dict[str, str] = {}
        self.reports_adapters = False
        self.lora = MockAdapters(self.adapter_files, self.reports_adapters)
        #: the digest of the adapter with which each request was served
        self.adapters_used: list[str] = []
        #: whether KV transfers to this server stall
        self.unreached = False
        #: bodies of all requests to /generate, the tokens that were computed for prompts, and the ids that were aborted
        self.asked: list[dict[str, Any]] = []
        self.computed = 0
        self.aborted: list[str] = []
        #: while set, the scheduler stalls; with ``silent``, HTTP stalls too
        self.hangs = False
        self.silent = False
        #: whether this server generates different tokens than the others, as a GPU may
        self.differs = False
        #: how much lower its logprobs are than the others', and how often the router has asked for them
        self.logprob_shift = 0.0
        self.weights_probes = 0
        #: whether such a probe breaks all connections
        self.breaks_at_probe = False
        #: the statuses with which the next of those probes fail; 200 stands for an abort
        self.probe_failures: list[int] = []
        #: whether the server reports not ready, and whether it is shutting down; it still accepts requests
        self.unready = self.ends = False
        #: The requests for ``/server_info`` during the shutdown. Any of them could keep SGLang from exiting: it stops
        #: its scheduler first (``sigterm_watchdog`` in managers/tokenizer_manager.py), and then waits for its handlers.
        self.late_probes = 0
        #: see `lose_replica`; the loop's time
        self._replica_lost_at: float | None = None
        #: whether the server rejects requests because its queue is full
        self.full = False
        #: whether generation is paused: requests and health checks wait
        self.paused = False
        #: if set, the status with which a proxy in front of the server responds to /generate
        self.proxy_status: int | None = None
        #: further fields of ``meta_info`` in streams, and the headers of each request to /generate
        self.more_meta: dict[str, Any] = {}
        self.headers: list[Any] = []
        self._answers: list[web.Request] = []
        #: whether the detokenizer is stopped: the scheduler runs its requests to their end, and no output arrives
        self.detokenizer_stopped = False
        #: the DP ranks whose schedulers stall
        self.dead_ranks: set[int] = set()
        #: if set, the finish reason with which the scheduler ends each new request
        self.aborts_with: dict[str, Any] | None = None
        #: For how long the HTTP process blocks after a poison request before it exits. SGLang's default is 5 s
        #: (``running_phase_sigquit_handler`` in managers/tokenizer_manager.py).
        self.lingers_s = 0.0
        #: For how long the HTTP process blocks per character of a text, which it tokenizes on its event loop before it
        #: checks the length (``_tokenize_one_request`` in managers/tokenizer_manager.py).
        self.encode_s_per_character = 0.0
        #: of a server with siblings, see `become_sibling`
        self.sibling: SiblingReport | None = None
        #: how many calls for a handover have come and are open, and whether the holder has all KV, which they wait for
        self.handovers = self.open_handovers = 0
        self.has_sent_backlog = True
        #: whether the call gets 404, as behind a proxy that does not pass it on
        self.hides_handover = False
        self.jobs: list[Job] = []
        #: the ids of requests whose connections broke; SGLang notices that only every 4 s (``_stream_one_response``)
        self._abandoned: set[str] = set()
        self._ranks = max(self._info.get("dp_size", 1), self._info.get("attn_dp_size", 1))
        self._next_rank = itertools.cycle(range(self._ranks))
        self._loads: dict[int, dict[str, Any]] = {}
        self._cached: set[bytes] = set()
        self._computing = asyncio.Lock()
        self._runner: web.AppRunner | None = None

    @property
    def url(self) -> str:
        return f"http{'s' * bool(self._secure)}://{self._host}:{self.port}"

    @property
    def adapters(self) -> set[str]:
        return self.lora.names

    @property
    def evicted(self) -> set[str]:
        return self.lora.unlisted

    async def start(self, keeps_state: bool = False) -> StandIn:
        """``keeps_state``: only the network was gone."""
        if not keeps_state:
            self.updates = {}
            self.lora = MockAdapters(self.adapter_files, self.reports_adapters)
            self._info["startup_time"] = {"scheduler_e2e": next(_STARTS)}
        app = web.Application(client_max_size=1 << 26, middlewares=[self._guard])
        app.add_routes(
            [
                web.get("/server_info", self._say(self._server_info)),
                web.get("/model_info", self._say(self._model_info)),
                web.get("/v1/models", self._say(self._models)),
                web.get("/v1/loads", self._say(self._load_report)),
                web.get(handover.PATH, self._hand_over),
                web.get("/health_generate", self._makes_tokens),
                web.get("/ready", self._is_ready),
                web.post("/generate", self._counted),
                web.put("/generate", self._counted),
                web.post("/v1/completions", self._counted),
                web.post("/v1/detokenize", self._detokenize),
                web.post("/abort_request", self._abort),
                *self.lora.routes(),
            ]
        )
        # aiohttp takes 0 for no timeout, and `die` would wait for a connection that was accepted at the last moment.
        self._runner = web.AppRunner(app, shutdown_timeout=1.0, access_log=None)
        await self._runner.setup()
        site = web.TCPSite(self._runner, self._host, self.port, ssl_context=self._secure)
        await site.start()
        self.port = self._runner.addresses[0][1]
        return self

    async def die(self) -> None:
        runner, self._runner = self._runner, None
        if runner is None:
            return
        self.hangs = self.silent = self.paused = False
        for site in list(runner.sites):
            await site.stop()
        _abort_connections(runner)
        await runner.cleanup()
        self._cached.clear()
        self._abandoned.clear()

    @property
    def is_alive(self) -> bool:
        return self._runner is not None

    @web.middleware
    async def _guard(self, request: web.Request, handler: Any) -> web.StreamResponse:
        while self.silent:
            await asyncio.sleep(0.05)
        # ``decide_request_auth`` in utils/auth.py
        key = self.admin_key if self.admin_key and request.path in ("/abort_request", *ADMIN_PATHS) else self._key
        if key is not None and request.headers.get("Authorization") != f"Bearer {key}":
            return web.json_response({"error": "Unauthorized"}, status=401)
        response: web.StreamResponse = await handler(request)
        return response

    def update_weights(self, model_path: str, version: str) -> None:
        """``/update_weights_from_disk`` (``_update_model_path_info`` in managers/tokenizer_manager.py)."""
        self.updates = {"model_path": model_path, "served_model_name": model_path, "weight_version": version}

    def _server_info(self) -> dict[str, Any]:
        self.late_probes += self.ends
        return self._info

    def _model_info(self) -> dict[str, Any]:
        names = (
            "model_path",
            "served_model_name",
            "tokenizer_path",
            "weight_version",
            "architectures",
            WEIGHTS_ID_FIELD,
        )
        return {name: self._info[name] for name in names if name in self._info} | self.updates

    def _models(self) -> dict[str, Any]:
        return {"data": [{"id": "m"}, *self.lora.cards()]}

    def become_sibling(self, holder: StandIn | None) -> None:
        """Behave as a server of SGLang-Kevlar with --siblings. To be called before the router has probed it."""
        self.sibling = SiblingReport(str(self.port), "" if holder is None else str(holder.port))
        self._info.setdefault(OFFER_FIELD, None)

    @property
    def attempts(self) -> list[RouterAttempt | None]:
        """What the router has said about each request to /generate."""
        return [
            RouterAttempt.of((key.lower().encode(), value.encode()) for key, value in each.items())
            for each in self.headers
        ]

    def report_on_last_request(self, report: RequestReport) -> None:
        self.sibling.requests[self.attempts[-1].name] = report

    def _load_report(self) -> dict[str, Any]:
        report: dict[str, Any] = {"loads": [*map(self._load, range(self._ranks))]}
        if self.sibling is not None:
            report[REPORT_FIELD] = msgspec.to_builtins(self.sibling) | {"is_leaving": self.ends}
        return report

    async def _hand_over(self, request: web.Request) -> web.StreamResponse:
        self.handovers += 1
        if self.hides_handover:
            raise web.HTTPNotFound
        self.open_handovers += 1
        response = web.StreamResponse()
        with contextlib.suppress(ConnectionError):
            await self._until(request, lambda: self.has_sent_backlog)
            await response.prepare(request)
            await self._until(request, lambda: False)
        self.open_handovers -= 1
        return response

    def _load(self, rank: int) -> dict[str, Any]:
        """A scheduler renews its report's timestamp also while it is idle (``on_idle`` in managers/scheduler.py)."""
        if rank not in self._loads or not (self.hangs or rank in self.dead_ranks or self._computing.locked()):
            jobs = [job for job in self.jobs if job.rank == rank]
            running = [job for job in jobs if job.state == "running"]
            waiting = sum(job.state == "waiting" for job in jobs)
            self._loads[rank] = {
                "timestamp": asyncio.get_running_loop().time(),
                "dp_rank": rank,
                "num_running_reqs": len(running),
                "num_waiting_reqs": waiting,
                "num_waiting_uncached_tokens": waiting,
                "num_used_tokens": sum(len(job.tokens) for job in running),
            }
        return self._loads[rank]

    async def _detokenize(self, request: web.Request) -> web.Response:
        return web.json_response({"text": [*map(Letters().decode, (await request.json())["tokens"])]})

    def pause_by_abort(self) -> None:
        """The default mode of ``/pause_generation`` (``pause_generation`` in managers/tokenizer_manager.py)."""
        self.paused = True
        self.abort_all({"type": "abort", "message": "Aborted", "status_code": None})

    def abort_all(self, reason: dict[str, Any]) -> None:
        for job in self.jobs:
            job.abort = reason

    def _say(self, what: Callable[[], Any]) -> Any:
        async def handler(_: web.Request) -> web.Response:
            return web.json_response(what())

        return handler

    async def _makes_tokens(self, _: web.Request) -> web.Response:
        while self.paused:
            await asyncio.sleep(0.01)
        # A busy scheduler answers past the detokenizer (``maybe_send_health_check_signal`` in managers/scheduler.py).
        is_stuck = self.detokenizer_stopped and not any(job.state == "running" for job in self.jobs)
        return web.Response(status=503 if self.hangs or self.ends or is_stuck else 200)

    def lose_replica(self) -> None:
        """Behave as a server of SGLang-Kevlar whose only replica restarts: hold all requests, and say so."""
        self.hangs, self._replica_lost_at = True, asyncio.get_running_loop().time()

    def regain_replica(self) -> None:
        self.hangs, self._replica_lost_at = False, None

    async def _is_ready(self, _: web.Request) -> web.Response:
        if self._replica_lost_at is not None:
            lost_for_s = asyncio.get_running_loop().time() - self._replica_lost_at
            return web.json_response({NO_REPLICA_FIELD: lost_for_s}, status=503)
        return web.Response(status=503 if self.unready or self.ends or self.paused else 200)

    async def _abort(self, request: web.Request) -> web.Response:
        self.aborted.append((await request.json())["rid"])
        return web.Response()

    def break_connections(self) -> None:
        """Break all connections, also the idle ones."""
        assert self._runner is not None
        _abort_connections(self._runner)

    def break_answers(self) -> None:
        """Break the connections of all responses, as a proxy may."""
        for request in self._answers:
            if request.transport is not None:
                request.transport.abort()
        self._answers.clear()
        self._abandoned.update(job.rid for job in self.jobs if job.rid != "unnamed")

    async def _prefill(self, tokens: Sequence[int]) -> int:
        """Returns how many tokens were cached."""
        cached = next((end for end in range(len(tokens) - 1, 0, -1) if bytes(tokens[:end]) in self._cached), 0)
        self.computed += len(tokens) - cached
        async with self._computing:
            await asyncio.sleep(self._per_token * (len(tokens) - cached))
        return cached

    async def _decode(self, request: web.Request, job: Job, body: Mapping[str, Any]) -> AsyncIterator[dict | None]:
        """Add tokens to the job. Yields the finish reason, or None, whenever the HTTP process gets output."""
        context, wanted, reason = bytearray(body["input_ids"]), body["sampling_params"]["max_new_tokens"], None
        while reason is None:
            async with self._computing:  # so that a prefill stalls all decoding
                pass
            stalls = self.hangs or self.paused or job.state != "running" or job.rank in self.dead_ranks
            if job.abort is not None:
                yield job.abort
                return
            if not stalls:
                job.tokens.append(next_token(context, self.differs))
                context.append(job.tokens[-1])
                reason = {"type": "length", "length": wanted} if len(job.tokens) == wanted else None
                if not self.detokenizer_stopped:
                    yield reason
                elif reason is not None:
                    job.state, reason = "lost", None
            if request.transport is None:
                raise ConnectionResetError
            await asyncio.sleep(0.01 if stalls else self._step)
        self._cached.add(bytes(context))

    async def _whole(self, request: web.Request, job: Job, body: Mapping[str, Any]) -> web.Response:
        reason, made = [each async for each in self._decode(request, job, body)][-1], job.tokens
        if status := reason.get("status_code"):  # ``_handle_abort_finish_reason`` in managers/tokenizer_manager.py
            return web.json_response({"detail": reason["message"]}, status=status)
        meta = {"finish_reason": reason, "prompt_tokens": len(body["input_ids"]), "completion_tokens": len(made)}
        if "beam_width" not in body["sampling_params"]:
            return web.json_response({"text": Letters().decode(made), "output_ids": made, "meta_info": meta})
        beams = [{"text": Letters().decode(made), "output_ids": made, "meta_info": {**meta, "sequence_score": -0.1}}]
        beams += [{"text": "", "output_ids": [1], "meta_info": {"finish_reason": reason, "sequence_score": -0.5}}]
        return web.json_response({"beam_results": beams})

    async def _counted(self, request: web.Request) -> web.StreamResponse:
        body = await request.json()
        if request.path == "/v1/completions":  # only streams whose prompt is token ids
            body |= {"input_ids": body["prompt"], "sampling_params": {"max_new_tokens": body["max_tokens"]}}
        if body.get("return_logprob") and str(body.get("rid")).startswith(PROBE_RID_PREFIX):
            return await self._score(request)
        rank = body.get("routed_dp_rank")
        self.jobs.append(job := Job(body, next(self._next_rank) if rank is None else rank))
        job.abort = self.aborts_with
        try:
            if job.rid.startswith(PROBE_RID_PREFIX):
                return await self._whole(request, job, body)
            return await self._generate(request, job, body)
        except ConnectionResetError:
            return web.Response()
        finally:
            self.jobs.remove(job)

    async def _score(self, request: web.Request) -> web.Response:
        """The response to a probe of the weights."""
        self.weights_probes += 1
        if self.breaks_at_probe:
            self.break_connections()
        if self.probe_failures:
            meta = {"finish_reason": {"type": "abort", "message": "Aborted"}}
            return web.json_response({"meta_info": meta}, status=self.probe_failures.pop(0))
        with contextlib.suppress(ConnectionResetError):
            await self._until(request, lambda: not (self.hangs or self.paused))
        logprobs = [[-1.0 - token / 8 - self.logprob_shift, token, None] for token in range(16)]
        return web.json_response({"meta_info": {"input_token_logprobs": logprobs, "output_token_logprobs": []}})

    async def _crash(self) -> None:
        await asyncio.sleep(10 * self._step)
        self.hangs = self.silent = True
        await asyncio.sleep(self.lingers_s)
        await self.die()

    async def _until(self, request: web.Request, what: Callable[[], bool]) -> None:
        """Wait for a condition. Raises ConnectionResetError if the client disconnects."""
        while not what():
            if request.transport is None:
                raise ConnectionResetError
            await asyncio.sleep(0.002)

    async def _compute(self, request: web.Request, body: Mapping[str, Any]) -> web.Response:
        """Run the prefill of a disaggregated request."""
        if self.poison(body):
            self._crashing = asyncio.ensure_future(self.die())
            await self._until(request, lambda: False)
        room = _ROOMS[body["bootstrap_room"]]
        cached = await self._prefill(body["input_ids"])
        await self._until(request, lambda: not self.hangs)
        room.computed = True
        await self._until(request, lambda: room.taken)
        self._cached.add(bytes(body["input_ids"]))
        count = len(body["input_ids"])
        meta = {"finish_reason": {"type": "length", "length": 0}, "completion_tokens": 1, "prompt_tokens": count}
        meta |= {"cached_tokens": cached, "input_token_logprobs": [[-1.0, token, None] for token in body["input_ids"]]}
        return web.json_response({"text": "", "output_ids": [next_token(body["input_ids"])], "meta_info": meta})

    async def _get_kv(self, request: web.Request, body: Mapping[str, Any]) -> int:
        room = _ROOMS[body["bootstrap_room"]]
        await self._until(request, lambda: room.computed and not self.unreached)
        room.taken = True
        return 0

    async def _generate(self, request: web.Request, job: Job, body: dict[str, Any]) -> web.StreamResponse:
        self.asked.append(body)
        self.headers.append(request.headers)
        if self.proxy_status is not None:
            return web.Response(status=self.proxy_status, text="<html>Bad Gateway</html>")
        if job.rid in self._abandoned:  # ``_init_req_state`` in managers/tokenizer_manager.py
            return web.json_response({"error": {"message": f"Duplicate request ID detected: {job.rid}"}}, status=400)
        if "text" in body:
            self.silent = True
            await asyncio.sleep(self.encode_s_per_character * len(body["text"]))
            self.silent = False
            return web.json_response({"error": {"message": "too long"}}, status=400)
        adapters = named if isinstance(named := body.get("lora_path"), list) else [named]
        adapter = self.lora.first_lacking(adapters, request.raw_headers)
        if adapter and self._info.get("enable_lora"):
            message = f"Got LoRA adapter that has never been loaded: {adapter}\nAll loaded adapters: {self.adapters}."
            error = {"error": {"message": message, "code": 400}}
            if not body.get("stream"):
                return web.json_response(error, status=400)
            return web.Response(text=f"data: {json.dumps(error)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
        self.adapters_used += [self.lora.loaded[name].digest for name in adapters if name in self.lora.loaded]
        prompt = body["input_ids"]
        if self.full:
            if not body.get("stream"):
                return web.json_response({"detail": "The request queue is full."}, status=503)
            reason = {"type": "abort", "status_code": 503, "message": "The request queue is full."}
            event = {"text": "", "output_ids": [], "meta_info": {"finish_reason": reason, "completion_tokens": 0}}
            return web.Response(text=f"data: {json.dumps(event)}\n\ndata: [DONE]\n\n", content_type="text/event-stream")
        if self._refuses(body):
            return web.json_response({"error": {"message": "too long"}}, status=400)
        self._answers.append(request)
        if self.worker_type == "prefill":
            return await self._compute(request, body)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        if body.get("stream"):
            await response.prepare(request)
        if self.poison(body):
            self._crashing = asyncio.ensure_future(self._crash())
            await self._until(request, lambda: False)
        cached = await (self._get_kv(request, body) if self.worker_type else self._prefill(prompt))
        if not body.get("stream"):
            return await self._whole(request, job, body)
        with contextlib.suppress(ConnectionError):
            async for reason in self._decode(request, job, body):
                shown = job.tokens if self._repeats else job.tokens[-1:]
                meta = {
                    "id": job.rid,
                    "finish_reason": reason,
                    "prompt_tokens": len(prompt),
                    "completion_tokens": len(job.tokens),
                    "cached_tokens": cached,
                    "weight_version": self._model_info().get("weight_version"),
                    **self.more_meta,
                }
                event = {"text": Letters().decode(shown), "output_ids": shown, "meta_info": meta}
                if request.path == "/v1/completions":
                    event = _completion_event(job, prompt, reason)
                written = json.dumps(event, separators=(",", ":"), ensure_ascii=False)
                await response.write(f"data: {written}\n\n".encode())
            await response.write(b"data: [DONE]\n\n")
        return response
