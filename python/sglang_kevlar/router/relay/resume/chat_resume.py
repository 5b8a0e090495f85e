"""Writes the rest of a chat's response, from what its client has.

Each choice resumes with requests of its own, by the steps of `chat_plan`. `chat_attempt` reduces the events of each
request to what the client lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from sglang_kevlar.router.relay.resume import (
    chat_plan,
    chat_prompt,
    chat_request,
    format_probe,
    pinned_schema,
    raw_chat,
    sampling,
    unclosed_reasoning,
    worker_text,
)
from sglang_kevlar.router.relay.resume.call_check import InvalidCallError
from sglang_kevlar.router.relay.resume.chat_attempt import (
    ChatAttempt,
    Event,
    ResumedChoice,
    StillReasoningError,
    total_usage,
)
from sglang_kevlar.router.relay.resume.chat_history import (
    CONTENT,
    REASONING,
    ChatHistory,
    DeliveredChoice,
    Piece,
    calls_of,
)
from sglang_kevlar.router.relay.resume.chat_plan import EarlierAttempts, Route, Step
from sglang_kevlar.router.relay.resume.chat_prompt import CHAT_PATH, ChatPrefix
from sglang_kevlar.router.relay.resume.raw_chat import RawChat
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, ResumeSettings, Worker, WorkerRefusedError
from sglang_kevlar.router.relay.resume.usage import wants_usage
from sglang_kevlar.router.shared.carry_over import all_reasons

_USAGE_ESTIMATED = "its usage is an estimate"
_PINNED = "a part was generated again under a narrower schema"

#: Sends a request's body, and passes chat events to a function, as `Worker.stream` does.
Send = Callable[[Event, Callable[[bytes], bool | None]], Awaitable[None]]


class NotApplicableError(CannotResumeError):
    """A step was not even tried, so the error of another step says more."""


@dataclass
class ChatProgress:
    """What outlives the worker that resumes a chat."""

    has_routers_seed: bool = False
    #: by choice: `EarlierAttempts.replay_start`
    replay_starts: dict[int, int] = field(default_factory=dict)
    #: why the response may differ from a failure-free one; empty while it is exact
    approximate: str = ""


@dataclass(frozen=True)
class ChatResume:
    """One resume, on one worker."""

    worker: Worker
    request: dict[str, Any]
    settings: ResumeSettings
    progress: ChatProgress
    #: sends an event on, and returns whether the client has it now
    write: Callable[[Event], bool]
    #: see `Client.mark_approximate`
    mark_approximate: Callable[[str], None]

    async def run(self, history: ChatHistory) -> list[Event]:
        """Write the rest of each choice's message. Returns the events that follow, as SGLang orders them."""
        has_usage = wants_usage(self.request, self.worker.facts)
        if chat_request.needs_whole_response(self.request, self.worker.facts):
            choices = [ResumedChoice(choice, 0) for choice in history.choices]
            attempts = [self._attempt(ChatPrefix(dict(self.request)), choices, 0, "")]
            await self._run(attempts[0], partial(self.worker.stream, CHAT_PATH))
        else:
            attempts = await self._resume_choices(
                [each for each in history.choices if has_usage or not each.is_finished]
            )
        return self._closing_events(history, attempts, has_usage)

    async def _resume_choices(self, choices: list[DeliveredChoice]) -> list[ChatAttempt]:
        tasks = [asyncio.create_task(self._resume_choice(choice)) for choice in choices]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            # No task may write once the relay has moved on to another worker.
            await asyncio.gather(*tasks, return_exceptions=True)

    def _closing_events(self, history: ChatHistory, attempts: list[ChatAttempt], has_usage: bool) -> list[Event]:
        events = [
            choice.history.head | {"choices": [choice.finish]}
            for attempt in attempts
            for choice in attempt.choices
            if not choice.history.is_finished
        ]
        head = history.choices[0].head
        if attempts:
            extra_events = attempts[0].extra_events[history.extra_events :]
            events += [event if event.get("choices") else event | head for event in extra_events]
        if has_usage:
            usages = [attempt.usage for attempt in attempts if attempt.usage]
            if len(usages) < len(attempts):
                raise CannotResumeError("the worker that resumed it reported no usage")
            events.append(head | {"choices": [], "usage": total_usage(usages)})
        return events

    async def _resume_choice(self, choice: DeliveredChoice) -> ChatAttempt:
        request = self._request_of(choice)
        earlier = EarlierAttempts(self.progress.replay_starts.get(choice.index, 0), self.progress.has_routers_seed)
        steps = chat_plan.steps(self.request, choice, self.worker.facts, self.settings, earlier)
        #: the reasoning that left no event, because it was empty
        unseen: list[Piece] = []
        failure: CannotResumeError | None = None
        while steps:
            step, attempt = steps.pop(0), None
            try:
                attempt, send, why_approximate = await self._prepare(request, choice, step, unseen)
                stop = _end_at_limit_or_stop(self._stops(), attempt.prefix, choice.pieces[: step.kept])
                await self._run(attempt, send)
            except CannotResumeError as error:
                if choice.is_finished and isinstance(error, ReplayDivergedError) and attempt and attempt.usage:
                    # Only the usage is missing, which is not worth a replay.
                    self.mark(_USAGE_ESTIMATED)
                    attempt.usage["completion_tokens"] = max(attempt.usage["completion_tokens"], len(choice.pieces))
                    return attempt
                if isinstance(error, WorkerRefusedError) and error.is_busy:
                    raise
                if attempt and attempt.has_written:
                    steps = _steps_after_output(steps, choice, error)
                elif isinstance(error, StillReasoningError) and not (unseen or choice.reasoning_pieces):
                    unseen.append(Piece(REASONING, ""))
                    steps.insert(0, step)
                failure = failure if failure and isinstance(error, NotApplicableError) else error
                request.pop("rid", None)  # the worker may not have aborted the last attempt yet
                continue
            await self._end_choice(request, attempt, stop)
            self.mark(why_approximate)
            return attempt
        assert failure is not None
        raise failure

    async def _end_choice(self, request: dict[str, Any], attempt: ChatAttempt, stop: str | None) -> None:
        """Add what the worker cannot know of the choice's end. ``stop``: one that the delivered text has matched."""
        (resumed,) = attempt.choices
        finish = resumed.finish or {}
        if stop is not None:
            finish.update(finish_reason="stop", matched_stop=stop)
        if text := await unclosed_reasoning.missing_content(
            self.worker, request, resumed.history, attempt.prefix, finish
        ):
            attempt.write_content(text)

    def _request_of(self, choice: DeliveredChoice) -> dict[str, Any]:
        """The request for one choice alone."""
        request = dict(self.request)
        if request.pop("n", 1) != 1:
            request.pop("rid", None)
            if request.get("seed") is not None:
                request["seed"] = sampling.seed_of_sample(int(request["seed"]), choice.index, self.worker.facts)
        return request | {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}

    async def _prepare(
        self, request: dict[str, Any], choice: DeliveredChoice, step: Step, unseen: list[Piece]
    ) -> tuple[ChatAttempt, Send, str]:
        """The attempt of ``step``, how to send it, and why its result is approximate. Raises CannotResumeError."""
        worker, settings = self.worker, self.settings
        pieces = unseen + choice.pieces[: step.kept] if step.kept else []
        pinned: dict[str, Any] = {}
        if step.is_pinned:
            pinned = _pinned_fields(request, choice)
            if pieces or step.route is Route.GENERATE:
                pieces.append(Piece(CONTENT, ""))  # the reasoning has ended
        send: Send
        if step.route is Route.GENERATE:
            if (output := await format_probe.format_for(worker, request, settings)) is None:
                raise NotApplicableError("its worker does not reveal how the model marks reasoning and tool calls")
            raw = RawChat(worker, request | pinned, output, pieces, choice.call_ids)
            prefix, send, why = await raw.prefix(), raw.run, raw_chat.why_approximate(request, worker)
        else:
            prefix, send = await self._chat_prefix(request, pieces, pinned), partial(worker.stream, CHAT_PATH)
            why = chat_prompt.WHY_APPROXIMATE if step.kept else _PINNED if pinned else ""
        why = all_reasons(why, prefix.inexact)
        pinned_call = len(calls_of(choice.pieces)) - 1 if "tools" in pinned else None
        resumed = ResumedChoice(choice, step.kept, pinned_call, chat_request.value_schema(request) is not None)
        return self._attempt(prefix, [resumed], step.kept, why), send, why

    async def _chat_prefix(self, request: dict[str, Any], pieces: Sequence[Piece], pinned: Event) -> ChatPrefix:
        worker, markers, prefix = self.worker, self.settings.reasoning_markers, ChatPrefix(dict(request))
        if pieces:
            output = await format_probe.format_for(worker, request, self.settings) if markers else None
            prefix = await chat_prompt.continuation(worker, request, pieces, markers, output)
        elif pinned and await chat_prompt.takes_input_ids(worker, request):
            # Otherwise the chat template would show the pinned schema to the model.
            prefix.body["input_ids"] = request.get("input_ids") or await worker_text.tokenize_chat(worker, request)
        prefix.body.update(pinned)
        return prefix

    def _attempt(self, prefix: ChatPrefix, choices: Sequence[ResumedChoice], kept: int, why: str) -> ChatAttempt:
        def write(event: Event) -> None:
            self.mark(why)
            (new,) = event["choices"]
            next(choice for choice in choices if choice.history.index == new["index"]).history.add(new)
            if self.write(event):
                self.progress.replay_starts[new["index"]] = kept

        return ChatAttempt(self.request, prefix, choices, write, self._stops())

    def _stops(self) -> sampling.Stops:
        return sampling.Stops(self.request, self.worker.facts)

    async def _run(self, attempt: ChatAttempt, send: Send) -> None:
        await send(attempt.prefix.body, attempt.take)
        if not attempt.is_complete:
            raise ConnectionResetError("the worker's response ended without a finish reason")
        returned = {name for event in attempt.extra_events for name in event.get("sglext") or ()}
        if attempt.prefix.tokens and returned & {"input_ids", "output_ids"}:
            raise CannotResumeError("a header asks for its token ids, which the delivered events did not contain")

    def mark(self, why: str) -> None:
        """A longer reason says more, such as that the rest is sampled with other parameters."""
        if len(why) > len(self.progress.approximate):
            self.mark_approximate(why)
            self.progress.approximate = why


