"""Splits a model's raw output into reasoning and content as it arrives, without asking the worker.

That works while the text is plain, and across the end of the reasoning. From any other marker on, such as the start of
a tool call, the text is held for the worker's own parsers, which read it when the response has ended.
"""

from __future__ import annotations

from collections.abc import Iterator

from sglang_kevlar.router.relay.resume.chat_history import CONTENT, REASONING, Piece
from sglang_kevlar.router.relay.resume.output_format import OutputFormat
from sglang_kevlar.router.shared.text import overlap


class RawOutput:
    def __init__(self, output: OutputFormat, kind: str | None, has_tools: bool) -> None:
        """``kind``: what the text begins in, `REASONING` or `CONTENT`. None inside or after a tool call."""
        self._output, self._has_tools = output, has_tools
        self.kind = kind or CONTENT
        #: the text that has not been returned
        self.held = ""
        #: whether `held` begins with a marker that only the worker can read
        self._is_holding = kind is None

    def add(self, text: str) -> Iterator[Piece]:
        self.held += text
        while self.held and not self._is_holding:
            if self.kind == CONTENT and self._has_tools and not self._output.before_call:
                self._is_holding = True  # any content may be the beginning of a call
                return
            heads = self._output.heads(self.kind, self._has_tools)
            marker = min((at for head in heads if (at := self.held.find(head)) >= 0), default=None)
            if marker is None:  # the end of the text may still become one
                yield from self._release(len(self.held) - max(overlap(self.held, head) for head in heads))
                return
            yield from self._release(marker)
            if self.kind == REASONING and (end := self._output.end_of_reasoning.match(self.held)):
                self.kind, self.held = CONTENT, self.held[end.end() :]
                continue
            written, expected = ("".join(one.split()) for one in (self.held, self._output.after_reasoning))
            self._is_holding = self.kind == CONTENT or not expected.startswith(written)
            return

    def end(self) -> Iterator[Piece]:
        """The rest that needs no parser. What remains `held` needs one."""
        if self.kind == REASONING and (end := self._output.end_of_reasoning.search(self.held)):
            rest = self.held[end.end() :]
            yield from self._release(end.start())
            self.kind, self.held, self._is_holding = CONTENT, "", False
            yield from self.add(rest)
        if not (self._is_holding or self.held.startswith(self._output.heads(self.kind, self._has_tools))):
            yield from self._release(len(self.held))

    def _release(self, length: int) -> Iterator[Piece]:
        text, self.held = self.held[:length], self.held[length:]
        if text:
            yield Piece(self.kind, text)
