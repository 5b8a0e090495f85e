"""Turns the events of a request that resumes a chat into the events that the client still lacks."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from sglang_kevlar.router.relay.resume import chat_request, sse
from sglang_kevlar.router.relay.resume.chat_history import (
    CONTENT,
    REASONING,
    DeliveredChoice,
    Piece,
    has_unknown_fields,
    logprobs_of,
    pieces_of,
)
from sglang_kevlar.router.relay.resume.chat_prompt import ChatPrefix
from sglang_kevlar.router.relay.resume.partial_json import JsonReplayFilter
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError, ReplayFilter
from sglang_kevlar.router.relay.resume.sampling import Stops
from sglang_kevlar.router.relay.resume.stream import CannotResumeError
from sglang_kevlar.router.relay.resume.usage import reasoning_count, wants_continuous_usage, with_counts
from sglang_kevlar.router.shared.text import REGEX_WINDOW_CHARACTERS

Event = dict[str, Any]


class StillReasoningError(CannotResumeError):
    def __init__(self) -> None:
        super().__init__("the worker's reasoning parser takes the continued content for reasoning")


class ResumedChoice:
    """One choice, of which the first ``kept`` pieces are in the prompt. The later pieces must be generated again."""

    def __init__(
        self, delivered: DeliveredChoice, kept: int, pinned_call: int | None = None, is_json: bool = False
    ) -> None:
        """``pinned_call``: the client's index of the only tool call that the worker generates, if it is pinned.
        ``is_json``: whether the content is JSON, so that a replay may write the same value in another way."""
        self.history = delivered
        self._pinned_call = pinned_call
        #: the choice of the event with the finish reason, once the worker has sent it
        self.finish: Event | None = None
        self._in_calls = False
        texts: defaultdict[tuple[str, int | None], list[str]] = defaultdict(list)
        for piece in delivered.pieces[kept:]:
            if not self._is_separator(piece) and (piece.call is None or piece.call >= (pinned_call or 0)):
                texts[piece.kind, piece.call].append(piece.text)
        json_kinds = ("arguments", CONTENT) if is_json else ("arguments",)
        self._filters: dict[tuple[str, int | None], ReplayFilter[str] | JsonReplayFilter] = {
            key: (JsonReplayFilter if key[0] in json_kinds else ReplayFilter)("".join(parts))
            for key, parts in texts.items()
        }
        self._logprob_tokens = deque(delivered.logprob_tokens_after(kept))

    @property
    def has_caught_up(self) -> bool:
        return all(one.has_caught_up for one in self._filters.values())

    def _is_separator(self, piece: Piece) -> bool:
        """Whether a tool call parser sends the whitespace between calls depends on how tokens fall into events."""
        self._in_calls |= piece.call is not None
        return self._in_calls and piece.kind == CONTENT and piece.text.isspace()

    def _new_text(self, piece: Piece) -> str:
        if self._is_separator(piece):
            return piece.text if self.has_caught_up and not self.history.is_finished else ""
        known = self._filters.get((piece.kind, piece.call))
        text = known.new_part(piece.text) if known else piece.text
        if text and (self.history.is_finished or not self.has_caught_up):
            raise ReplayDivergedError
        return text

    def _new_call(self, call: Event) -> Event | None:
        if self._pinned_call:
            call = call | {"index": (call.get("index") or 0) + self._pinned_call}
        new = {piece.kind: self._new_text(piece) for piece in pieces_of({"tool_calls": [call]})}
        if not any(new.values()):
            return None
        if ("name", call.get("index") or 0) not in self._filters:
            return call
        if new.get("name"):
            raise ReplayDivergedError
        # The client has the call's id and name.
        return call | {"id": None, "function": {"name": None, "arguments": new["arguments"]}}

    def end_with_pinned_call(self, choice: Event) -> bool:
        """End ``choice`` where another call follows the pinned one, which under that schema could only repeat it.

        Complete arguments alone say nothing: at the token limit, a parser closes those that were cut short.
        """
        calls = (choice.get("delta") or {}).get("tool_calls") or ()
        if self._pinned_call is None or not any(call.get("index") for call in calls):
            return False
        choice["delta"]["tool_calls"] = [call for call in calls if not call.get("index")]
        choice["finish_reason"] = "tool_calls"
        return True

    def _new_logprobs(self, entries: list[Event], is_new: bool) -> list[Event]:
        """``is_new``: whether the event is beyond the delivered text."""
        known, skipped = self._logprob_tokens, 0
        while skipped < len(entries) and known and entries[skipped]["token"] == known[0]:
            known.popleft()
            skipped += 1
        if not is_new or skipped == len(entries):
            return []
        known.clear()
        return entries[skipped:]

    def new_part(self, choice: Event) -> Event | None:
        """What the client lacks of an event's choice, except for the finish reason. Raises ReplayDivergedError."""
        whole = choice.get("delta") or {}
        had_text, delta = any(pieces_of(whole)), self._new_delta(whole)
        has_text = any(pieces_of(delta))
        is_new = has_text or (self.has_caught_up and (not had_text or not self._logprob_tokens))
        logprobs = self._new_logprobs(logprobs_of(choice), is_new and not self.history.is_finished)
        choice = choice | {"index": self.history.index}
        if choice.get("finish_reason") is not None:
            self._finish(choice)
            choice = choice | {"finish_reason": None} | ({"matched_stop": None} if "matched_stop" in choice else {})
        elif not had_text and has_unknown_fields(choice):
            if self.history.has_unknown_fields:
                raise CannotResumeError("its events have fields that this router cannot compare")
            has_text = True
        if not (has_text or logprobs or delta.get("role")):
            return None
        return choice | {"delta": delta, "logprobs": choice["logprobs"] | {"content": logprobs} if logprobs else None}

    def _new_delta(self, whole: Event) -> Event:
        delta = dict(whole)
        for kind in (REASONING, CONTENT):
            if delta.get(kind):
                delta[kind] = self._new_text(Piece(kind, delta[kind])) or None
        if delta.get("tool_calls"):
            delta["tool_calls"] = list(filter(None, map(self._new_call, delta["tool_calls"]))) or None
        if self.history.has_started and delta.get("role"):
            delta["role"] = None
        return delta

    def _finish(self, choice: Event) -> None:
        # The worker that resumes a chat does not repeat its reasoning.
        has_only_repeat_left = self.history.repeats_reasoning and self._filters.keys() == {(CONTENT, None)}
        if not (self.has_caught_up or has_only_repeat_left) and choice["finish_reason"] != "abort":
            raise ReplayDivergedError
        # After a tool call the Rust server may send a second finish reason.
        self.finish = self.finish or choice | {"delta": {REASONING: None}, "logprobs": None}


