"""The frontend's actor in front of mock external workers, in real time."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from fastapi import FastAPI
from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.frontend_fakes import AbortReq, make_failover, plan, tokenized, tokens_of
from kevlar_testing.fakes.mock_worker import Letters, StandIn, answer
from kevlar_testing.invariants import check_invariants
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.http_common import access
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.token_mode.resume.channel import TokenModeChannels
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.workers.client_request import ClientRequest
from sglang_kevlar.router.workers.discovery import routes
from sglang_kevlar.router.workers.discovery.failover_registry import FailoverWorkerRegistry
from sglang_kevlar.router.workers.source import ExternalWorkers
from sglang_kevlar.router.workers.table import addresses_from_flags
from sglang_kevlar.server.failover import ResponseSink
from sglang_kevlar.upstream.adapter import http_api

#: the keywords of `ExternalWorkerWorld.ask` that are not sampling parameters
_FIELDS = (
    "stream", "return_hidden_states", "return_routed_experts", "return_logprob", "logprob_start_len", "routed_dp_rank",
    "disagg_prefill_dp_rank",
)  # fmt: skip


class Client:
    """What the client of one request got."""

    def __init__(self, prompt: Sequence[int]) -> None:
        self.prompt = list(prompt)
        self.tokens: list[int] = []
        self.text = ""
        self.times: list[float] = []
        self.reason: Any = None
        self.beams: Sequence[Any] = ()
        self.versions: Sequence[Any] = ()
        #: the tokens of the prompt that have log-probabilities
        self.prompt_logprobs: list[int] = []
        self.ended = asyncio.Event()

    def end(self, reason: Any) -> None:
        self.reason = reason
        self.ended.set()


class ExternalGroups(WorkerGroups):
    """A router's groups, with direct access to their only source."""

    def __init__(self, plain: ExternalWorkers) -> None:
        super().__init__([plain])
        self.plain = plain


class ExternalWorkerWorld(ResponseSink):
    def __init__(self, servers: Sequence[StandIn], run_dir: Any, key: str | None = None, **flags: Any) -> None:
        args = KevlarArgs(worker_groups=0, worker_urls=tuple(server.url for server in servers), **flags)
        self.args = args
        self._prefill_workers = {group: each for group, each in enumerate(servers) if each.worker_type == "prefill"}
        self.clients: dict[str, Client] = {}
        #: the request object that SGLang's endpoint would have built
        self.original: Any = None
        metrics = NoMetrics()
        #: how many responses were resumed approximately
        self.approximate = 0
        metrics.approximate = self._count_approximate  # type: ignore[method-assign]
        self.events = FailoverEvents(metrics)
        named = addresses_from_flags(args, key)
        #: the id and the headers that the client of each request has given
        self.client_rid: str | None = None
        self.headers: list[tuple[bytes, bytes]] = []
        self.path = "/generate"
        channels = TokenModeChannels(
            lambda: Model(Letters()),
            self._client_request,
            lambda *at: self.actor.token_sink(*at),
            args.moved_answers == "exact",
        )
        plain = ExternalWorkers(args, 0, named, self._on_event, channels.open)
        self.paths = Paths(str(run_dir))
        self.groups = ExternalGroups(plain)
        self.actor = make_failover(
            clients=self, groups=self.groups, plan=plan(args), paths=self.paths,
            incarnation="i", events=self.events, metrics=metrics,
        )  # fmt: skip
        plain.drainer = self.actor.drainer
        self.servers = FailoverWorkerRegistry(self.actor, plain, self.paths.servers, key)
        self.failover = self.actor

    def _client_request(self, _: str) -> ClientRequest:
        return ClientRequest(self.original, self.client_rid, self.headers, self.path)

    def load(self, group: int) -> int:
        known = self.actor.groups.router.groups.get(group)
        return 0 if known is None else known.requests

    def _count_approximate(self) -> None:
        self.approximate += 1

    def _on_event(self, event: Any) -> None:
        self.actor.on_event(event)

    # -- the clients' side

    async def deliver(self, batch: Any) -> None:
        now = asyncio.get_running_loop().time()
        for i, rid in enumerate(batch.rids):
            client = self.clients.get(rid)
            if client is None:
                continue  # output of a fenced attempt
            client.tokens += tokens_of(batch)[i]
            client.text += batch.output_strs[i]
            client.times += [now] * len(tokens_of(batch)[i])
            if batch.input_token_logprobs_idx:
                client.prompt_logprobs += batch.input_token_logprobs_idx[i]
            if batch.beam_search_output:
                client.beams = batch.beam_search_output[i].sequences
            client.versions = batch.weight_versions[i] or ()
            if batch.finished_reasons[i] is not None:
                client.end(batch.finished_reasons[i])

    def finish_aborted(self, abort: AbortReq) -> None:
        self.clients[abort.rid].end(abort.finished_reason or {"type": "abort"})

    def forget_output(self, rid: str) -> None:
        client = self.clients[rid]
        client.tokens, client.text = [], ""

    def delivered_text(self, rid: str) -> str:
        return self.clients[rid].text

    async def prepare_group(self, channel: Any) -> str | None:
        channel.lifecycle.weights = self.actor.journal.weights
        return None

    def group_lost(self, group: int, epoch: int) -> None: ...

    def on_migration_complete(self, rid: str, redirect: Any) -> None: ...

    def control_reply(self, group: int, epoch: int, reply: Any) -> None: ...

    # -- what tests do

    def ask(
        self, rid: str, prompt: Sequence[int], count: int = 50, group: int | None = None, **sampling: Any
    ) -> Client:
        fields = {name: sampling.pop(name) for name in _FIELDS if name in sampling}
        if (adapter := sampling.pop("adapter", None)) is not None:  # in a router, an adapter's name is its id
            fields |= {"lora_id": adapter, "lora_name": adapter}
        params = SamplingParams(**{"max_new_tokens": count, "temperature": 0, "ignore_eos": True, **sampling})
        params.normalize(Letters())
        message: TokenizedGenerateReqInput = tokenized(rid, list(prompt), sampling_params=params, **fields)
        self.clients[rid] = Client(prompt)
        self.actor.submit(message, None, group)
        return self.clients[rid]

    async def until(self, what: Callable[[], Any], seconds: float = 20.0) -> None:
        async with asyncio.timeout(seconds):
            while not what():
                await asyncio.sleep(0.005)

    async def serving(self, count: int) -> None:
        """Wait until ``count`` groups serve, each paired with every live prefill worker of the start. A decode worker
        serves from its first pairing on, and the pairings come in any order."""
        router = self.actor.groups.router

        def are_paired() -> bool:
            live = {group for group, server in self._prefill_workers.items() if server.is_alive}
            partners = (load.lifecycle.partners for load in router.groups.values())
            return all(live <= {partner.group for partner in each if partner.serves} for each in partners)

        await self.until(lambda: len(router.groups) == count and are_paired())


