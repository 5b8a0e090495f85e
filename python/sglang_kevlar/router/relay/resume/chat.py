"""Records the streams of ``/v1/chat/completions``, whose events have text and no token ids. See `chat_resume`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from sglang_kevlar.router.relay.resume import chat_plan, chat_request, sampling, sse
from sglang_kevlar.router.relay.resume.chat_attempt import Event
from sglang_kevlar.router.relay.resume.chat_history import read_history
from sglang_kevlar.router.relay.resume.chat_resume import ChatProgress, ChatResume
from sglang_kevlar.router.relay.resume.hold import EventHold
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, RelayedStream, ResumeSettings, Worker
from sglang_kevlar.router.workers.server_info import ServerFacts

#: Inside a JSON string the quotes would be escaped.
_TOOL_CALL, _CONTENT = rb'"tool_calls":\[\{', rb'"content":"[^"]'


def _ends_stream(events: bytes) -> bool:
    return events.endswith(sse.DONE) or b'data: {"error"' in events


class ChatStream(RelayedStream):
    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        request = chat_request.as_worker_reads(request, facts)
        super().__init__(path, body, request, facts, settings)
        self._needs_replay = chat_plan.needs_replay(request, facts, settings)
        self._progress = ChatProgress()
        if self._needs_replay and sampling.accepts_seed(request, facts):
            seed = sampling.new_seed()
            self.first_body = chat_request.body_with_seed(body, request, seed)
            self.request = request | {"seed": seed}
            self._progress.has_routers_seed = True
        held = [_TOOL_CALL] if settings.holds_tool_calls and chat_request.has_tools(request) else []
        held += [_CONTENT] if settings.holds_structured_output and chat_request.has_value_grammar(request) else []
        self._hold = EventHold(settings.budget, held, _ends_stream) if held else None

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        # Token mode continues tool calls and grammars exactly, so it is the better choice for them.
        return (
            chat_plan.continues_by_chat_route(request, facts, settings)
            and not chat_request.has_value_grammar(request)
            and (settings.holds_tool_calls or not chat_request.has_tools(request))
        )

    def why_unprotected(self, facts: ServerFacts) -> Literal["field", "replay"] | None:
        return "field" if chat_request.lost_parameter(self.request) else "replay" if self._needs_replay else None

    def prefers_replay(self, facts: ServerFacts) -> bool:
        return chat_request.has_grammar(self.request) and sampling.is_repeatable(self.request, facts)

    @property
    def is_complete(self) -> bool:
        return _ends_stream(self.transcript.last)

    async def resume(self, worker: Worker, client: Client) -> None:
        def write(event: Event) -> bool:
            if events := self.forward(sse.encode(event)):
                client.write(events)
            return bool(events)

        self.discard_held()
        if parameter := chat_request.lost_parameter(self.request):
            raise CannotResumeError(f"{parameter}: its state was lost with the worker")
        history = await read_history(self.transcript, int(self.request.get("n") or 1))
        resume = ChatResume(worker, self.request, self.settings, self._progress, write, client.mark_approximate)
        last_events = [] if history.has_ended else await resume.run(history)
        client.write(self.forward(b"".join(map(sse.encode, last_events)) + sse.DONE))
