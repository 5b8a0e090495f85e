"""Makes of a server's events what the frontend expects of a worker group: each token once, and text that stays."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput

from sglang_kevlar.core.group_source import TokenSink
from sglang_kevlar.router.external import text
from sglang_kevlar.router.external.continuation import GRAMMARS, Segment
from sglang_kevlar.router.external.events import Beam, Event, Meta, TextEvent
from sglang_kevlar.router.external.model import Model
from sglang_kevlar.worker.messages import resume_of

#: the lists of log-probabilities in ``meta_info``, without "output_" and "input_"
LOGPROBS = ("token_logprobs", "top_logprobs", "token_ids_logprobs")
#: as many tokens of the prompt are decoded with the answer, as SGLang does: some decoders treat the first specially
_CONTEXT = 5


class DivergedError(Exception):
    """An answer that ran again from its start came to other tokens than those that are there."""


@dataclass(frozen=True)
class Row:
    """What is new of an answer."""

    rid: str
    text: str
    tokens: array[int]
    #: how many tokens the answer has by now
    count: int
    thought: int
    #: how many of them came before this part of it
    behind: int
    meta: Meta
    reason: dict[str, Any] | None
    #: log-probabilities of the new tokens, and of the prompt with the first ones, by the names in ``meta_info``
    logprobs: dict[str, list[Any]] = field(default_factory=dict)
    beams: list[Beam] | None = None


class WorkerResponse:
    """An answer while one server makes it."""

    def __init__(self, message: TokenizedGenerateReqInput, model: Model) -> None:
        self.message = message
        self._model = model
        resume = resume_of(message)
        #: all tokens that are there, first those that the client has
        self.tokens: array[int] = array("q") if resume is None else resume.output_ids[:]
        self._logprobs_wanted = bool(message.return_logprob)
        self._input_logprobs_sent = bool(resume is not None and resume.input_logprobs_sent)
        #: how many of the tokens the frontend has
        self._given = len(self.tokens)
        #: up to which token this part has come
        self._at = 0
        self._part = Segment({})
        #: text that the frontend has not got yet, and how many characters it has got of this attempt
        self._text = ""
        self._characters = 0
        self._decoded_here: text.RestOfText | None = None
        #: how many characters of this attempt will come again
        self._again = 0
        self._logprobs: dict[str, list[Any]] = {}
        params = message.sampling_params
        #: what another server says of the prompt, if it has computed that
        self.of_prompt: Meta | None = None
        self._constrained = any(getattr(params, name) for name in GRAMMARS)
        self._special = not params.skip_special_tokens
        self._stop_regexes = text.StopRegexes(params, self._decode)
        #: whether its events bring tokens and text alone
        self._is_plain = message.stream and not self._logprobs_wanted and not params.stop_regex_strs
        #: whether it is plain, and nothing of it waits here
        self._is_given = False
        self._context = model.clamped((message.input_ids or ())[-_CONTEXT:])

    def begin(self, part: Segment) -> None:
        """The events of another part follow."""
        self._part, self._at, self._decoded_here, self._is_given = part, part.behind, None, False
        there = ""
        if part.behind:
            tokens = [*self._context, *self.tokens[: part.behind]]
            end = text.complete(tokens, self._decode)
            there = self._decode(tokens[:end])[len(self._decode(self._context)) :]
            if text.may_end_within(tokens, self._decode):
                self._decoded_here = text.RestOfText(tokens, end, self._decode)
        self._text, self._again = there[self._characters :], max(0, self._characters - len(there))

    def _decode(self, tokens: Sequence[int]) -> str:
        return self._model.decode(tokens, self._special)

    @property
    def lacks_input_logprobs(self) -> bool:
        return self._logprobs_wanted and not self._input_logprobs_sent

    def give(self, event: Event | TextEvent, line: TokenSink) -> bool:
        """Give the client this event at once, if it brings what comes next and nothing else. Returns whether it did."""
        tokens, new = self.tokens, event.output_ids
        if (
            not self._is_given
            or event.meta_info.finish_reason is not None
            or (not self._model.whole.issuperset(new) and self._model.may_end_within(new))
            or not line.write(event.text, new, len(tokens))
        ):
            return False
        tokens.extend(new)
        self._at = self._given = len(tokens)
        self._characters += len(event.text)
        return True

    def read(self, event: Event) -> Row | None:
        """What is new by this event; None if all of it is there already, or has to wait. Raises DivergedError.

        What another server could not continue comes as a whole. So until then it can run again.
        """
        self._is_given = False
        meta, ids = event.meta_info, event.output_ids
        known = self.tokens[self._at : self._at + len(ids)]
        if known and known != array("q", ids[: len(known)]):
            raise DivergedError
        self.tokens.extend(ids[len(known) :])
        self._at += len(ids)
        reason = meta.finish_reason
        if reason is not None and reason.get("type") == "length":
            reason = self._of_whole_response(reason) if self._part.last else None
        if reason is not None and self._at < len(self.tokens):
            raise DivergedError  # it ended before it came to all that are there
        new = len(ids) - len(known)
        if self._part.behind and new and (match := self._stop_regexes.match(self.tokens, new, self._part.behind)):
            return self._stopped(meta, *match)
        self._text += self._text_of(event, reason)
        if self._logprobs_wanted:
            self._add_logprobs(meta, new)
        fresh = self.tokens[self._given :]
        if reason is None and (not fresh or not self.message.stream or self._waits(fresh)):
            return None
        return self._row(meta, reason, event.beams)

    def _of_whole_response(self, reason: dict[str, Any]) -> dict[str, Any]:
        """The finish reason "length" of this part, with positions that count from the response's first token."""
        whole, params = {**reason, "length": self._at}, self.message.sampling_params
        if "ignored_stop" in reason and params.ignore_eos and self._part.behind:
            stops = self._model.ends.union(params.stop_token_ids or ())
            positions = ({"position": at} for at, token in enumerate(self.tokens, 1) if token in stops)
            whole["ignored_stop"] = next(positions, None)
        return whole

    def _text_of(self, event: Event, reason: dict[str, Any] | None) -> str:
        """The new text: the server's own, but for events that end within a character, and the next one that does not.

        SGLang sends a part of such a text, takes it back in its own books, and then sends it again.
        """
        ids, here = event.output_ids, self._decoded_here
        if here is None and self._model.may_end_within(ids):
            tokens = [*self._context, *self.tokens[: self._at]]
            if text.complete(tokens, self._decode) < len(tokens):
                here = self._decoded_here = text.RestOfText(tokens[: -len(ids)], len(tokens) - len(ids), self._decode)
        if here is None:
            return event.text
        new = here.add(ids, reason, self.message.sampling_params.no_stop_trim)
        if event.text and here.is_over:  # until it sends text, it still decodes from within the character
            self._decoded_here = None
        return new

    def _stopped(self, meta: Meta, end: int, pattern: str) -> Row:
        """The end of an answer whose ``stop_regex`` matches across a move."""
        late = len(self.tokens) - end
        del self.tokens[end:]
        if self._logprobs_wanted:
            self._add_logprobs(meta, end - self._given + late)
            for entries in self._logprobs.values():
                del entries[len(entries) - late :]
        there = self._decode([*self._context, *self.tokens])[len(self._decode(self._context)) :]
        self._text, self._again = there[self._characters :], 0
        return self._row(meta, {"type": "stop", "matched": pattern})

    def _row(self, meta: Meta, reason: dict[str, Any] | None, beams: list[Beam] | None = None) -> Row:
        fresh = self.tokens[self._given :]
        self._text, self._again = self._text[self._again :], 0
        self._given = len(self.tokens)
        row = Row(
            self.message.rid,
            self._text,
            fresh,
            self._given,
            self._part.thought + meta.reasoning_tokens,
            self._part.behind,
            meta,
            reason,
            self._logprobs,
            beams,
        )
        self._characters += len(self._text)
        self._text, self._logprobs = "", {}
        self._is_given = self._is_plain and self._at == self._given and self._decoded_here is None
        return row

    def _waits(self, fresh: Sequence[int]) -> bool:
        """Whether the new tokens end within a character. What is left of a grammar could not begin there."""
        here = self._decoded_here
        return self._constrained and here is not None and here.ends_within and len(fresh) < text.MOST_TOKENS

    def _add_logprobs(self, meta: Meta, new: int) -> None:
        if not self.tokens:
            new = 1  # An answer of no tokens has those of the first one. Scores are made of them.
        for name in LOGPROBS:
            of_output = getattr(meta, f"output_{name}") or []
            self._logprobs.setdefault(f"output_{name}", []).extend(of_output[-new:] if new else [])
            if not self._input_logprobs_sent:
                self._logprobs[f"input_{name}"] = getattr(self.of_prompt or meta, f"input_{name}") or []
        self._input_logprobs_sent = True
