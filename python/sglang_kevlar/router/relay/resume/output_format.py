"""The text that a model writes around its reasoning, content and tool calls, which the worker's parsers remove.

`format_probe` learns it from a worker. Nothing here knows a model.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece

#: the place before any output
START = "start"
#: A marker is recognised by its first characters. They are too many for ordinary text, and the same in all its forms.
_HEAD_CHARACTERS = 8
_TAG_STARTS = ("<", "[", "]")
#: how control tokens begin that no chat template shows
_COMMON_HEADS = ("<|", "<\N{FULLWIDTH VERTICAL LINE}")


@dataclass(frozen=True)
class OutputFormat:
    """Holds for one set of a request's template options, such as thinking on or off."""

    #: The end of the prompt that the reasoning parser must see, because nothing else tells it that a block is open.
    #: None if that parser's route does not read this format.
    prompt_end: str | None = None
    #: the text before the first reasoning; None if the model does not reason, or the worker does not separate that
    before_reasoning: str | None = None
    #: the text between reasoning and content
    after_reasoning: str = ""
    #: the text before content that follows no reasoning, and what ends a turn after content
    before_content: str = ""
    after_content: str = ""
    #: what the reasoning parser itself puts in front of the content
    added_content: str = ""
    #: The text up to the first tool call's name: at the `START`, and after `REASONING` or `CONTENT`. Empty if the
    #: template does not write calls.
    before_call: Mapping[str, str] = field(default_factory=dict)
    #: What takes the place of `before_content` if tool calls follow the content, which is then a preamble. Empty if the
    #: model begins both in the same way.
    before_preamble: str = ""
    #: see `call_check.argument_pattern`
    argument_pattern: re.Pattern[str] | None = None
    #: the words of all markers, in the form of `call_check.words_of`
    markup_words: frozenset[str] = frozenset()
    #: whether a sample turn with tool calls has resumed correctly (`turn_probe`)
    resumes_calls: bool = False
    #: whether the template writes the reasoning of an earlier turn
    shows_reasoning: bool = False
    #: the ids of the control tokens in these texts
    control_tokens: Mapping[str, int] = field(default_factory=dict)

    def for_prompt(self, end_of_prompt: str) -> OutputFormat:
        """Some templates open the reasoning after a user's message, but not after a tool's result."""
        if self.before_reasoning != "" or not self.prompt_end or end_of_prompt.endswith(self.prompt_end):
            return self
        return replace(self, prompt_end="", before_reasoning=self.prompt_end, before_content="")

    def for_preamble(self) -> OutputFormat:
        """The format of a response whose content is followed by tool calls."""
        if not self.before_preamble:
            return self
        after_reasoning = self.after_reasoning.removesuffix(self.before_content) + self.before_preamble
        return replace(self, before_content=self.before_preamble, after_reasoning=after_reasoning, before_preamble="")

    def written(self, pieces: Sequence[Piece], calls: str | None = None) -> list[str]:
        """What the model wrote for these pieces of reasoning and content, piece by piece. Raises LookupError.

        ``calls``: the text from the name of the first tool call on, if calls follow.
        """
        runs = [
            (kind, [piece.text for piece in run if piece.text])
            for kind, run in groupby(pieces, lambda piece: piece.kind)
        ]
        if len(runs) > 1 and runs[0][0] == CONTENT and "".join(runs[0][1]).isspace():
            runs = [(REASONING, runs[0][1] + runs[1][1]), *runs[2:]]  # the whitespace before the start marker
        if calls is not None and runs and runs[-1][0] == CONTENT and not "".join(runs[-1][1]).strip():
            runs.pop()
        texts: list[str] = []
        place = START
        for kind, run in runs:
            marker = self._marker(place, kind)
            if place == START and kind == CONTENT:
                run = _without_start(run, self.added_content)
            elif place == START and marker.strip() and not marker[-1].isspace():
                run = _without_start(run, marker[: len(marker) - len(marker.lstrip())])
            texts += [_between(texts, marker, "".join(run)), *run]
            place = kind
        if calls is not None:
            texts.append(_between(texts, self.before_call[place], "") + calls)
        return texts

    def _marker(self, place: str, kind: str) -> str:
        if kind == CONTENT:
            return self.before_content if place == START else self.after_reasoning
        if self.before_reasoning is None:
            raise LookupError("the markers of reasoning are unknown")
        return self.before_reasoning if place == START else (self.prompt_end or "") + self.before_reasoning

    def call_heads(self, kind: str) -> Iterator[str]:
        """How a tool call begins after ``kind``."""
        return filter(None, (_head(self.before_call.get(place, "")) for place in (kind, START)))

    def find_call(self, text: str, names: Iterable[str]) -> int | None:
        """Where the first call of one of the tools ``names`` begins, if it begins as in the template."""
        markers = "|".join(_with_any_whitespace(self.before_call[kind]) for kind in self.before_call.keys() - {START})
        found = re.search(rf"(?:{markers})\s*(?:{'|'.join(map(re.escape, names))})", text) if markers else None
        return found.start() if found else None

    def has_call_marker(self, content: str) -> bool:
        """A marker that does not begin with a tag, such as `` to=``, may be ordinary text."""
        markers = (marker for marker in self.before_call.values() if marker.lstrip().startswith(_TAG_STARTS))
        return any(re.search(_with_any_whitespace(marker), content) for marker in markers)

    def before_call_head(self, text: str, kind: str) -> str:
        """``text`` without the beginning of a call that was cut short."""
        return text[: min((at for head in self.call_heads(kind) if (at := text.find(head)) >= 0), default=None)]

    def heads(self, kind: str, has_tools: bool) -> tuple[str, ...]:
        """How the markers begin that can end ``kind``."""
        own = _head(self.after_reasoning if kind == REASONING else self.after_content)
        return tuple(filter(None, {own, *(self.call_heads(kind) if has_tools else ()), *_COMMON_HEADS}))

    @property
    def end_of_reasoning(self) -> re.Pattern[str]:
        """Matches `after_reasoning` with any whitespace, and without that at its edges."""
        return re.compile(_with_any_whitespace(self.after_reasoning))


def _with_any_whitespace(marker: str) -> str:
    return r"\s*".join(map(re.escape, marker.split()))


def _head(marker: str) -> str:
    return next(iter(marker.split()), "")[:_HEAD_CHARACTERS]


def _between(before: list[str], marker: str, after: str) -> str:
    """Most parsers pass on the whitespace around a marker. Then the client's text has it, and the marker must not."""
    if before and before[-1][-1:].isspace():
        marker = marker.lstrip()
    return marker.rstrip() if after[:1].isspace() else marker


def _without_start(texts: list[str], start: str) -> list[str]:
    return [texts[0].removeprefix(start), *texts[1:]] if texts else []
