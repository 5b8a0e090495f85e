"""PD disaggregation with external workers: pairs each request on a decode worker with a prefill worker.

Both workers get the same request, and find each other by a random ``bootstrap_room``. The prefill worker computes the
prompt's KV and transfers it to the decode worker, which generates the response.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol
from urllib.parse import urlsplit

import msgspec

from sglang_kevlar.config.addresses import bracketed
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.adapter_holders import holders_of
from sglang_kevlar.core.faults import Fault, FaultKind
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.router.workers.adapters import adapters_of
from sglang_kevlar.router.workers.faults import FaultError, queue_full
from sglang_kevlar.router.workers.http import WorkerHttp, message_of
from sglang_kevlar.router.workers.server_info import ServerFacts

logger = logging.getLogger(__name__)

#: Interval between two probes of the KV transfer from a prefill worker to a decode worker.
PROBE_INTERVAL_S = 1.0
#: A probe that takes longer than this logs a warning.
PROBE_WARN_AFTER_S = 10.0


#: Request fields that apply only to the decode worker.
_DECODE_ONLY_FIELDS = ("routed_dp_rank", "data_parallel_rank", "stream_options")


class PrefillRefusedError(Exception):
    """A prefill worker rejected the request, and so would any other."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def prefill_crash(url: str) -> FaultError:
    return FaultError(Fault(FaultKind.PREFILL_CRASH, 502, f"prefill worker {url} is lost"))


class PrefillRequest(msgspec.Struct, frozen=True):
    """A request, as a prefill worker gets it and as routing sees it."""

    path: str
    body: Mapping[str, Any]
    prompt_tokens: int
    #: The prompt's block hashes (`core.prefix_index`).
    blocks: Sequence[int]
    #: Additional header lines.
    headers: bytes = b""


class Prompt(msgspec.Struct, frozen=True):
    """A prefill that runs on another worker. Empty without PD disaggregation."""

    #: The bootstrap fields to add to the request, by which the two workers find each other.
    meeting: Mapping[str, Any] = {}
    #: Resolves to the prefill worker's response.
    computing: asyncio.Future[Any] | None = None

    async def computed(self) -> Any:
        """The prefill worker's response, or None without one. If the prefill fails, `PdPairs.prompt` interrupts
        this."""
        if self.computing is None:
            return None
        await asyncio.wait({self.computing})
        if self.computing.cancelled() or self.computing.exception() is not None:
            await asyncio.Future()
        return self.computing.result()


class PdChannel(Protocol):
    """What `PdPairs` needs from the channel to a prefill or decode worker (`worker_channel.WorkerChannel`)."""

    lifecycle: GroupLifecycle
    server: ServerFacts
    http: WorkerHttp

    @property
    def closed(self) -> bool: ...

    def choose_rank(self, prompt_tokens: int, blocks: Callable[[], Sequence[int]]) -> int | None: ...

    async def compute(self, path: str, body: Mapping[str, Any], prompt_tokens: int, headers: bytes) -> Any: ...


