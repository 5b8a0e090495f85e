"""Mock workers behind a router in either mode, with shorter intervals than the real ones."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kevlar_testing.fakes.external_worker_world import ExternalWorkerWorld
from kevlar_testing.fakes.mock_worker import StandIn, answer
from kevlar_testing.fakes.relay_world import Router, eventually, router
from sglang_kevlar.router.relay import attempt
from sglang_kevlar.router.workers import monitor, source, worker_channel

FLAGS = {"policy": "round_robin", "hang_timeout": 60.0, "hang_per_ktoken": 0.0, "lease": 60.0, "restart_backoff": 30.0}
#: Only for tests of silence. On a busy machine, a poll of a healthy worker can take a few tenths of a second.
SHORT_HANG, SHORT_LEASE = {"hang_timeout": 0.5}, {"lease": 0.6}


class Result(NamedTuple):
    is_right: bool
    #: of the error, or of the abort; 200 if there is none
    status: int | None
    message: str = ""


class Sample(NamedTuple):
    """A response of ``/generate``, which may be partial."""

    finish: str
    tokens: list[int]


class Fleet:
    """Mock workers behind a router in one of the two modes."""

    def __init__(self, workers: list[StandIn], proxies: list[Any], front: ExternalWorkerWorld | Router) -> None:
        self.workers, self.proxies, self._front = workers, proxies, front
        self._numbers = itertools.count(1)
        self.failover = front.core.failover if isinstance(front, Router) else front.actor
        self.registry = front.core.registry if isinstance(front, Router) else front.servers

    @property
    def failovers(self) -> list[str]:
        return [each["kind"] for each in self.failover._events.history()]

    @property
    def serving(self) -> list[int]:
        return sorted(self.failover.groups.router.groups)

    @property
    def tries(self) -> list[int]:
        return [len(worker.asked) for worker in self.workers]

    def ask(
        self, stream: bool = True, tokens: int = 60, rid: str | None = None, adapter: str | None = None
    ) -> asyncio.Future[Result]:
        prompt = [next(self._numbers), 7]
        ask = self._relayed if isinstance(self._front, Router) else self._parsed
        return asyncio.ensure_future(asyncio.wait_for(ask(prompt, tokens, stream, rid, adapter), 20))

    async def begin(self, stream: bool = True, **more: Any) -> asyncio.Future[Result]:
        """`ask`, until the request has some tokens."""
        known = {job for worker in self.workers for job in worker.jobs}
        result = self.ask(stream, **more)
        await eventually(lambda: any(job.tokens[5:] for each in self.workers for job in {*each.jobs} - known))
        return result

    async def sample(self, prompt: list[int], tokens: int, stream: bool, **fields: Any) -> Sample:
        """Ask as a trainer does. ``fields``: those of the request that are no sampling parameters."""
        if not isinstance(self._front, Router):
            client = self._front.ask(f"s{next(self._numbers)}", prompt, tokens, stream=stream, **fields)
            await client.ended.wait()
            return Sample(client.reason.get("message" if client.reason.get("status_code") else "type"), client.tokens)
        params = {"max_new_tokens": tokens, "temperature": 0}
        body = {"input_ids": prompt, "sampling_params": params, "stream": stream, **fields}
        last = _last_event((await self._front.ask("/generate", body)).body)
        assert "meta_info" in last, last
        return Sample(last["meta_info"]["finish_reason"]["type"], last["output_ids"])

    async def _parsed(
        self, prompt: list[int], tokens: int, stream: bool, rid: str | None, adapter: str | None
    ) -> Result:
        self._front.client_rid = rid
        whole = {} if stream else {"stream": False, "return_hidden_states": True}
        client = self._front.ask(f"r{prompt[0]}", prompt, tokens, adapter=adapter, **whole)
        await client.ended.wait()
        return _result(client.tokens == answer(prompt, tokens), client.reason)

    async def _relayed(
        self, prompt: list[int], tokens: int, stream: bool, rid: str | None, adapter: str | None
    ) -> Result:
        body = {"input_ids": prompt, "sampling_params": {"max_new_tokens": tokens, "temperature": 0}, "stream": stream}
        body |= {name: value for name, value in (("rid", rid), ("lora_path", adapter)) if value}
        response = await self._front.ask("/generate", body)
        if response.status != 200:
            return Result(False, response.status, response.body.decode())
        last = _last_event(response.body)
        if "error" in last:
            return Result(False, last["error"]["code"], last["error"]["message"])
        return _result(last["output_ids"] == answer(prompt, tokens), last["meta_info"]["finish_reason"])


def _last_event(body: bytes) -> Any:
    return json.loads(body.removesuffix(b"data: [DONE]\n\n").split(b"data: ")[-1])


def _result(is_right: bool, reason: dict[str, Any]) -> Result:
    return Result(is_right, reason.get("status_code", 200), reason.get("message", ""))


RIGHT = Result(True, 200)


def fleets(mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """A function that starts a `Fleet`. ``mode``: "relay" or "token"."""
    monkeypatch.setattr(monitor, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(source, "EPOCH_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(monitor, "FAST_POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(attempt, "PRESUMED_PREFILL_S", 0.1)
    monkeypatch.setattr(worker_channel, "READINESS_TIMEOUT_S", 0.5)

    @asynccontextmanager
    async def start(
        count: int = 2,
        info: dict[str, Any] | None = None,
        behind: Callable[[StandIn], AbstractAsyncContextManager[Any]] | None = None,
        are_siblings: bool = False,
        adapter_files: dict[str, str] | None = None,
        **flags: Any,
    ) -> AsyncIterator[Fleet]:
        """``behind``: starts the proxy in front of one worker. Each of the siblings holds its predecessor's KV. With
        ``adapter_files`` (digests by path), the workers report their adapters as our servers do."""
        # A poll that times out makes a healthy worker suspect, which changes the routing.
        monkeypatch.setattr(monitor, "POLL_TIMEOUT_S", 0.2 if "lease" in flags else FLAGS["lease"])
        async with AsyncExitStack() as stack:
            workers = [StandIn(info=info or {}) for _ in range(count)]
            for worker in workers:
                worker.adapter_files, worker.reports_adapters = adapter_files or {}, adapter_files is not None
                await worker.start()
            for worker, following in zip(workers, [*workers[1:], workers[0]], strict=True):
                stack.push_async_callback(worker.die)
                if are_siblings:
                    worker.become_sibling(holder=following)
            proxies = [] if behind is None else [await stack.enter_async_context(behind(each)) for each in workers]
            if mode == "relay":
                front = await stack.enter_async_context(router(*proxies or workers, **FLAGS | flags))
            else:
                front = ExternalWorkerWorld(proxies or workers, tmp_path, **FLAGS | flags)
                front.groups.start()
                for close in (front.groups.close, front.actor.close, asyncio.create_task(front.actor.run()).cancel):
                    stack.callback(close)
                await front.serving(count)
            yield Fleet(workers, proxies, front)

    return start