class ChatAttempt:
    """One request to a worker, for one choice or, in a replay, for all of them."""

    def __init__(
        self,
        request: Mapping[str, Any],
        prefix: ChatPrefix,
        choices: Sequence[ResumedChoice],
        write: Callable[[Event], None],
        stops: Stops,
    ) -> None:
        """``request`` is the client's. ``choices`` are in the order of their indexes in the worker's response."""
        self.prefix = prefix
        self.choices = choices
        #: the latest usage, as the whole response would count it
        self.usage: Event | None = None
        #: the events after the finish reasons, other than usage
        self.extra_events: list[Event] = []
        self.has_written = False
        self.is_complete = False
        self._write = write
        self._has_value_grammar = chat_request.has_value_grammar(request)
        self._has_grammar = chat_request.has_grammar(request)
        self._wants_continuous_usage = wants_continuous_usage(request)
        self._is_checked = not prefix.tokens or prefix.is_raw
        #: whether the response is past its reasoning, of which the worker's parser has not seen the start marker
        self._is_after_reasoning = prefix.last_kind == CONTENT and prefix.reasoning_tokens is not None
        self._stops = stops
        #: the text around the end of the prompt, while a stop string or pattern may still span that end
        self._stop_window = prefix.text_for(stops)[-REGEX_WINDOW_CHARACTERS:] if stops else ""

    def take(self, events: bytes) -> bool:
        """See `Worker.stream`. Raises CannotResumeError."""
        for event in sse.decode(events):
            if event is None:
                self.is_complete = all(choice.finish for choice in self.choices)
            elif "error" in event:
                raise CannotResumeError("the worker that resumed it sent an error event")
            elif self._take_event(event):
                self.is_complete = True
                return True
        return False

    def _take_event(self, event: Event) -> bool:
        """Returns whether the response ends here, at a stop that the worker cannot see."""
        if usage := event.get("usage"):
            self.usage = whole_usage(usage, self.prefix)
            event["usage"] = self.usage
            if not self._wants_continuous_usage:
                del event["usage"]
        if not event.get("choices") and not usage:
            self.extra_events.append(event)
        for choice in event.get("choices") or ():
            resumed = self.choices[choice["index"]]
            head = resumed.history.head
            if resumed.finish and has_unknown_fields(choice):  # such as hidden states
                self.extra_events.append(event | head)
                continue
            if not self._is_checked and (piece := next(pieces_of(choice.get("delta") or {}), None)):
                self._check_state(piece, usage)
            self._check_reasoning(choice.get("delta") or {})
            if choice.get("usage"):
                choice["usage"] = whole_usage(choice["usage"], self.prefix)
            has_stopped = self._stop(choice) or resumed.end_with_pinned_call(choice)
            if new := resumed.new_part(choice):
                self.has_written = True
                self._write(event | head | {"choices": [new]})
            if has_stopped:
                return True
        return False

    def write_content(self, text: str) -> None:
        """Add ``text``, which stands for no tokens, to the only choice."""
        history = self.choices[0].history
        choice = {"index": history.index, "delta": {CONTENT: text}, "logprobs": None, "finish_reason": None}
        usage = {"usage": self.usage} if self._wants_continuous_usage else {}
        self._write(history.head | {"choices": [choice]} | usage)

    def _check_state(self, first: Piece, usage: Event | None) -> None:
        """Check that the worker's parser and grammar are in the state in which the delivered text has left them."""
        self._is_checked = True
        if first.kind == REASONING and self.prefix.last_kind == CONTENT:
            raise StillReasoningError
        # A worker counts reasoning tokens exactly while its grammar waits for the end marker. The Rust server has no
        # continuous usage for requests with tools.
        waits = bool(usage.get("reasoning_tokens")) if usage else None
        if self.prefix.reasoning_tokens is not None:
            is_misplaced = self._has_grammar and waits is not False
        else:
            is_misplaced = self._has_value_grammar and not waits
        if is_misplaced:
            raise CannotResumeError("the worker would not apply its grammar at the right position")

    def _check_reasoning(self, delta: Event) -> None:
        """A parser that has not seen the start marker yet would take a literal one in the content for it."""
        if self._is_after_reasoning and delta.get(REASONING) and not self.prefix.is_raw:
            raise StillReasoningError
        self._is_after_reasoning |= self.prefix.last_kind == REASONING and bool(delta.get(CONTENT))

    def _stop(self, choice: Event) -> bool:
        """End ``choice`` at a stop string or pattern that begins in the prompt. Returns whether there is one."""
        if not self._stop_window:
            return False
        for kind in (CONTENT,) if self._stops.skips_reasoning else (REASONING, CONTENT):
            before = self._stop_window
            self._stop_window += choice["delta"].get(kind) or ""
            if (matched := self._stops.match(self._stop_window, len(before))) is not None:
                choice["delta"][kind] = self._stops.trim(self._stop_window, matched, len(before))[len(before) :]
                choice.update(finish_reason="stop", matched_stop=matched)
                return True
        if len(self._stop_window) > 2 * REGEX_WINDOW_CHARACTERS:
            self._stop_window = ""
        return False