class PdPairs:
    def __init__(self, args: KevlarArgs, on_partner: Callable[[GroupLifecycle], None]) -> None:
        """``on_partner``: called with a decode worker's lifecycle when it first receives KV from a prefill worker."""
        self._router = RequestRouter(args, is_prefill=True)
        self._channels: dict[int, PdChannel] = {}
        self._on_partner = on_partner
        self._probes: set[asyncio.Task[None]] = set()

    def add(self, channel: PdChannel) -> None:
        """Register a prefill or decode worker that has become ready."""
        for group, gone in list(self._channels.items()):
            if gone.closed:
                del self._channels[group]
                if gone.server.worker_type == "prefill":
                    self._router.remove(group)
        for other in self._channels.values():
            if other.server.worker_type != channel.server.worker_type:
                both = (channel, other) if channel.server.worker_type == "prefill" else (other, channel)
                task = asyncio.get_running_loop().create_task(self._probe_transfer(*both))
                self._probes.add(task)
                task.add_done_callback(self._probes.discard)
        self._channels[channel.lifecycle.group] = channel
        if channel.server.worker_type == "prefill":
            self._router.add(channel.lifecycle, channel.server.capacity)

    def close(self) -> None:
        for task in self._probes:
            task.cancel()

    async def _probe_transfer(self, prefill: PdChannel, decode: PdChannel) -> None:
        """Probe the KV transfer between two workers until it works, before requests depend on it.

        A decode worker caches the addresses of prefill workers. SGLang may take minutes to notice that one of them was
        restarted, and all of the decode worker's requests hang until then.
        """
        warned = False
        while not (prefill.closed or decode.closed):
            sampling = {"max_new_tokens": 1, "temperature": 0}
            body = {"rid": f"kevlar-{uuid.uuid4().hex}", "input_ids": [0], "sampling_params": sampling}
            body |= _bootstrap_fields(prefill)
            probes = [asyncio.ensure_future(_probe_error(each.http, body)) for each in (decode, prefill)]
            try:
                await asyncio.wait(probes[:1], timeout=PROBE_WARN_AFTER_S)
                if not probes[0].done() and not warned:
                    warned = True
                    logger.warning(
                        "%s receives no KV from %s; not pairing them yet.", decode.http.url, prefill.http.url
                    )
                problem = await probes[0]
            finally:
                for each in probes:
                    each.cancel()
            if not problem:
                others = {lifecycle for lifecycle in decode.lifecycle.partners if not lifecycle.is_over}
                decode.lifecycle.partners = {*others, prefill.lifecycle}
                self._on_partner(decode.lifecycle)
                return
            logger.info("%s received no KV from %s: %s", decode.http.url, prefill.http.url, problem)
            await asyncio.sleep(PROBE_INTERVAL_S)

    def _partners_with_adapter(self, decode: GroupLifecycle, body: Mapping[str, Any]) -> set[GroupLifecycle]:
        """For an adapter of the whole fleet, no other partner will do: it may still have replaced files."""
        partners = decode.partners
        for adapter in adapters_of(body, (channel.server.served_name for channel in self._channels.values())):
            version = decode.adapters[adapter].version if adapter in decode.adapters else 0
            holders = holders_of(adapter, {each: each.adapters for each in partners if each.serves}, version)
            if holders or version:
                partners = holders
        return partners

    @asynccontextmanager
    async def prompt(
        self, decode: GroupLifecycle, prefill: PrefillRequest, waits: Callable[[], bool]
    ) -> AsyncIterator[Prompt]:
        """Run the prefill of a request whose decode worker is ``decode``.

        ``waits``: whether the response has no output yet. Until it has, the body of this context is interrupted if the
        prefill fails. Raises FaultError, PrefillRefusedError.
        """
        body, tokens, blocks = prefill.body, prefill.prompt_tokens, prefill.blocks
        partners = self._partners_with_adapter(decode, body)
        partners = {each for each in partners if _may_have_weights_of(each, decode)}
        largest = max((each.max_context_tokens for each in partners if each.serves), default=0)
        loads = self._router.with_weights(decode.weights).values()
        fitting = {each for each in partners if each.max_context_tokens >= min(tokens, largest)}
        demand = Demand(Cause.ARRIVAL, tokens, 0, blocks)
        group = self._router.choose(demand, (load for load in loads if load.lifecycle in fitting))
        if group is None:
            why = "no ready prefill worker can transfer KV to its decode worker, and has the same weights"
            raise FaultError(queue_full(why, is_outage=True))
        worker, bootstrap = self._channels[group], _bootstrap_fields(self._channels[group])
        # A DP rank that the client chose applies to the decode worker.
        request = {name: value for name, value in body.items() if name not in _DECODE_ONLY_FIELDS}
        if (rank := body.get("disagg_prefill_dp_rank")) is None:
            rank = worker.choose_rank(tokens, lambda: blocks)
        if rank is not None:
            request[worker.server.dp_rank_field] = bootstrap["disagg_prefill_dp_rank"] = rank
        self._router.started(group, demand)
        request = {"rid": f"kevlar-{uuid.uuid4().hex}", **request, **bootstrap, "stream": False}
        prefilling = asyncio.ensure_future(worker.compute(prefill.path, request, tokens, prefill.headers))
        inside = True

        def ended(task: asyncio.Future[Any]) -> None:
            self._router.finished(group, worker.lifecycle.epoch, tokens)
            if (task.cancelled() or task.exception() is not None) and inside and waits():
                limit.reschedule(0.0)

        try:
            async with asyncio.timeout(None) as limit:
                prefilling.add_done_callback(ended)
                try:
                    yield Prompt(bootstrap, prefilling)
                finally:
                    inside = False
        except TimeoutError:
            if not limit.expired():
                raise
            if prefilling.cancelled():
                raise prefill_crash(worker.http.url) from None
            prefilling.result()
            raise
        finally:
            if waits():
                prefilling.cancel()


def _may_have_weights_of(prefill: GroupLifecycle, decode: GroupLifecycle) -> bool:
    """Only the decode worker decides whether a response is marked as outdated."""
    is_behind = prefill.known.is_outdated and not decode.known.is_outdated
    return not is_behind and not prefill.identity.differs_from(decode.identity)


def _bootstrap_fields(prefill: PdChannel) -> dict[str, Any]:
    host = urlsplit(prefill.http.url).hostname or ""
    return {
        "bootstrap_host": bracketed(host),
        "bootstrap_port": prefill.server.bootstrap_port,
        # Not `random`: a process that seeds it would repeat the bootstrap rooms of an earlier process.
        "bootstrap_room": secrets.randbits(63),
    }


async def _probe_error(http: WorkerHttp, body: Mapping[str, Any]) -> str:
    """Send a probe request. Returns why it failed, or an empty string if it succeeded."""
    try:
        status, content = await http.ask("/generate", body=body)
    except OSError as error:
        return str(error) or type(error).__name__
    return "" if status == 200 else message_of(content, status)
