"""Generates the rest of one choice from its token ids, in one or more segments: requests to the same worker.

A worker's text and stop strings are right only if its prompt ends at a clean boundary: after a whole character, and not
within what may become a stop string. Elsewhere a bridge, a segment of a few tokens, leads to such a boundary. The
router has no tokenizer, so the worker's ``/v1/detokenize`` gives the text of a bridge.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

from sglang_kevlar.router.relay.resume import sampling, sse
from sglang_kevlar.router.relay.resume.choice import Choice, Json, Output
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError
from sglang_kevlar.router.relay.resume.segment import NeedsReplayError, Segment
from sglang_kevlar.router.relay.resume.stream import (
    CannotResumeError,
    Client,
    ResumeSettings,
    Worker,
    WorkerRefusedError,
)
from sglang_kevlar.router.shared.carry_over import History, carry_over, inexact_fields, thinking_budget
from sglang_kevlar.router.shared.text import CONTEXT_TOKENS, REPLACEMENT_CHARACTER, StopRegexes

#: The lengths of successive bridges. A fixed length could miss every boundary in a run of equally long characters.
_BRIDGE_TOKENS = (1, 2, 3, 5, 7)
#: A worker notices the end of reasoning only if it generates the whole marker, which has at most this many tokens.
_MARKER_TOKENS = 8


def events_of_success(events: bytes) -> list[Json]:
    """The JSON events of a resuming worker. Raises CannotResumeError for an error event."""
    found = [event for event in sse.decode(events) if event is not None]
    if any("error" in event for event in found):
        raise CannotResumeError("the next worker sent an error event")
    return found


class Continuation:
    """Finishes one choice on one worker. All state that outlives the worker is in the choice."""

    def __init__(self, choice: Choice, worker: Worker, client: Client, settings: ResumeSettings) -> None:
        self._choice, self._worker, self._client, self._settings = choice, worker, client, settings
        self._is_repeatable = sampling.is_repeatable(choice.params, worker.facts, choice.seed_field)
        self._bridge_tokens = itertools.cycle(_BRIDGE_TOKENS)
        self._must_replay = False
        self._echo_length = 0
        #: A number of tokens, and their text. Only later tokens are decoded.
        self._anchor = 0, ""

    @property
    def _stops(self) -> sampling.Stops:
        return self._choice.active_stops

    @property
    def _delivered_text(self) -> str:
        return self._choice.text[self._echo_length :]

    async def run(self) -> None:
        choice = self._choice
        choice.redirects = self._client.redirects
        if choice.has_started:
            self._echo_length = await choice.echo_length(self._worker)
        while not choice.is_finished:
            offset = self._next_offset()
            try:
                await self._run_segment(offset)
            except NeedsReplayError:
                if not offset:
                    raise
                self._must_replay = True
            except ReplayDivergedError:
                choice.has_diverged = True
                if choice.unconfirmed_tokens:  # the client has their ids, so the choice continues after them
                    choice.unconfirmed_tokens = None
                if self._next_offset() <= offset:
                    raise

    def _next_offset(self) -> int:
        """The token at which the next segment begins. Delivered tokens from there on are replayed and compared."""
        choice, exact_only = self._choice, self._settings.exact_only
        may_replay = exact_only or (self._is_repeatable and not choice.has_diverged)
        facts, fields = self._worker.facts, {**choice.other_fields, **choice.params}
        is_inexact = choice.traits.inexact_parameter or inexact_fields(fields, facts, self._is_reasoning)
        if self._must_replay or (is_inexact and may_replay):
            return 0
        offset = choice.confirmed_tokens
        if (limit := choice.params.get(choice.max_tokens_field)) is not None:
            offset = min(offset, int(limit) - 1)  # only a worker's event says why the choice has finished
        if choice.prompt_tokens is not None and (longest := facts.info.get("max_req_input_len")):
            offset = min(offset, longest - choice.prompt_tokens)  # a prompt must end six tokens before the context
        if self._is_reasoning:
            budget = thinking_budget(fields, facts)
            if may_replay or choice.traits.has_grammar:
                offset -= _MARKER_TOKENS
            elif budget is not None and offset <= budget + _MARKER_TOKENS and not choice.has_diverged:
                offset = min(offset, budget)  # later tokens are the end marker, which the next worker forces again
        elif choice.traits.has_grammar:
            offset = min(offset, choice.reasoning_tokens or 0)
        return max(0, offset)

    @property
    def _is_reasoning(self) -> bool:
        """Whether all tokens so far are reasoning. The last of them may be its end marker."""
        return self._choice.is_reasoning_at(len(self._choice.tokens))

    async def _run_segment(self, offset: int) -> None:
        choice, params = self._choice, dict(self._choice.params)
        prompt, text, length, is_clean = choice.prompt, "", None, True
        if offset:
            prompt_ids, tokens = await self._prompt_ids(), choice.tokens[:offset]
            prompt = prompt_ids + tokens
            text, is_clean = await self._boundary(tokens)
            if choice.unconfirmed_tokens is None and await self._may_have_ended(text):
                raise NeedsReplayError
            rest = carry_over(
                params,
                History(prompt_ids, tokens, choice.is_reasoning_at(offset)),
                self._worker.facts,
                choice.other_fields,
                unlisted=choice.traits.unlisted_parameter,
                can_refresh=not choice.traits.has_grammar,
            )
            params, length = rest.params, rest.refresh_after
            self._mark_if_approximate(offset, rest.why_approximate)
            if not is_clean:
                length = next(self._bridge_tokens)
            if length and len(prompt_ids) + len(choice.tokens) + length >= self._worker.facts.limits.max_req_len:
                length = None  # the worker's context ends first
        is_last = length is None or not self._shorten(params, len(choice.tokens) - offset + length)
        segment = Segment(choice, offset, self._delivered_text, text, is_clean, is_last)
        read = choice.reader(self._worker.facts)

        def take(events: bytes) -> bool:
            for event in events_of_success(events):
                if (output := read(event)) is not None and (new := segment.add(output)) is not None:
                    self._deliver(new, offset)
            return segment.may_have_stopped

        await self._worker.stream(choice.path, choice.request(params, prompt, offset), take)
        if choice.is_finished:
            return
        if segment.held is None or not (segment.held.finish or segment.may_have_stopped):
            raise ConnectionResetError("the worker's stream ended without a finish reason")
        await self._settle(segment.held, offset, is_last)

    async def _may_have_ended(self, text: str) -> bool:
        """Whether the delivered tokens, with this ``text``, may include a stop. EOS is known only as a special
        token."""
        last, params = self._choice.tokens[-1], self._choice.params
        if self._stops.match(text, len(self._delivered_text)) is not None:
            return True
        is_stop_token = last in (params.get("stop_token_ids") or ()) or await self._decode([[last]], True) == [""]
        return is_stop_token and not params.get("ignore_eos")

    def _shorten(self, params: Json, length: int) -> bool:
        """Limit a segment to ``length`` tokens. Returns False if the choice ends by then anyway."""
        field = self._choice.max_tokens_field
        if params.get(field) is not None and params[field] <= length:
            return False
        params[field] = length
        if int(params.get(minimum := field.replace("max", "min")) or 0) > length:
            params[minimum] = length
        return True

    def _mark_if_approximate(self, offset: int, why: str) -> None:
        choice = self._choice
        if not why and self._is_reasoning and offset == choice.confirmed_tokens:
            why = "require_reasoning: an end marker at the failover is not counted"
        if why and not choice.approximate:
            self._client.mark_approximate(why)
            choice.approximate = why

    def _deliver(self, output: Output, offset: int) -> None:
        self._client.write(sse.encode(self._choice.deliver(output, offset)))

    async def _settle(self, held: Output, offset: int, is_last: bool) -> None:
        """Deliver tokens whose text and stops the worker could not get right, because they depend on its prompt."""
        finish, delivered = held.finish, self._delivered_text
        if finish is not None and finish.get("type") == "length" and not is_last:
            finish = None
        matched = None if finish is None else finish.get("matched")
        tokens = self._choice.tokens + held.tokens
        if stop := await self._first_stop(tokens):
            count, matched = stop
            held, tokens = held.tokens_between(0, count - len(self._choice.tokens)), tokens[:count]
            finish = {"type": "stop", "matched": matched}
        elif tokens[-1:] == [matched] and not self._choice.stops.keeps_match:
            tokens.pop()
        text = await self._text_of(tokens)
        if finish is None:
            text = text.rstrip(REPLACEMENT_CHARACTER)
            text = text[: len(text) - self._stops.partial_length(text)]
        elif isinstance(matched, str):
            text = self._choice.stops.trim(text, matched, len(delivered))
        if not _agree(text, delivered):
            raise NeedsReplayError
        self._deliver(replace(held, text=text[len(delivered) :], finish=finish), offset)

    async def _first_stop(self, tokens: list[int]) -> tuple[int, str] | None:
        """After how many of ``tokens`` a stop string or regex matches first, and which. Delivered tokens have none."""
        if not self._stops:
            return None
        delivered = len(self._choice.tokens)
        start = max(0, delivered - StopRegexes.MAX_TOKENS)
        ends = range(delivered, len(tokens) + 1)
        # Like SGLang, match on text with special tokens.
        before, *texts = await self._decode([tokens[start:end] for end in ends], skips_special=False)
        checked = len(before.rstrip(REPLACEMENT_CHARACTER))
        matches = ((end, self._stops.match(text, checked)) for end, text in zip(ends[1:], texts, strict=True))
        return next(((end, matched) for end, matched in matches if matched is not None), None)

    async def _boundary(self, tokens: list[int]) -> tuple[str, bool]:
        """The text of ``tokens``, and whether they end at a clean boundary."""
        (last,), text = await self._decode([tokens[-1:]]), await self._text_of(tokens)
        is_whole = REPLACEMENT_CHARACTER not in last and not text.endswith(REPLACEMENT_CHARACTER)
        if is_whole and len(tokens) == len(self._choice.tokens) and not _agree(text, self._delivered_text):
            # Some tokenizers clean up spaces, so text that was decoded in pieces differs from the whole.
            text = self._delivered_text
            self._anchor = len(tokens), text
        if not _agree(text.rstrip(REPLACEMENT_CHARACTER), self._delivered_text):
            raise NeedsReplayError
        return text, is_whole and not self._stops.partial_length(text)

    async def _text_of(self, tokens: list[int]) -> str:
        start, text = self._anchor if self._anchor[0] <= len(tokens) else (0, "")
        context = [*(await self._prompt_ids())[-CONTEXT_TOKENS:], *tokens[:start]][-CONTEXT_TOKENS:]
        before, after = await self._decode([context, context + tokens[start:]])
        return text + after[len(before) :]

    async def _decode(self, sequences: list[list[int]], skips_special: bool | None = None) -> list[str]:
        if skips_special is None:
            skips_special = self._choice.params.get("skip_special_tokens") is not False
        texts = await self._ask("/v1/detokenize", {"tokens": sequences, "skip_special_tokens": skips_special}, "text")
        if len(texts) != len(sequences):
            raise NeedsReplayError
        return texts

    async def _prompt_ids(self) -> list[int]:
        choice = self._choice
        if choice.prompt_ids is None:
            choice.prompt_ids = await self._ask("/v1/tokenize", {"prompt": choice.prompt}, "tokens")
        return choice.prompt_ids

    async def _ask(self, path: str, body: Json, field: str) -> list[Any]:
        try:
            response = await self._worker.ask(path, {"model": self._worker.facts.served_name, **body})
        except WorkerRefusedError as error:
            raise NeedsReplayError from error
        if not isinstance(response, dict) or not isinstance(value := response.get(field), list):
            raise NeedsReplayError
        return value


def _agree(one: str, other: str) -> bool:
    return one.startswith(other) or other.startswith(one)
