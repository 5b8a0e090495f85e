"""The load generator: clients send random requests that depend only on the seed, and verify the responses."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from sglang_kevlar.chaos.client import DONE, event_batches, request_body
from sglang_kevlar.chaos.responses import End, Reference, RequestResult, judge
from sglang_kevlar.chaos.scenario import Load
from sglang_kevlar.config.files import text_of

#: Delay before a client sends its next request after a rejection or a connection error.
RETRY_DELAY_S = 0.2
MAX_ERROR_CHARS = 300


class _KevlarMeta(msgspec.Struct):
    redirects: int = 0


class _Meta(msgspec.Struct):
    completion_tokens: int = 0
    finish_reason: Any = None
    kevlar: _KevlarMeta | None = None
    output_top_logprobs: list[list[Any]] = []


class _Event(msgspec.Struct):
    output_ids: list[int] = []
    meta_info: _Meta = msgspec.field(default_factory=_Meta)
    error: Any = None


_EVENT = msgspec.json.Decoder(_Event)


class BrokenResponseError(Exception):
    """The response is invalid or incomplete. ``end`` classifies the failure."""

    def __init__(self, end: End, detail: str) -> None:
        super().__init__(detail)
        self.end = end


def make_prompts(load: Load, seed: int) -> list[list[int] | str]:
    """Generate the prompts from the seed. Raises OSError, or ValueError for a prompt file without text."""
    if load.texts is not None:
        try:
            text = text_of(Path(load.texts).read_bytes())
        except ValueError as error:
            raise ValueError(f"{load.texts}: {error}") from None
        texts = [line for line in text.splitlines() if line.strip()]
        if not texts:
            raise ValueError(f"{load.texts}: the file contains no text")
        return list(texts[: load.prompts])
    rng = random.Random(f"{seed}/prompts")
    prompts: list[list[int] | str] = []
    generated: list[list[int]] = []
    for _ in range(load.prompts):
        prompt = [rng.randint(*load.vocabulary) for _ in range(rng.choice(load.prompt_tokens))]
        if generated and rng.random() < load.shared_prefix:
            other = rng.choice(generated)
            shared = min(len(other), len(prompt)) // 2
            prompt[:shared] = other[:shared]
        generated.append(prompt)
        prompts.append(prompt)
    return prompts


async def reference(
    http: aiohttp.ClientSession, url: str, prompt: list[int] | str, tokens: int, **fields: str
) -> Reference:
    """Fetch the failure-free baseline of a prompt. Raises aiohttp.ClientError, TimeoutError or ValueError."""
    request = request_body(prompt, tokens, stream=False) | {"return_logprob": True, "top_logprobs_num": 2, **fields}
    async with http.post(f"{url}/generate", json=request) as response:
        content = await response.read()
    if response.status != 200:
        raise ValueError(f"status {response.status}: {content[:MAX_ERROR_CHARS].decode(errors='replace')}")
    event = _EVENT.decode(content)
    top = event.meta_info.output_top_logprobs
    if len(event.output_ids) != tokens or len(top) != tokens:
        raise ValueError(f"{len(event.output_ids)} tokens and {len(top)} log-probabilities instead of {tokens}")
    return Reference(
        output=event.output_ids,
        top_tokens=[(first[1], second[1]) for first, second in top],
        gaps=[first[0] - second[0] for first, second in top],
    )


def process_event(content: bytes, result: RequestResult) -> None:
    """Process one event. It has all tokens so far, or only new ones with ``--incremental-streaming-output``."""
    try:
        event = _EVENT.decode(content)
    except msgspec.MsgspecError:
        raise BrokenResponseError(
            "cut", f"malformed event: {content[:MAX_ERROR_CHARS].decode(errors='replace')}"
        ) from None
    if event.error is not None:
        raise BrokenResponseError("refused", str(event.error)[:MAX_ERROR_CHARS])
    meta, before = event.meta_info, result.output
    if meta.kevlar is not None:
        result.redirects = meta.kevlar.redirects
    if isinstance(meta.finish_reason, dict) and meta.finish_reason.get("type") == "abort":
        raise BrokenResponseError("refused", str(meta.finish_reason)[:MAX_ERROR_CHARS])
    if meta.finish_reason is None:
        del event.output_ids[meta.completion_tokens :]  # under load, SGLang's cumulative list is ahead of its count
    if len(event.output_ids) != meta.completion_tokens:
        result.output = before + event.output_ids
        if len(result.output) != meta.completion_tokens:
            end: End = "doubled" if len(result.output) > meta.completion_tokens else "short"
            raise BrokenResponseError(
                end, f"received {len(result.output)} tokens, but the server counts {meta.completion_tokens}"
            )
    elif event.output_ids[: len(before)] != before:
        raise BrokenResponseError(
            "changed", f"the response no longer begins with the {len(before)} tokens already received"
        )
    else:
        result.output = event.output_ids


class Clients:
    """Sends requests until `stop`, and passes the result of each to ``on_end``."""

    def __init__(
        self,
        http: aiohttp.ClientSession,
        url: str,
        load: Load,
        seed: int,
        prompts: list[list[int] | str],
        references: list[Reference] | None,
        tie: float,
        lost_with_frontend: Callable[[float, float], bool],
        on_end: Callable[[RequestResult], None],
    ) -> None:
        """
        Args:
            references: The baseline of each prompt, or None to check only the lengths of responses.
            tie: The logprob gap below which either of the top two tokens is accepted.
            lost_with_frontend: Returns whether a fault had killed the frontend between two monotonic times.
        """
        self._http = http
        self._url = url
        self._load = load
        self._seed = seed
        self._prompts = prompts
        self._references = references
        self._tie = tie
        self._lost_with_frontend = lost_with_frontend
        self._on_end = on_end
        self._stopping = asyncio.Event()
        self._tasks: set[asyncio.Task[object]] = set()
        #: the first unexpected exception in a client task; `stop` re-raises it
        self._error: BaseException | None = None
        #: with ``rate``: number of requests that were skipped because too many were in flight
        self.unsent = 0

    def start(self) -> None:
        if self._load.rate:
            self._start_task(self._arrivals())
        else:
            for number in range(self._load.clients):
                self._start_task(self._client(random.Random(f"{self._seed}/client/{number}")))

    async def stop(self) -> None:
        """Stop sending, and wait for in-flight requests. Each may take as long as the server keeps sending data."""
        self._stopping.set()
        while self._tasks:
            await asyncio.wait(self._tasks)
        if self._error is not None:
            raise self._error

    def cancel(self) -> None:
        self._stopping.set()
        for task in self._tasks:
            task.cancel()

    def _start_task(self, coroutine: Any) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self._error = self._error or task.exception()

    async def _client(self, rng: random.Random) -> None:
        while not self._stopping.is_set():
            result = await self._run_request(rng)
            if result.end in ("refused", "cut", "frontend") and result.first_token is None:
                await asyncio.sleep(RETRY_DELAY_S)

    async def _arrivals(self) -> None:
        rng = random.Random(f"{self._seed}/arrivals")
        due = time.monotonic()
        number = 0
        while not self._stopping.is_set():
            due += rng.expovariate(self._load.rate)
            await asyncio.sleep(max(0.0, due - time.monotonic()))
            number += 1
            if len(self._tasks) > self._load.in_flight:  # the task that runs this loop counts, too
                self.unsent += 1
            else:
                self._start_task(self._run_request(random.Random(f"{self._seed}/request/{number}")))

    async def _run_request(self, rng: random.Random) -> RequestResult:
        # Always sample all numbers in the same order, so that a seed gives the same requests in every run.
        number = rng.randrange(len(self._prompts))
        tokens = rng.randint(*self._load.output_tokens)
        stream, leave, salted, opted_out = (rng.random() for _ in range(4))
        leave_at, tenant = rng.randint(1, tokens), rng.randrange(3)
        request = request_body(self._prompts[number], tokens, self._load.temperature, stream < self._load.stream)
        if salted < self._load.cache_salt:
            request["cache_salt"] = f"tenant {tenant}"
        if opted_out < self._load.no_shadow:
            request["sampling_params"]["custom_params"] = {"kevlar_shadow": False}
        result = RequestResult(prompt=number, asked=tokens, started=time.monotonic(), streamed=request["stream"])
        leaves = request["stream"] and leave < self._load.leave
        try:
            await self._send(request, result, leave_at if leaves else None)
        except BrokenResponseError as error:
            result.end, result.detail = error.end, str(error)
        except TimeoutError:
            result.end, result.detail = "hung", f"no data for {self._load.hung_after:g} s"
        except aiohttp.ClientError as error:
            result.end, result.detail = "cut", f"{type(error).__name__}: {error}"[:MAX_ERROR_CHARS]
        result.ended = time.monotonic()
        if result.end in ("cut", "hung", "refused") and self._lost_with_frontend(result.started, result.ended):
            result.end = "frontend"
        self._on_end(result)
        return result

    async def _send(self, request: dict[str, Any], result: RequestResult, leave_at: int | None) -> None:
        async with self._http.post(f"{self._url}/generate", json=request) as response:
            if response.status != 200:
                message = (await response.read())[:MAX_ERROR_CHARS].decode(errors="replace")
                raise BrokenResponseError("refused" if message else "cut", f"status {response.status}: {message}")
            if not request["stream"]:
                content = await response.read()
                result.first_token = time.monotonic()
                process_event(content, result)
                self._finish(result)
                return
            last = 0.0
            async for events in event_batches(response, self._http.timeout.sock_read):
                for event in events:
                    if event == DONE:
                        self._finish(result)
                        return
                    before = len(result.output)
                    process_event(event.removeprefix(b"data: "), result)
                    if len(result.output) == before:
                        continue
                    now = time.monotonic()
                    if result.first_token is None:
                        result.first_token = now
                    else:
                        result.stall = max(result.stall, now - last)
                    last = now
                    if leave_at is not None and len(result.output) >= leave_at:
                        result.end = "left"
                        return
        raise BrokenResponseError("cut", f"ended without [DONE] after {len(result.output)} tokens")

    def _finish(self, result: RequestResult) -> None:
        baseline = self._references[result.prompt] if self._references is not None else None
        result.end, result.detail = judge(result.output, result.asked, baseline, self._tie)
