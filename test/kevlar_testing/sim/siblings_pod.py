"""A pod of `siblings_fleet`: the frontend of `controllers_world`, with the real plugins of --fleet and --siblings."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from kevlar_testing.fakes.frontend_fakes import AbortReq, FakeChannel, plan, tokenized, tokens_of

# isort: split
from sglang.srt.managers.io_struct import PauseGenerationReqInput
from sglang.srt.managers.tokenizer_manager import ServerStatus

from kevlar_testing.invariants import check_invariants
from kevlar_testing.sim.controllers_replica import STEP_S, Job
from kevlar_testing.sim.controllers_world import ControllersWorld
from kevlar_testing.sim.siblings_replica import PodReplica, is_lent, response_of
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import Event, GroupReady
from sglang_kevlar.http_common import connections
from sglang_kevlar.http_common.graceful_shutdown import SHUTTING_DOWN, GracefulShutdown
from sglang_kevlar.server.fleet import FleetPlugin
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome
from sglang_kevlar.server.output_processor import SKIPPED_RID
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.outputs import BorrowerMessages
from sglang_kevlar.siblings.server_plugin import SiblingsPlugin
from sglang_kevlar.siblings.source import SiblingGroups

if TYPE_CHECKING:
    from kevlar_testing.sim.siblings_fleet import ClientRequest, Fleet

#: what a forward pass takes; a longer one is cheaper to simulate
PASS_S = 0.25
DISCONNECTED = Failure(502, "the pod has closed the connection", "disconnected")
ABORTED = Failure(400, "it was aborted", "aborted")


@dataclass(eq=False)
class Response:
    """To one try of a request."""

    request: ClientRequest
    outcome: RequestOutcome
    call: Call
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    #: by the id of each copy that has not ended
    tokens: dict[str, list[int]] = field(default_factory=dict)


class Siblings(SiblingsPlugin):
    """With the links of `siblings_network`."""

    def __init__(self, pod: Pod) -> None:
        super().__init__(plan(pod.args), Paths("run"), weights=None)
        self._own = SimpleNamespace(key_kind="cluster key", location=Location())
        dial = pod.fleet.network.dialler_of(pod)
        self._source = self.source = SiblingGroups(pod.args, pod.actor.on_event, dial, BorrowerMessages())
        self.attach(pod.frontend)
        self.lender = self._lender
        self._pod = pod

    def begin_drain(self) -> None:
        super().begin_drain()
        self._pod.fleet.network.close_borrowers_of(self._pod)

    def _log_protection(self) -> None:
        """It decides nothing, and would cost time in each poll of each pod."""


class Freezer(RequestHooks):
    """Stops the actor's loop while its frontend is frozen."""

    def __init__(self, pod: Pod) -> None:
        self._pod = pod

    async def poll(self) -> None:
        await self._pod.frontend_runs()