def whole_usage(usage: Event, prefix: ChatPrefix) -> Event:
    """``usage`` with the tokens of ``prefix`` moved from the prompt to the completion."""
    if not prefix.tokens:
        return usage
    reasoning = prefix.reasoning_tokens
    if reasoning is None:
        # SGLang 0.5 counts one reasoning token in an empty response.
        reasoning = min(reasoning_count(usage), usage["completion_tokens"])
        is_uncounted = prefix.may_be_uncounted and usage["completion_tokens"] > 0
        is_reasoning = reasoning or (prefix.last_kind == REASONING and not is_uncounted)
        reasoning += prefix.completion_tokens if is_reasoning else 0
    prompt = usage["prompt_tokens"] - prefix.tokens
    completion = usage["completion_tokens"] + prefix.completion_tokens
    whole = _with_reasoning_counts(usage, prompt, completion, min(reasoning, completion))
    if (details := usage.get("prompt_tokens_details") or {}).get("cached_tokens"):
        whole["prompt_tokens_details"] = details | {"cached_tokens": min(details["cached_tokens"], prompt)}
    return whole


def total_usage(usages: Sequence[Event]) -> Event:
    """The usage of a response whose choices were requested one by one."""
    completion = sum(usage["completion_tokens"] for usage in usages)
    return _with_reasoning_counts(usages[0], usages[0]["prompt_tokens"], completion, sum(map(reasoning_count, usages)))


def _with_reasoning_counts(usage: Event, prompt: int, completion: int, reasoning: int) -> Event:
    usage = with_counts(usage, prompt, completion)
    if "reasoning_tokens" in usage:
        usage["reasoning_tokens"] = reasoning
    if details := usage.get("completion_tokens_details"):
        usage["completion_tokens_details"] = details | {"reasoning_tokens": reasoning}
    return usage
