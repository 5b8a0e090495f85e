"""Adapts the failover core to SGLang's messages: requests on the way in, batches of outputs on the way out."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias, TypeVar

from sglang.srt.managers.io_struct import AbortReq, TokenizedGenerateReqInput

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core.attribution_line import AttributionLine
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.in_flight import Call
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.core.resumability import ModelFacts, non_resumable_reason
from sglang_kevlar.http_common.routing_hints import chosen_group, routing_key
from sglang_kevlar.observability.events import FailoverEvents
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.server.client_sessions import ClientSessions
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.server.first_start import StartHooks
from sglang_kevlar.server.in_flight import SglangRequest, TokenizedRequest
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.server.output_processor import OutputProcessor
from sglang_kevlar.server.response_sink import ResponseSink
from sglang_kevlar.upstream import state

HookT = TypeVar("HookT", bound=RequestHooks)
MakeHooks: TypeAlias = Callable[["SglangFailover"], RequestHooks]


class SglangFailover(Failover[SglangRequest]):
    def __init__(
        self,
        clients: ResponseSink,
        groups: WorkerGroups,
        plan: LaunchPlan,
        journal: Journal,
        events: FailoverEvents,
        metrics: NoMetrics,
        hooks: Sequence[MakeHooks] = (),
    ) -> None:
        """``hooks``: one constructor for each feature that takes part in requests. See `Failover` for the others."""
        super().__init__(plan.kevlar, journal, groups, clients, events, metrics, AbortReq, plan.attn_dp_size)
        self.clients = clients
        self.plan = plan
        self.outages.slow_load_advice = plan.slow_load_advice
        self.events = events
        self.metrics = metrics
        #: set when SGLang has read the model's configuration
        self.model = ModelFacts()
        self.attribution_line: AttributionLine | None = None
        self.sessions = ClientSessions(self.groups)
        self.outputs = OutputProcessor(clients, self.dispatcher, self.retries, self.groups, events, self.hooks)
        self.hooks += [self.sessions, self.outputs.stalls, StartHooks(plan, self.dispatcher.waiting.queue)]
        self.hooks += (make(self) for make in hooks)  # one by one, so that a hook can find earlier ones

    def hook(self, kind: type[HookT]) -> HookT:
        """The hook of this class, which must be installed."""
        return next(hook for hook in self.hooks if isinstance(hook, kind))

    def submit(
        self,
        message: TokenizedRequest,
        outcome: RequestOutcome | None,
        pinned_group: int | None = None,
        call: Call | None = None,
    ) -> None:
        """Journal a tokenized request, and `accept` it. Raises InvalidRequestError if its session is lost."""
        generates = isinstance(message, TokenizedGenerateReqInput)
        entry = self.dispatcher.open_entry(
            message.rid,
            prompt_tokens=len(message.input_ids or ()),
            max_new_tokens=message.sampling_params.max_new_tokens or 0,
            non_resumable_reason=self._non_resumable_reason(message) if generates else None,
            bound_to=self.sessions.group_of(message),
            pinned_group=pinned_group,
            call=call,
        )
        request = SglangRequest(entry, message, outcome, self.plan.kevlar.journal_interval)
        request.call, request.attribution_line = call, self.attribution_line
        request.is_probe = pinned_group is not None
        request.priority = self.groups.queue_rules.priority_of(message.priority)
        request.preferred_group = chosen_group.get()
        if request.preferred_group is None:
            key = message.routing_key if generates else None
            request.preferred_group = self.groups.router.of_key(key or routing_key.get())
        if outcome is not None and outcome.was_held:
            self.journal.mark_held(entry)
        self.accept(request, pinned_group)
        if outcome is not None:
            request.waits_since -= outcome.media_waited_s

    def _non_resumable_reason(self, message: TokenizedGenerateReqInput) -> str | None:
        if new := state.unlisted_fields_in_use(message):
            return f"it uses {', '.join(new)}, which is new in this SGLang release and not known to survive a failover"
        return non_resumable_reason(message, self.model)

    async def handle_message(self, channel: Channel, message: Any) -> None:
        await self.outputs.handle(channel, message)

    def token_sink(self, channel: Channel, wire_rid: str) -> FastPathWriter | None:
        """The fast path of an attempt, for the channels of external workers, which write tokens themselves."""
        return None if (request := self.dispatcher.find(wire_rid, channel)) is None else request.writer
