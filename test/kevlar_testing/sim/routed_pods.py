"""The real router in relay mode in front of the pods of `siblings_fleet`, in virtual time.

HTTP travels in memory. A pod's ``/ready``, its handover and its sibling report are the product's, and its other routes
are the least that the router needs. It writes no records and replicates no KV, but names a holder when it leaves. A
prompt's tokens are all 0, and the response counts from 1.
"""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec

from kevlar_testing.fakes.asgi_exchange import Exchange
from kevlar_testing.fakes.relay_world import INFO, Router, router, token_event, tokens_of
from kevlar_testing.fakes.scripted_http import CHUNKED, chunk
from kevlar_testing.sim.controllers_replica import Job, Poison
from kevlar_testing.sim.controllers_world import HANG_TIMEOUT_S
from kevlar_testing.sim.siblings_fleet import ClientRequest, Fleet, Result, play_fleet
from kevlar_testing.sim.siblings_pod import Pod
from sglang_kevlar.integrity.shared_findings import report_to_routers
from sglang_kevlar.pod_protocol import handover
from sglang_kevlar.pod_protocol.corruption_report import CORRUPTION_FIELD
from sglang_kevlar.pod_protocol.sibling_report import REPORT_FIELD
from sglang_kevlar.router.workers.health import PROBE_RID_PREFIX
from sglang_kevlar.router.workers.http import ServerConnection, WorkerHttp
from sglang_kevlar.router.workers.table import WorkerAddress

POISON_PROMPT, ORDINARY_PROMPT = 101, 32
_SCORES = {"meta_info": {"input_token_logprobs": [[None, 0], [-1.0, 1]], "output_token_logprobs": []}}
_END = chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n"
Headers = list[tuple[bytes, bytes]]


@dataclass(eq=False)
class Client:
    tokens: int
    is_stream: bool
    sent_at: float
    #: when a pod last had a token for it
    progressed_at: float = 0.0
    exchange: Exchange = field(init=False)
    #: the pods to which the router has sent its request, in order
    sent_to: list[Pod] = field(default_factory=list)
    #: how many of them had a fault already
    faulty_pods: int = 0
    #: those that it has taken down, each as often as it has
    victims: list[Pod] = field(default_factory=list)
    #: `ClientRequest.runs`, of all its attempts
    runs: dict[Job, Pod] = field(default_factory=dict)

    @property
    def is_right(self) -> bool:
        tokens = tokens_of(self.exchange) if self.is_stream else self.exchange.json().get("output_ids")
        return tokens == [*range(1, self.tokens + 1)]


def _load_of(pod: Pod) -> dict[str, int]:
    running, queued = (0, 0) if pod.replica is None else (len(pod.replica.running), len(pod.replica.queued_at))
    return {"num_running_reqs": running, "num_waiting_reqs": queued + pod.actor.count_held()}


async def _report_of(pod: Pod) -> dict[str, Any]:
    if pod.siblings is None:
        return {}
    report = await pod.siblings._report()
    lenders = (each.replica for each in pod.siblings.source.linked() if each.lends)
    holder = next((replica.server for replica in lenders if replica is not None and report.is_leaving), "")
    return {REPORT_FIELD: msgspec.structs.replace(report, holder=holder)}


