"""Filters the outputs of a segment: one request that generates a part of a choice."""

from __future__ import annotations

from dataclasses import replace

from sglang_kevlar.router.relay.resume.choice import Choice, Output
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError, ReplayFilter
from sglang_kevlar.router.relay.resume.stream import CannotResumeError
from sglang_kevlar.router.shared.text import REGEX_WINDOW_CHARACTERS, StopRegexes


class NeedsReplayError(CannotResumeError):
    def __init__(self) -> None:
        super().__init__("its delivered tokens cannot be appended to its prompt")


class Segment:
    """Reduces the outputs of one segment to what the client lacks, and holds back those whose text may be wrong."""

    def __init__(
        self, choice: Choice, offset: int, delivered_text: str, text: str, is_clean: bool, is_last: bool
    ) -> None:
        """``text``: of the tokens before ``offset``. ``is_last``: whether the segment's length limit ends the
        choice."""
        self._prompt_tokens = choice.prompt_tokens + offset if offset and choice.prompt_tokens is not None else None
        self._tokens = ReplayFilter(choice.tokens[offset:])
        self._text = ReplayFilter(delivered_text)
        self._has_only_text = not choice.tokens
        self._unsent_text = text
        stops = self._stops = choice.active_stops
        self._is_clean, self._is_last = is_clean, is_last
        #: the text in which a ``stop_regex`` may match across the boundary, and for how many more tokens
        self._watched_text = text[-REGEX_WINDOW_CHARACTERS:]
        self._watched_tokens = StopRegexes.MAX_TOKENS if offset and stops.regexes else 0
        #: the new tokens that the client has not received
        self.held: Output | None = None
        #: whether a ``stop_regex`` seems to match in `held`
        self.may_have_stopped = False

    def add(self, output: Output) -> Output | None:
        """Returns what the client can have now. Raises ReplayDivergedError."""
        kind = None if output.finish is None else output.finish.get("type")
        if kind == "abort":  # such an event may repeat earlier output
            return replace(output, text="", tokens=[], logprobs={})
        if self._prompt_tokens is not None and output.prompt_tokens not in (None, self._prompt_tokens):
            raise NeedsReplayError  # the first worker made other tokens of the prompt than /v1/tokenize
        new = output.tokens_between(len(output.tokens) - len(self._tokens.new_part(output.tokens)))
        if kind is not None and not self._tokens.has_caught_up:
            raise ReplayDivergedError
        if self._is_clean and self._watched_tokens > 0:
            self._watch_for_stop(output, bool(new.tokens))
        if not self._is_clean or self.may_have_stopped or (kind == "length" and not self._is_last):
            self.held = new if self.held is None else self.held.followed_by(new)
            return None
        return self._with_new_text(new, output.text, kind)

    def _watch_for_stop(self, output: Output, has_new_tokens: bool) -> None:
        checked = len(self._watched_text)
        self._watched_text += output.text
        self._watched_tokens -= len(output.tokens)
        self.may_have_stopped |= has_new_tokens and self._stops.match(self._watched_text, checked) is not None

    def _with_new_text(self, new: Output, generated: str, kind: str | None) -> Output | None:
        """``new`` with the text that the client lacks. ``kind``: the type of its finish reason."""
        self._unsent_text += generated
        if not self._tokens.has_caught_up:  # delivering text now would confirm tokens that may still differ
            return None
        text, self._unsent_text = self._text.new_part(self._unsent_text), ""
        if kind is not None and self._has_only_text and not self._text.has_caught_up:
            raise ReplayDivergedError
        return replace(new, text=text) if text or new.tokens or kind else None