def _steps_after_output(steps: list[Step], choice: DeliveredChoice, error: CannotResumeError) -> list[Step]:
    """A failed step has given the client more than ``steps`` expect, and only /generate continues from any place."""
    if not isinstance(error, StillReasoningError | InvalidCallError):
        return []
    return [Step(Route.GENERATE, len(choice.pieces)) for step in steps if _is_raw(step)]


def _is_raw(step: Step) -> bool:
    return step.route is Route.GENERATE and not step.is_pinned


def _pinned_fields(request: dict[str, Any], choice: DeliveredChoice) -> Event:
    """The fields that make a worker repeat the last tool call, or else the content. Raises NotApplicableError."""
    if calls := calls_of(choice.pieces):
        call = calls[-1]
        functions = (tool["function"] for tool in chat_request.tools(request))
        function: Event = next((each for each in functions if each["name"] == call.name), {})
        schema = pinned_schema.pin(function.get("parameters") or {"type": "object"}, call.arguments)
        if schema is None and not function.get("strict"):  # then no grammar has held the model to the schema
            schema = pinned_schema.pin({}, call.arguments)
        if function and schema:
            return {
                "tools": [{"type": "function", "function": function | {"parameters": schema, "strict": True}}],
                "tool_choice": {"type": "function", "function": {"name": call.name}},
                "parallel_tool_calls": False,
            }
    else:
        content = "".join(piece.text for piece in choice.pieces if piece.kind == CONTENT)
        if schema := pinned_schema.pin(chat_request.value_schema(request) or {}, content):
            return {"response_format": {"type": "json_schema", "json_schema": {"name": "pinned", "schema": schema}}}
    raise NotApplicableError("the part that was already sent does not fit its schema")


def _end_at_limit_or_stop(stops: sampling.Stops, prefix: ChatPrefix, pieces: Sequence[Piece]) -> str | None:
    """If the response has ended with ``pieces``, its request only counts the prompt. Returns the stop that matched."""
    if not pieces:
        return None
    text = prefix.text_for(stops)
    stop = stops.match(text, len(text) - len(pieces[-1].text)) if text or not stops.skips_reasoning else None
    if prefix.is_raw and stop is not None:
        prefix.body["sampling_params"].update(max_new_tokens=0, min_new_tokens=0)
    elif stop is not None or prefix.body.get("max_completion_tokens") == 0:
        # SGLang 0.5 takes a ``max_completion_tokens`` of 0 for no limit.
        prefix.body.update(max_tokens=0, max_completion_tokens=None, min_tokens=0)
    return stop
