"""Runs SGLang's warm-up so that no client can make a frontend's start fail.

SGLang sends its warm-up request to its own open port, and kills the process unless that request succeeds in time. But
clients may be there first: they retry while a server starts, or they fill the replicas through another frontend. So a
warm-up request that is refused is sent again, and once clients compete with it, the start no longer waits for it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from concurrent.futures import wait
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from fastapi import HTTPException

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager

logger = logging.getLogger(__name__)

#: how queues, limits and timeouts refuse a request that is valid
REFUSAL_STATUSES = (408, 429, 503, 504)
RETRY_INTERVAL_S = 1.0
MAX_ATTEMPTS = 600
#: How long a start waits for a warm-up that competes with clients. Their requests warm the replicas up too.
GRACE_S = 3.0
POLL_INTERVAL_S = 0.25
_NO_PROXIES = {"http": None, "https": None, "all": None}


class Warmup:
    """Waits for warm-up requests on the frontend's event loop."""

    def __init__(self, serves: Callable[[], bool]) -> None:
        """``serves``: whether any replica accepts requests."""
        self._serves = serves
        self._was_refused_for_load = False
        self._tasks: list[asyncio.Task[Exception | None]] = []

    async def run(
        self, attempt: Callable[[], Awaitable[None]], has_clients: Callable[[], bool], timeout_s: float
    ) -> None:
        """Return when the start may continue. Raises the warm-up's error only if no client can have caused it.

        ``attempt`` sends the requests, and raises HTTPException for an error response. ``has_clients``: whether clients
        can delay them now. ``timeout_s`` counts only the time in which a replica serves.
        """
        task = asyncio.create_task(self._send_until_accepted(attempt))
        self._tasks.append(task)
        is_contended = False
        served_s = 0.0
        while not task.done():
            is_contended = is_contended or self._was_refused_for_load or has_clients()
            if is_contended and served_s >= GRACE_S:
                logger.info("The replicas already have clients, so the warm-up continues in the background.")
                return
            if not is_contended and served_s >= timeout_s:
                raise TimeoutError(f"the warm-up has not finished in {timeout_s:g} s (see SGLANG_WARMUP_TIMEOUT)")
            await asyncio.wait([task], timeout=POLL_INTERVAL_S)
            if self._serves():
                served_s += POLL_INTERVAL_S
        error = task.result()
        if error is None:
            return
        if not (is_contended or has_clients() or _is_refusal(error)):
            raise error
        logger.warning(
            "The warm-up has failed, but clients or an outage may be the cause, so the server starts: %r", error
        )

    async def _send_until_accepted(self, attempt: Callable[[], Awaitable[None]]) -> Exception | None:
        """Returns the error of the last attempt."""
        for _ in range(MAX_ATTEMPTS):
            try:
                await attempt()
                return None
            except Exception as error:
                last_error = error
            if not _is_refusal(last_error):
                break
            if self._serves():
                self._was_refused_for_load = True
            await asyncio.sleep(RETRY_INTERVAL_S)
        return last_error

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()


def _is_refusal(error: Exception) -> bool:
    return isinstance(error, HTTPException) and error.status_code in REFUSAL_STATUSES


class WarmupClient:
    """Replaces the name ``requests`` in SGLang's HTTP server, whose warm-up thread calls the server's own port.

    No such call goes through a proxy. This is a `Service`.
    """

    def __init__(self, requests: Any, manager: KevlarTokenizerManager, url: str) -> None:
        """``requests``: the module. ``url``: the server's own."""
        self._requests = requests
        self._manager = manager
        self._url = url
        self._warmup = Warmup(manager.serves)
        self._is_closed = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._requests, name)

    def start(self) -> None:
        """SGLang starts its warm-up thread itself."""

    async def close(self) -> None:
        """End the warm-up thread. SGLang joins it, and it would poll the closed port for up to two minutes."""
        self._is_closed = True
        self._warmup.cancel()

    def get(self, url: str, **options: Any) -> Any:
        return self._prepare("GET", url, options)()

    def post(self, url: str, **options: Any) -> Any:
        is_warmup_request = url.startswith(self._url) and "json" in options
        if not is_warmup_request:
            return self._prepare("POST", url, options)()
        timeout_s = options.pop("timeout")
        send = self._prepare("POST", url, options)

        async def attempt() -> None:
            response = await asyncio.to_thread(send)
            if response.status_code != 200:
                raise HTTPException(response.status_code, response.text)

        has_clients = partial(self._has_clients, own_requests=self._manager.plan.attn_dp_size)
        waiting = self._warmup.run(attempt, has_clients, timeout_s)
        future = asyncio.run_coroutine_threadsafe(waiting, self._manager.event_loop)
        # SGLang blocks the event loop while it joins this thread, so at a shutdown the future may never finish.
        while not wait([future], POLL_INTERVAL_S).done and not self._is_closed:
            pass
        if self._is_closed:
            raise SystemExit
        future.result()
        return SimpleNamespace(status_code=200)  # all that SGLang reads before it reports that the server is up

    def _prepare(self, method: str, url: str, options: dict[str, Any]) -> Callable[[], Any]:
        if self._is_closed:
            raise SystemExit
        if url.startswith(self._url):
            options = {**options, "proxies": dict(_NO_PROXIES)}
        return partial(self._requests.request, method, url, **options)

    async def run_custom(self, execute: Callable[..., Awaitable[None]], *arguments: Any) -> None:
        """Run --warmups. The port is not open yet, so all requests in this frontend are theirs."""
        in_flight = self._manager.failover.dispatcher.in_flight
        await self._warmup.run(partial(execute, *arguments), lambda: self._has_clients(len(in_flight)), math.inf)

    def _has_clients(self, own_requests: int) -> bool:
        """Whether this frontend or a replica has other requests than the warm-up's, or a client has paused them."""
        manager = self._manager
        in_frontend = len(manager.failover.dispatcher.in_flight) + len(manager.failover.slots.queue)
        loads = [manager.load_snapshot_reader.read(group) for group in manager.groups.ids()]
        in_replicas = sum(load.num_running_reqs + load.num_waiting_reqs for load in loads if load is not None)
        return manager.is_pause or max(in_frontend, in_replicas) > own_requests


def install(manager: KevlarTokenizerManager, server_args: ServerArgs) -> WarmupClient:
    from sglang.srt.entrypoints import http_server

    client = WarmupClient(http_server.requests, manager, server_args.url())
    http_server.requests = client
    http_server.execute_warmups = partial(client.run_custom, http_server.execute_warmups)
    return client
