"""Turns an external worker's events into what the frontend expects: each token once, and text that is never
retracted."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.core.request_fields import GRAMMARS
from sglang_kevlar.router.shared import text
from sglang_kevlar.router.token_mode.resume.continuation import Segment
from sglang_kevlar.router.token_mode.resume.events import Beam, Event, Meta, TextEvent
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.upstream.adapter import detokenizer_api
from sglang_kevlar.worker.messages import resume_of

#: The logprob lists in ``meta_info``, without the prefixes "output_" and "input_".
LOGPROBS = ("token_logprobs", "top_logprobs", "token_ids_logprobs")


class DivergedError(Exception):
    """A replay from the start produced tokens that differ from the existing ones."""


@dataclass(frozen=True)
class Row:
    """The new output of one request."""

    rid: str
    text: str
    tokens: array[int]
    #: The response's total token count so far.
    count: int
    reasoning_tokens: int
    #: How many of those tokens precede this segment.
    offset: int
    meta: Meta
    reason: dict[str, Any] | None
    #: Logprobs of the new tokens, and in the first row of the prompt too, under their names in ``meta_info``.
    logprobs: dict[str, list[Any]] = field(default_factory=dict)
    beams: list[Beam] | None = None


class WorkerResponse:
    """The state of one response during one attempt on an external worker."""

    def __init__(self, message: TokenizedGenerateReqInput, model: Model) -> None:
        self.message = message
        self._model = model
        resume = resume_of(message)
        #: All output tokens, starting with those that the client already has.
        self.tokens: array[int] = array("q") if resume is None else resume.output_ids[:]
        self._logprobs_wanted = bool(message.return_logprob)
        self._input_logprobs_sent = bool(resume is not None and resume.input_logprobs_sent)
        #: How many of the tokens the frontend has.
        self._delivered = len(self.tokens)
        #: The offset in the response that the current segment has reached.
        self._offset = 0
        self._segment = Segment({})
        #: Text not yet passed to the frontend, and the number of characters already passed in this attempt.
        self._text = ""
        self._characters = 0
        self._local_decoder: text.ResumedDecoder | None = None
        #: Whether the text of the last event came from that decoder.
        self._has_decoded = False
        #: How many of this attempt's characters the worker will send again.
        self._repeated_characters = 0
        self._logprobs: dict[str, list[Any]] = {}
        params = message.sampling_params
        #: The prefill worker's ``meta_info``, with PD disaggregation.
        self.prefill_meta: Meta | None = None
        self._constrained = any(getattr(params, name) for name in GRAMMARS)
        #: Not a method: the decoders that keep it would form a reference cycle with this object.
        self._decode: Callable[[Sequence[int]], str] = lambda ids: model.decode(ids, not params.skip_special_tokens)
        self._stop_regexes = text.StopRegexes(params, self._decode)
        #: Whether this is a text-only stream, whose events carry nothing but tokens and text.
        self._is_text_only = message.stream and not self._logprobs_wanted and not params.stop_regex_strs
        #: Whether the fast path applies: the stream is text-only, and nothing is buffered here.
        self._fast_path = False
        self._context = model.clamped((message.input_ids or ())[-text.CONTEXT_TOKENS :])

    def begin(self, segment: Segment) -> None:
        """Start a new segment."""
        self._segment, self._offset, self._local_decoder, self._fast_path = segment, segment.offset, None, False
        existing = ""
        if segment.offset:
            tokens = [*self._context, *self.tokens[: segment.offset]]
            end = text.complete(tokens, self._decode)
            existing = self._decode(tokens[:end])[len(self._decode(self._context)) :]
            if text.may_end_mid_character(tokens, self._decode):
                self._local_decoder = text.ResumedDecoder(tokens, end, self._decode)
        self._text, self._repeated_characters = existing[self._characters :], max(0, self._characters - len(existing))

    @property
    def segment_tokens(self) -> int:
        """How many tokens the worker has sent for the current segment."""
        return self._offset - self._segment.offset

    @property
    def lacks_input_logprobs(self) -> bool:
        return self._logprobs_wanted and not self._input_logprobs_sent

    def give(self, event: Event | TextEvent, sink: FastPathWriter) -> bool:
        """Fast path: write the event straight to the client if it only adds the next tokens. Returns whether it did."""
        tokens, new = self.tokens, event.output_ids
        if (
            not self._fast_path
            or event.meta_info.finish_reason is not None
            or (not self._model.whole.issuperset(new) and self._model.may_end_mid_character(new))
            or not sink.write(event.text, new, len(tokens))
        ):
            return False
        tokens.extend(new)
        self._offset = self._delivered = len(tokens)
        self._characters += len(event.text)
        return True

    def read(self, event: Event) -> Row | None:
        """The event's new output, or None if it has none or must be held back. Raises DivergedError.

        A response that no other worker could resume is returned in one piece, so it can restart until it is complete.
        """
        self._fast_path = False
        meta, ids = event.meta_info, event.output_ids
        known = self.tokens[self._offset : self._offset + len(ids)]
        if known and known != array("q", ids[: len(known)]):
            raise DivergedError
        self.tokens.extend(ids[len(known) :])
        self._offset += len(ids)
        reason = meta.finish_reason
        if reason is not None and reason.get("type") == "length":
            reason = self._with_absolute_positions(reason) if self._segment.last else None
        if reason is not None and self._offset < len(self.tokens):
            raise DivergedError  # the replay ended before it reproduced all existing tokens
        new = len(ids) - len(known)
        segment = self._segment
        if new and (match := self._stop_regexes.match(self.tokens, new, segment.offset, segment.stops_start)):
            return self._stopped(meta, *match)
        self._text += self._text_of(event, reason)
        if reason is not None and not event.beams:
            is_pattern = reason.get("matched") in (self.message.sampling_params.stop_regex_strs or ())
            reason = self._end_at_match(reason) if is_pattern or self._has_decoded else reason
        if self._logprobs_wanted:
            self._add_logprobs(meta, new)
        fresh = self.tokens[self._delivered :]
        if reason is None and (not fresh or not self.message.stream or self._holds_back(fresh)):
            return None
        return self._row(meta, reason, event.beams)

    def _with_absolute_positions(self, reason: dict[str, Any]) -> dict[str, Any]:
        """This segment's finish reason "length", with positions that count from the response's first token."""
        whole, params = {**reason, "length": self._offset}, self.message.sampling_params
        if "ignored_stop" in reason and params.ignore_eos and self._segment.offset:
            stops = self._model.ends.union(params.stop_token_ids or ())
            positions = ({"position": at} for at, token in enumerate(self.tokens, 1) if token in stops)
            whole["ignored_stop"] = next(positions, None)
        return whole

    def _text_of(self, event: Event, reason: dict[str, Any] | None) -> str:
        """The event's new text. It is decoded here from an event that ends inside a character until one that does not.

        In that case SGLang sends part of the text, retracts it internally, and then sends it again.
        """
        ids, decoder = event.output_ids, self._local_decoder
        if decoder is None and self._model.may_end_mid_character(ids):
            tokens = [*self._context, *self.tokens[: self._offset]]
            if text.complete(tokens, self._decode) < len(tokens):
                decoder = self._local_decoder = text.ResumedDecoder(
                    tokens[: -len(ids)], len(tokens) - len(ids), self._decode
                )
        self._has_decoded = decoder is not None
        if decoder is None:
            return event.text
        new = decoder.add(ids, reason, self.message.sampling_params.no_stop_trim)
        if event.text and decoder.is_over:  # until the worker sends text, it still decodes from inside the character
            self._local_decoder = None
        return new

    def _stopped(self, meta: Meta, end: int, pattern: str) -> Row:
        """The final row of a response whose ``stop_regex`` matches across a segment boundary."""
        excess = len(self.tokens) - end
        del self.tokens[end:]
        if self._logprobs_wanted:
            self._add_logprobs(meta, end - self._delivered + excess)
            for entries in self._logprobs.values():
                del entries[len(entries) - excess :]
        self._text, self._repeated_characters = self._text_until(end)[self._characters :], 0
        return self._row(meta, self._end_at_match({"type": "stop", "matched": pattern}))

    def _text_until(self, end: int) -> str:
        return self._decode([*self._context, *self.tokens[:end]])[len(self._decode(self._context)) :]

    def _end_at_match(self, reason: dict[str, Any]) -> dict[str, Any]:
        """End the text with the match that the last token completes. Returns a reason that has the frontend trim it.

        The match of a pattern may begin in earlier text, which a worker's stream cannot take back.
        """
        matched = reason.get("matched")
        if not (detokenizer_api.TRIMS_MATCHES and isinstance(matched, str)):
            return reason
        whole, before = self._text_until(len(self.tokens)), self._text_until(len(self.tokens) - 1)
        is_pattern = matched not in (self.message.sampling_params.stop_strs or ())
        span = text.stop_span(whole, len(before.rstrip(text.REPLACEMENT_CHARACTER)), matched, is_pattern)
        if not span:  # the match has special tokens, which the text lacks
            return reason
        start, end = span
        self._text, self._repeated_characters = whole[self._characters : end], 0
        return detokenizer_api.with_untrimmed_match(reason, whole[start:end])

    def _row(self, meta: Meta, reason: dict[str, Any] | None, beams: list[Beam] | None = None) -> Row:
        fresh = self.tokens[self._delivered :]
        self._text, self._repeated_characters = self._text[self._repeated_characters :], 0
        self._delivered = len(self.tokens)
        row = Row(
            self.message.rid,
            self._text,
            fresh,
            self._delivered,
            self._segment.reasoning_tokens + meta.reasoning_tokens,
            self._segment.offset,
            meta,
            reason,
            self._logprobs,
            beams,
        )
        self._characters += len(self._text)
        self._text, self._logprobs = "", {}
        self._fast_path = self._is_text_only and self._offset == self._delivered and self._local_decoder is None
        return row

    def _holds_back(self, fresh: Sequence[int]) -> bool:
        """Whether to hold back tokens that end inside a character, where a grammar could not resume."""
        decoder = self._local_decoder
        return (
            self._constrained
            and decoder is not None
            and decoder.ends_mid_character
            and len(fresh) < text.MAX_TOKENS_PER_CHARACTER
        )

    def _add_logprobs(self, meta: Meta, new: int) -> None:
        if not self.tokens:
            new = 1  # A response without tokens has the logprobs of the first position, which scoring uses.
        for name in LOGPROBS:
            of_output = getattr(meta, f"output_{name}") or []
            self._logprobs.setdefault(f"output_{name}", []).extend(of_output[-new:] if new else [])
            if not self._input_logprobs_sent:
                self._logprobs[f"input_{name}"] = getattr(self.prefill_meta or meta, f"input_{name}") or []
        self._input_logprobs_sent = True