class _Connection:
    """The transport of one `ServerConnection`, and the pod's end of it."""

    def __init__(self, routed: RoutedFleet, pod: Pod) -> None:
        self._routed, self.pod = routed, pod
        self.protocol = ServerConnection()
        self.protocol.connection_made(self)
        self._responding: asyncio.Task[None] | None = None

    def write(self, request: bytes) -> None:
        if not self.is_closing():
            self._responding = self._routed.fleet.spawn(self._respond(request))

    def is_closing(self) -> bool:
        return self not in self._routed.connections

    def resume_reading(self) -> None:
        """No client is slow, so reading never pauses."""

    def abort(self) -> None:
        if not self.is_closing():
            del self._routed.connections[self]
            self._routed.fleet.loop.call_soon(self.protocol.connection_lost, ConnectionResetError())
            if self._responding is not None:
                self._responding.cancel()

    def _send(self, data: bytes) -> None:
        if not self.is_closing() and not self.pod.is_silent:
            self.protocol.data_received(data)

    def _reply(self, content: Any, status: int = 200) -> None:
        body = msgspec.json.encode(content)
        self._send(b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n%b" % (status, len(body), body))

    async def _respond(self, request: bytes) -> None:
        head, _, body = request.partition(b"\r\n\r\n")
        first, *lines = head.split(b"\r\n")
        headers = [(name.lower(), value) for name, _, value in (line.partition(b": ") for line in lines)]
        pod, path = self.pod, first.split()[1].decode().partition("?")[0]
        await pod.frontend_runs()
        if pod.is_gone:
            return
        if path == handover.PATH and pod.siblings is not None:
            await self._hand_over()
        elif path == "/generate":
            await self._generate(json.loads(body), headers)
        elif path == "/v1/detokenize":
            self._reply({"text": ["".join(f" {token}" for token in each) for each in json.loads(body)["tokens"]]})
        elif path == "/ready" and (outage := pod._fleet_plugin._answer(path, is_kubelet=False)) is not None:
            self._reply(json.loads(outage.body), outage.status_code)
        elif path in ("/ready", "/health_generate"):
            self._reply({}, 200 if pod.is_ready else 503)
        elif path == "/v1/loads":
            corruption = report_to_routers(pod.known, pod.controllers.memory.load_reports())
            self._reply({"loads": [_load_of(pod)], CORRUPTION_FIELD: corruption, **await _report_of(pod)})
        elif path in ("/server_info", "/model_info", "/openapi.json"):
            self._reply(INFO | {"paths": {"/kevlar/status": {}}})
        else:
            self._reply({"detail": "Not Found"}, 404)

    async def _hand_over(self) -> None:
        response = await self.pod.siblings._handover.respond(SimpleNamespace(receive=asyncio.Event().wait))
        if response.status_code != 200:
            return self._reply({}, response.status_code)
        self._send(CHUNKED)
        async for part in response.body_iterator:
            self._send(chunk(part))
        return self._send(b"0\r\n\r\n")

    async def _generate(self, body: dict[str, Any], headers: Headers) -> None:
        if str(body.get("rid")).startswith(PROBE_RID_PREFIX):
            if not self.pod.is_healthy:  # then only a sibling, or a restart, gives it a token
                await self.pod.serve(self._routed.fleet.new_request(1, 2), headers=headers)
            return self._reply(_SCORES)
        client, prompt = self._routed.clients[int(dict(headers)[b"x-client"])], body["input_ids"]
        client.sent_to.append(self.pod)
        if self.pod.is_terminating or not self.pod.is_healthy:
            client.faulty_pods += 1
        if not any(prompt):  # the client has had no token
            client.runs.clear()
        wanted, tokens = body["sampling_params"]["max_new_tokens"], []
        request = self._routed.fleet.new_request(wanted, prompt.count(0), is_stream=client.is_stream)
        request.home = self.pod
        request.victims = client.victims
        request.runs = client.runs

        def on_token(now: float) -> None:
            client.progressed_at = now
            tokens.append(prompt[-1] + len(tokens) + 1)
            if client.is_stream:
                self._send(chunk(token_event(tokens[-1], len(tokens) - 1, len(tokens) == wanted, len(prompt))))

        request.on_progress = on_token
        if client.is_stream:
            self._send(CHUNKED)
        failure = (await self.pod.serve(request, headers=headers)).failure
        if self.pod.is_gone:
            return None
        if failure is None:
            whole = {"output_ids": tokens, "meta_info": {"finish_reason": {"type": "length"}}}
            return self._send(_END) if client.is_stream else self._reply(whole)
        error = {"error": {"message": failure.message, "code": failure.status}}
        if client.is_stream:
            return self._send(chunk(b"data: %b\n\n" % json.dumps(error).encode()) + _END)
        return self._reply(error, failure.status)


class RoutedFleet:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.router: Router
        self.clients: list[Client] = []
        self.connections: dict[_Connection, None] = {}

    def connect(self, http: WorkerHttp) -> ServerConnection:
        pod = next(pod for pod in reversed(self.fleet.pods) if http.url == f"http://{pod.address}")
        if pod.is_silent:
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        if pod.is_gone or not pod.has_started:
            raise ConnectionRefusedError
        connection = _Connection(self, pod)
        self.connections[connection] = None
        return connection.protocol

    async def follow_pods(self) -> None:
        """What service discovery and the pods' kernels do."""
        known = set()
        while True:
            for pod in self.fleet.pods:
                if pod.address not in known and pod.is_ready:
                    known.add(pod.address)
                    self.router.core.workers.add(WorkerAddress(f"http://{pod.address}"))
            for connection in [each for each in self.connections if each.pod.is_gone]:
                if not connection.pod.is_silent or self.fleet.at(connection.pod.address):
                    connection.abort()
            await asyncio.sleep(0.05)

    def ask(self, tokens: int, is_stream: bool = True, prompt_tokens: int = ORDINARY_PROMPT, **headers: str) -> Client:
        client, headers["x-client"] = Client(tokens, is_stream, self.fleet.loop.now), str(len(self.clients))
        self.clients.append(client)
        params = {"max_new_tokens": tokens, "temperature": 0, "sampling_seed": len(self.clients)}
        body = {"input_ids": [0] * prompt_tokens, "sampling_params": params, "stream": is_stream}
        client.exchange = self.router.begin("/generate", body, **headers)
        return client

    def ask_poison(self, poison: Poison, is_stream: bool = True, **headers: str) -> Client:
        self.fleet.poisons[POISON_PROMPT] = poison
        return self.ask(1000, is_stream, POISON_PROMPT, **headers)

    async def route(self, request: ClientRequest, _: Pod | None) -> str:
        """`Fleet.route`."""
        client = self.ask(request.tokens, request.is_stream, request.prompt_tokens)
        client.victims = request.victims
        try:
            await client.exchange.end(timeout=None)
        finally:
            client.exchange.left.set()
        if b'"error"' in client.exchange.body:
            return client.exchange.body.rpartition(b'"error"')[2].decode()
        self.fleet.check(client.is_right, "a response has other tokens")
        return ""

    async def finish(self) -> None:
        await self.fleet.until(lambda: all(each.exchange.task.done() for each in self.clients), "all requests end")


@asynccontextmanager
async def _routed(fleet: Fleet, policy: str) -> AsyncIterator[RoutedFleet]:
    routed = RoutedFleet(fleet)
    fleet.route = routed.route

    async def connect(http: WorkerHttp, *_: object) -> ServerConnection:
        return routed.connect(http)

    async def touch(http: WorkerHttp, _: float) -> None:
        routed.connect(http).close()

    with patch.multiple(WorkerHttp, connect=connect, touch=touch):
        async with router(policy=policy, hang_timeout=HANG_TIMEOUT_S) as routed.router:
            following = fleet.spawn(routed.follow_pods())
            try:
                yield routed
            finally:
                following.cancel()


def play_routed(
    scenario: Callable[[RoutedFleet], Awaitable[None]],
    pods: int,
    seed: int = 0,
    has_siblings: bool = True,
    policy: str = "round_robin",
) -> Result:
    async def with_router(fleet: Fleet) -> None:
        async with _routed(fleet, policy) as routed:
            await fleet.start(pods)
            await routed.router.until_serving(pods)
            await asyncio.sleep(2.1)  # for the first sibling reports, and so that no fault coincides with a poll
            await scenario(routed)

    return play_fleet(with_router, seed, has_siblings=has_siblings)
