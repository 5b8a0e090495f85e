"""Resumes ``/v1/chat/completions``, whose events have text and no token ids.

Each choice resumes with a request of its own. The delivered reasoning and content go into the prompt (`chat_prompt`).
What a worker cannot continue, a tool call or a value under a grammar, is generated again and compared (`chat_attempt`).
If that differs, less text goes into the prompt, down to a replay of the whole response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from sglang_kevlar.router.relay.resume import chat_prompt, chat_request, sampling, sse
from sglang_kevlar.router.relay.resume.chat_attempt import (
    ChatAttempt,
    Event,
    ResumedChoice,
    StillReasoningError,
    total_usage,
)
from sglang_kevlar.router.relay.resume.chat_history import REASONING, ChatHistory, DeliveredChoice, Piece, read_history
from sglang_kevlar.router.relay.resume.chat_hold import ToolCallHold
from sglang_kevlar.router.relay.resume.chat_prompt import ChatPrefix
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    Client,
    RelayedStream,
    ResumeSettings,
    Worker,
    WorkerRefusedError,
)
from sglang_kevlar.router.relay.resume.usage import wants_usage
from sglang_kevlar.router.workers.server_info import ServerFacts

#: How often a part that is sampled without a seed is generated again, until it begins as the delivered part does.
UNSEEDED_TRIES = 3
#: A worker that responds with one of these would refuse a replay too.
_BUSY_STATUSES = (429, 503)

_USAGE_ESTIMATED = "its usage is an estimate"


def _can_continue(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
    """Whether delivered text may go into a prompt."""
    return (
        not settings.exact_only
        and chat_prompt.can_tokenize_chats(facts)
        and (settings.reasoning_markers is not None or not chat_request.separates_reasoning(request, facts))
        and not chat_request.needs_whole_response(request, facts)
    )


class ChatStream(RelayedStream):
    def __init__(
        self, path: str, body: bytes, request: dict[str, Any], facts: ServerFacts, settings: ResumeSettings
    ) -> None:
        super().__init__(path, body, request, facts, settings)
        has_tools = chat_request.has_tools(request)
        may_replay = has_tools or chat_request.has_value_grammar(request) or settings.exact_only
        if may_replay and sampling.accepts_seed(request, facts):
            seed = sampling.new_seed()
            self.first_body = chat_request.body_with_seed(body, request, seed)
            self.request = request | {"seed": seed}
        self._hold = ToolCallHold(settings.budget) if has_tools and settings.holds_tool_calls else None
        #: by choice: how many pieces were in the prompt of the last attempt that wrote; a replay starts there
        self._replay_starts: dict[int, int] = {}
        #: why the response may differ from a failure-free one; empty while it is exact
        self._approximate = ""

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        return (
            _can_continue(request, facts, settings)
            and not chat_request.has_value_grammar(request)
            and (settings.holds_tool_calls or not chat_request.has_tools(request))
        )

    @property
    def is_verbatim(self) -> bool:
        return self._hold is None

    def forward(self, events: bytes) -> bytes:
        if self._hold is not None and not (events := self._hold.release(events)):
            return events
        self.transcript.append(events)
        return events

    @property
    def is_complete(self) -> bool:
        return super().is_complete or b'data: {"error"' in self.transcript.last

    def close(self) -> None:
        if self._hold is not None:
            self._hold.discard()
        super().close()

    async def resume(self, worker: Worker, client: Client) -> None:
        if self._hold is not None:
            self._hold.discard()
        if parameter := chat_request.lost_parameter(self.request):
            raise CannotResumeError(f"{parameter}: its state was lost with the worker")
        history = await read_history(self.transcript, int(self.request.get("n") or 1))
        last_events = [] if history.has_ended else await self._generate(worker, client, history)
        client.write(self.forward(b"".join(map(sse.encode, last_events)) + sse.DONE))

    async def _generate(self, worker: Worker, client: Client, history: ChatHistory) -> list[Event]:
        """Write the rest of each choice's message. Returns the events that follow, as SGLang orders them."""
        has_usage = wants_usage(self.request, worker.facts)
        if chat_request.needs_whole_response(self.request, worker.facts):
            attempts = [self._attempt(client, ChatPrefix(dict(self.request)), history.choices, 0)]
            await self._run(worker, attempts[0])
        else:
            needed = [choice for choice in history.choices if has_usage or not choice.is_finished]
            tasks = [asyncio.create_task(self._resume_choice(worker, client, choice)) for choice in needed]
            try:
                attempts = await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()
                # No task may write once the relay has moved on to another worker.
                await asyncio.gather(*tasks, return_exceptions=True)
        events = [
            choice.history.head | {"choices": [choice.finish]}
            for attempt in attempts
            for choice in attempt.choices
            if not choice.history.is_finished
        ]
        marked, head = events[:], history.choices[0].head
        if attempts:
            extra_events = attempts[0].extra_events[history.extra_events :]
            events += [event if event.get("choices") else event | head for event in extra_events]
        if has_usage:
            usages = [attempt.usage for attempt in attempts if attempt.usage]
            if len(usages) < len(attempts):
                raise CannotResumeError("the worker that resumed it reported no usage")
            events.append(head | {"choices": [], "usage": total_usage(usages)})
        if self._approximate:
            for event in marked or events[-1:]:
                event["kevlar"] = {"approximate": self._approximate}
        return events

    def _starts(self, choice: DeliveredChoice, facts: ServerFacts) -> list[int]:
        """How many of the choice's pieces to put into the prompt, for each attempt in turn."""
        request = self.request
        is_repeatable = sampling.is_repeatable(request, facts) or facts.info.get("enable_deterministic_inference")
        latest = 0
        if _can_continue(request, facts, self.settings) and not choice.has_unknown_fields:
            latest = choice.reasoning_pieces if chat_request.has_value_grammar(request) else choice.text_pieces
        starts = [latest]
        if latest and latest == len(choice.pieces):
            # The last token is generated again if its log-probs are missing, or a stop string may have cut it short.
            lacks_logprobs = request.get("logprobs") and not choice.logprob_ends[-1]
            if lacks_logprobs or (is_repeatable and request.get("stop")):
                starts.insert(0, latest - 1)
        if chat_request.has_grammar(request):
            starts.append(min(latest, choice.reasoning_pieces))
        starts = list(dict.fromkeys([*starts, self._replay_starts.get(choice.index, 0)] if is_repeatable else starts))
        return starts if is_repeatable else starts + starts[-1:] * (UNSEEDED_TRIES - 1)

    async def _resume_choice(self, worker: Worker, client: Client, choice: DeliveredChoice) -> ChatAttempt:
        request = self._request_of(choice, worker.facts)
        starts = self._starts(choice, worker.facts)
        #: the reasoning that left no event, because it was empty
        unseen: list[Piece] = []
        while True:
            kept, attempt = starts.pop(0), None
            try:
                prefix, stop = await self._prefix(worker, request, unseen + choice.pieces[:kept] if kept else [])
                attempt = self._attempt(client, prefix, [choice], kept)
                await self._run(worker, attempt)
            except CannotResumeError as error:
                if choice.is_finished and isinstance(error, ReplayDivergedError) and attempt and attempt.usage:
                    # Only the usage is missing, which is not worth a replay.
                    self._mark(client, _USAGE_ESTIMATED)
                    counted = max(attempt.usage["completion_tokens"], len(choice.pieces))
                    attempt.usage["completion_tokens"] = counted
                    return attempt
                if isinstance(error, StillReasoningError) and not (unseen or choice.reasoning_pieces):
                    unseen.append(Piece(REASONING, ""))
                    starts.insert(0, kept)
                is_busy = isinstance(error, WorkerRefusedError) and error.status in _BUSY_STATUSES
                if is_busy or not starts or (attempt and attempt.has_written):
                    raise
                request.pop("rid", None)  # the worker may not have aborted the last attempt yet
                continue
            if stop is not None and (finish := attempt.choices[0].finish):
                finish.update(finish_reason="stop", matched_stop=stop)
            if kept:
                self._mark(client, chat_prompt.WHY_APPROXIMATE)
            return attempt

    def _request_of(self, choice: DeliveredChoice, facts: ServerFacts) -> dict[str, Any]:
        """The request for one choice alone."""
        request = dict(self.request)
        if request.pop("n", 1) != 1:
            request.pop("rid", None)
            if request.get("seed") is not None:
                request["seed"] = sampling.seed_of_sample(int(request["seed"]), choice.index, facts)
        return request | {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}

    async def _prefix(
        self, worker: Worker, request: dict[str, Any], pieces: Sequence[Piece]
    ) -> tuple[ChatPrefix, str | None]:
        """The continuation after ``pieces``, and the stop string or pattern that has ended them, if any."""
        if not pieces:
            return ChatPrefix(request), None
        prefix = await chat_prompt.continuation(worker, request, pieces, self.settings.reasoning_markers)
        stop = sampling.Stops(request).match(prefix.text, len(prefix.text) - len(pieces[-1].text))
        if stop is not None or prefix.body.get("max_completion_tokens") == 0:
            # The request then only counts the prompt. SGLang 0.5 takes a ``max_completion_tokens`` of 0 for no limit.
            prefix.body.update(max_tokens=0, max_completion_tokens=None, min_tokens=0)
        return prefix, stop

    def _attempt(
        self, client: Client, prefix: ChatPrefix, choices: Sequence[DeliveredChoice], kept: int
    ) -> ChatAttempt:
        def write(event: Event) -> None:
            if kept:
                self._mark(client, chat_prompt.WHY_APPROXIMATE)
            if events := self.forward(sse.encode(event)):
                self._replay_starts[event["choices"][0]["index"]] = kept
                client.write(events)

        return ChatAttempt(self.request, prefix, [ResumedChoice(choice, kept) for choice in choices], write)

    async def _run(self, worker: Worker, attempt: ChatAttempt) -> None:
        await worker.stream(chat_prompt.CHAT_PATH, attempt.prefix.body, attempt.take)
        if not attempt.is_complete:
            raise ConnectionResetError("the worker's response ended without a finish reason")
        returned = {name for event in attempt.extra_events for name in event.get("sglext") or ()}
        if attempt.prefix.tokens and returned & {"input_ids", "output_ids"}:
            raise CannotResumeError("a header asks for its token ids, which the delivered events did not contain")

    def _mark(self, client: Client, why: str) -> None:
        if not self._approximate:
            client.mark_approximate(why)
            self._approximate = why