class Pod(ControllersWorld):
    def __init__(self, fleet: Fleet, args: KevlarArgs, address: str, flags: str, is_broken: bool) -> None:
        """``flags``: pods lend only if these are equal. ``is_broken``: whether each decode step crashes."""
        super().__init__(fleet.loop, args)
        self.fleet = fleet
        self.address = address
        self.flags = flags
        self.poisons = fleet.poisons
        self.slowness = [PASS_S / STEP_S]
        self.restart_s = lambda: fleet.restart_s
        self._is_broken = is_broken
        self.is_gone = False
        #: whether it has gone with its node
        self.is_silent = False
        self.is_unpaused = asyncio.Event()
        self.is_unpaused.set()
        self.frontend_frozen_until = 0.0
        self.actor.hooks.append(Freezer(self))
        #: when the replica was last seen down, stalled or drained
        self.unhealthy_at = self.loop.now
        #: by the id of each of their copies that has not ended
        self._responses: dict[str, Response] = {}
        self.manager = _manager()
        self.manager.serve_as_peer = self._serve_as_peer
        control = SimpleNamespace(paused=False, is_idle=lambda: True)
        self.frontend = SimpleNamespace(failover=self.actor, manager=self.manager, control=control)
        self._fleet_plugin = FleetPlugin(args)
        self._fleet_plugin.attach(self.frontend)
        self.siblings = Siblings(self) if fleet.has_siblings else None
        if self.siblings is not None:
            source, open_own = self.siblings.source, self.groups.open
            self.groups.open = lambda ready: (source.open if ready.lifecycle.known.is_borrowed else open_own)(ready)
        self._running = fleet.spawn(self.actor.run())
        self._warm_up = fleet.spawn(self._start())

    async def _start(self) -> None:
        await asyncio.sleep(self.fleet.start_s)
        self.start(0)
        outcome = await self.serve(self.fleet.new_request(tokens=8, prompt_tokens=8), is_warm_up=True)
        if outcome.failure is None:
            self.manager.server_status = ServerStatus.Up

    async def _serve_as_peer(self, sibling: str) -> bool:
        return self.controllers.auditor.serve_as_peer(sibling)

    # ---- what the platform sees

    @property
    def has_started(self) -> bool:
        return self.manager.server_status == ServerStatus.Up

    @property
    def is_ready(self) -> bool:
        return self.has_started and self.known[0].lifecycle.serves and not (self.is_gone or self.is_terminating)

    @property
    def open_requests(self) -> int:
        return len(self._responses)

    @property
    def is_terminating(self) -> bool:
        return self.manager.gracefully_exit

    @property
    def is_frontend_frozen(self) -> bool:
        return self.loop.now < self.frontend_frozen_until

    async def frontend_runs(self) -> None:
        while self.is_frontend_frozen:
            await asyncio.sleep(PASS_S)

    @property
    def replica(self) -> PodReplica | None:
        replica = self.replicas.get(0)
        return None if replica is None or replica.is_over else replica

    @property
    def is_healthy(self) -> bool:
        """Whatever the frontend knows."""
        replica = self.replica
        return replica is not None and not (replica.is_hung or self.is_frozen(0) or self.known[0].drains)

    # ---- the replica's side

    def opened(self, channel: FakeChannel) -> None:
        self.replicas[0] = PodReplica(self, channel)
        self.actor.spawn(self.replicas[0].run())

    def start(self, group: int) -> None:
        if not self.is_gone:
            super().start(group)

    def report(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, GroupReady):
                engine = self.fleet.engine
                event.init_info.max_total_num_tokens = engine.pool_tokens
                event.init_info.request_places = engine.places
        super().report(events)

    def feature_crashes(self, replica: Any) -> bool:
        if self._is_broken:
            self.crash(0)
        return self._is_broken

    def on_poisoned(self, job: Job) -> None:
        """This request is about to take the replica down."""
        self.fleet.coverage["lent beside a poison request"] += sum(map(is_lent, self.replica.running))
        self.fleet.on_poisoned(self, self.fleet.requests[job.message.input_ids[0]], is_lent(job))
        if self.fleet.containers_die_whole:
            self.exit()

    # ---- the clients' side

    async def serve(
        self, request: ClientRequest, is_warm_up: bool = False, headers: Sequence[tuple[bytes, bytes]] = ()
    ) -> RequestOutcome:
        """Cancel this if the client leaves."""
        response = Response(request, RequestOutcome(headers=headers), Call())
        outcome = response.outcome
        await self._fleet_plugin.admit_call(None if is_warm_up else SimpleNamespace(scope={SCOPE_KEY: outcome}))
        await self.is_unpaused.wait()
        await self.frontend_runs()
        is_admitted = self.siblings is not None and self.siblings.admits_during_drain(headers)
        if self.is_gone or (self.is_terminating and not is_admitted):
            outcome.fail(DISCONNECTED if self.is_gone else SHUTTING_DOWN)
            return outcome
        self.submitted += 1
        response.tokens = {f"r{request.number}.{self.submitted}.{copy}": [] for copy in range(request.copies)}
        self._responses |= dict.fromkeys(response.tokens, response)
        for rid in [*response.tokens]:
            message = tokenized(rid, [request.number] * request.prompt_tokens, request.limit, lora_id=request.lora_id)
            self.actor.submit(message, outcome, call=response.call)
            response.call.requests.append(rid)
        try:
            await response.ended.wait()
        finally:
            for rid in () if self.is_gone else [*response.tokens]:
                self.actor.abort(AbortReq(rid=rid))
            self.actor.dispatcher.call_ended(response.call)
        return outcome

    async def deliver(self, batch: Any) -> None:
        """SGLang's metrics count the tokens that come this way."""
        rows = zip(batch.rids, tokens_of(batch), batch.output_strs, batch.finished_reasons, strict=True)
        for rid, tokens, text, reason in (row for row in rows if row[0] != SKIPPED_RID):
            if not self.fleet.check(rid in self._responses, "a pod counts the tokens of a request that is not its own"):
                continue
            response = self._responses[rid]
            request, received = response.request, response.tokens[rid]
            received += tokens
            self.fleet.check(len(text) == len(tokens), "a response has lost or repeated text")
            if request.is_stream:
                response.outcome.delivered = True
            request.has_token = True
            request.on_progress(self.loop.now)
            if reason is not None:
                self.fleet.check(received == response_of(request.number, request.tokens), "a response has other tokens")
                self._end_copy(rid)

    def mark_clients(self) -> None:
        has_loans = self.replica is not None and any(map(is_lent, self.replica.running))
        has_outage = not self.is_healthy
        for response in self._responses.values():
            response.request.has_met_outage |= has_outage
            response.request.has_met_loans |= has_loans

    def delivered_text(self, rid: str) -> str:
        return "x" * len(self._responses[rid].tokens[rid])

    def finish_aborted(self, abort: AbortReq) -> None:
        if abort.rid in self._responses:
            self._responses[abort.rid].outcome.fail(ABORTED)
            self._end_copy(abort.rid)

    def _end_copy(self, rid: str) -> None:
        response = self._responses.pop(rid)
        del response.tokens[rid]
        if not response.tokens:
            response.ended.set()

    # ---- what happens to a pod

    def load_adapter(self, lora_id: str) -> None:
        adapters = {lora_id: SimpleNamespace(lora_id=lora_id)}
        self.manager.enable_lora = True
        self.manager.lora_registry = SimpleNamespace(get_all_adapters=lambda: adapters)

    def kill_rank(self) -> None:
        self.end(0, "exit", is_from_outside=True)

    def stall(self, seconds: float) -> None:
        self.outages[0] = self.loop.now, self.loop.now + seconds
        if self.replica is not None:
            self.replica.wake()

    async def freeze_frontend(self, seconds: float) -> None:
        """As while it parses an oversized request. Its replica runs on."""
        async with self.actor.lock:
            self.frontend_frozen_until = self.loop.now + seconds
            self.fleet.network.on_frontend_frozen(self, seconds)
            await self.frontend_runs()

    async def drain(self, seconds: float) -> None:
        await self.controllers.drain_group(0, 0.0)
        await asyncio.sleep(seconds)
        if not self.is_gone:
            await self.controllers.undrain_group(0)

    async def pause(self, seconds: float) -> None:
        self.manager.is_pause = True
        self.is_unpaused.clear()
        await self.actor.before_control(PauseGenerationReqInput(mode="in_place"))
        await asyncio.sleep(seconds)
        self._check_pause_has_held()
        self.manager.is_pause = False
        self.is_unpaused.set()

    def _check_pause_has_held(self) -> None:
        if not self.is_gone:
            lends = any(each.is_lent for each in self.actor.dispatcher.in_flight.values())
            self.fleet.check(not lends and not self.actor.groups.count_borrowed(), "a loan outlasts a pause")

    async def abort_all(self) -> None:
        abort = AbortReq(abort_all=True)
        await self.actor.before_control(abort)
        self.actor.abort(abort)

    async def terminate(self) -> None:
        """SIGTERM."""
        self.manager.gracefully_exit = True
        shutdown = GracefulShutdown(
            self.actor,
            [] if self.siblings is None else [self.siblings],
            generating=lambda: len(self._responses),
            seconds=None,
            is_paused=lambda: self.manager.is_pause,
            lifecycles=lambda: [self.known[0].lifecycle],
            in_fleet=True,
        )
        await shutdown.end()
        self.exit()

    def exit(self, is_silent: bool = False) -> None:
        """All processes end together. ``is_silent``: with the node, so that no connection is closed."""
        if self.is_gone:
            return
        self.is_gone = True
        self.is_silent = is_silent
        self._running.cancel()
        self._warm_up.cancel()
        self.actor.close()
        self._run_dir.cleanup()
        self.fleet.network.on_exit(self, is_silent)
        for rid, response in [*self._responses.items()]:
            response.outcome.fail(DISCONNECTED)
            self._end_copy(rid)

    @property
    def runs_canary(self) -> bool:
        """A canary decodes as far as its suspect did, and so may outlast all clients."""
        return self.replica is not None and any("canary" in job.message.rid for job in self.replica.running)

    def check_is_idle(self) -> None:
        check, actor, replica = self.fleet.check, self.actor, self.replica
        check_invariants(actor.journal)
        check(not len(actor.journal) and not len(actor.dispatcher.waiting), "a request is left behind in a frontend")
        check(replica is None or not (replica.queue or replica.running), "a request is left behind on a replica")
        groups = (*actor.groups.channels, *actor.groups.borrowed)
        check(not any(map(actor.groups.router.requests_on, groups)), "a request is left behind in a group's load")
        if self.siblings is not None:
            lender = self.siblings.lender
            check(not lender._loans and not any(each.requests for each in lender.clients), "a loan is left behind")


def outlive_shutdowns() -> Any:
    """The pods share one process, which must not take the shutdown of one for its own."""
    return patch.object(connections, "close_after_next", lambda: None)


def _manager() -> SimpleNamespace:
    """What the plugins read of SGLang's tokenizer manager."""
    return SimpleNamespace(
        server_status=ServerStatus.Starting,
        is_pause=False,
        gracefully_exit=False,
        others=None,
        model_config=SimpleNamespace(vocab_size=10**8),
        tokenizer=None,
        is_generation=True,
        enable_lora=False,
        _validate_one_request=lambda *_: None,
        discard_replicated_kv=_nothing,
    )


async def _nothing() -> None:
    pass