def play(
    script: Callable[..., Coroutine[Any, Any, None]],
    run_dir: Any,
    count: int = 2,
    how: Any = None,
    named: int | None = None,
    **flags: Any,
) -> None:
    """Run ``script(world, servers)``. ``how``: the keyword arguments of every mock server, or a list with one set per
    server.

    ``named``: how many servers are registered at the start; all by default.
    """

    async def main() -> None:
        each = how if isinstance(how, list) else [how or {}] * count
        servers = [await StandIn(**one).start() for one in each]
        world = ExternalWorkerWorld(servers[:named], run_dir, **flags)
        world.groups.start()
        running = asyncio.create_task(world.actor.run())
        try:
            await script(world, servers)
            if running.done():
                running.result()
            check_invariants(world.actor.journal)
        finally:
            running.cancel()
            world.actor.close()
            world.groups.close()
            for server in servers:
                await server.die()

    run_with_io(main())


class Calls:
    def __init__(self, world: ExternalWorkerWorld, key: str | None = None, admin_key: str | None = None) -> None:
        self.app = FastAPI()
        routes.install(self.app, world.servers, http_api.add_admin_route)
        if key or admin_key:
            http_api.check_keys(self.app, api_key=key, admin_api_key=admin_key)
        access.install(self.app, access.Keys(key, admin_key, is_admin_key_optional=True))

    async def ask(self, method: str, path: str, body: Any = None, **headers: str) -> Exchange:
        data = b"" if body is None else json.dumps(body).encode()
        return await Exchange(self.app, method, path, data, {"content-type": "application/json", **headers}).end()

    async def add(self, url: str, **fields: Any) -> str:
        said = await self.ask("POST", "/workers", {"url": url, **fields})
        assert said.status == 202 and said.headers["location"] == said.json()["location"]
        return said.json()["location"]

    async def listed(self) -> dict[str, dict[str, Any]]:
        said = (await self.ask("GET", "/workers")).json()
        assert said["total"] == len(said["workers"]) == said["stats"]["regular_count"]
        return {worker["url"]: worker for worker in said["workers"]}


def right(client, count: int = 50) -> bool:
    expected = answer(client.prompt, count)
    return client.tokens == expected and client.text == Letters().decode(expected)
