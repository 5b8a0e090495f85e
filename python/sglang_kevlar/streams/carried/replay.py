"""Gives an endpoint the outputs of a record, and proves that it writes the events which the client has.

An output costs as much in the endpoint as it did on the first server, so most outputs are joined:

* **Runs of text.** The events of text or reasoning differ only in their text. A run of such outputs goes to the
  endpoint as one, and must come back as one such event with the joined text. That event is split into those of the
  run, so every byte that the client has is still compared. A token that is part of a character has an empty text.
* **Checkpoints.** ``/generate`` keeps no state between events, and each may repeat all earlier text. So its record says
  now and then which events were written so far (`Stamp.events`). Only those after the last checkpoint are compared.

A parser may treat joined text differently. The proof then fails, and the caller replays one output at a time.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Iterator, Sequence
from itertools import chain, groupby
from typing import Any, NamedTuple

import msgspec

from sglang_kevlar.pod_protocol.carried_record import ResumePoint
from sglang_kevlar.streams.carried.lines import Checkpoint, History, Output, ShortOutput, Text, join_texts
from sglang_kevlar.streams.resumable.progress import RestoreError

#: So many outputs with nothing but text are joined at most. They take about 1 ms of one event loop iteration.
MAX_JOINED = 1024
#: a whole message, such as one with log-probs, takes as long as so many of those
WHOLE_MESSAGE_COST = 32

OTHER_EVENTS = "it writes other events than the client has"
#: how the names of the fields end in which events have text or reasoning
_TEXT_FIELDS = (b"content", b'"text', b'"thinking')
#: A parser may hold back text with one of these characters, because its markers begin with them. An endpoint may omit
#: an empty text.
_may_change = re.compile(r"[<\[{`\n◁]|^$").search
_encode = msgspec.json.Encoder().encode


class _Template(NamedTuple):
    """An event without its text."""

    before: bytes
    after: bytes

    @classmethod
    def of(cls, event: bytes, text: str) -> _Template | None:
        """None unless it is an SSE event with this text."""
        before, found, after = event.partition(b'":' + _encode(text))
        has_text = bool(found) and before.endswith(_TEXT_FIELDS)
        return cls(before + b'":', after) if has_text and after.endswith(b"\n\n") else None

    def events(self, texts: Sequence[str]) -> bytes:
        return self.before + (self.after + self.before).join(map(_encode, texts)) + self.after


class Replay:
    def __init__(self, history: History, point: ResumePoint, may_join: bool) -> None:
        self.history = history
        self.point = point
        self._may_join = may_join
        #: whether a failed proof may be due to joined outputs
        self.has_joined = False
        #: how much of the events that the client has the endpoint has yet to write again
        self.unproven_bytes = point.event_bytes
        self._crc = 0
        #: whether the endpoint has an output from before the checkpoint
        self._is_skipping = False
        #: the texts of the events that the endpoint's run stands for, until it has written its event
        self._run: list[str] = []
        #: what the endpoint has written for the output that it has
        self._written: list[bytes] = []
        #: of the last event with text
        self._template: _Template | None = None
        #: the texts that came back unchanged with that template
        self._passed: set[str] = set()
        #: whether the endpoint writes no event for an empty text
        self._omits_empty_text = False

    def outputs(self) -> Iterator[Output]:
        """Ask for the next one only when the endpoint has handled the last one. Raises RestoreError."""
        outputs = self.history.outputs
        at = 0
        if (checkpoint := self._last_checkpoint()) is not None:
            yield from self._skip_to(checkpoint)
            at = checkpoint.outputs
        is_in_text = False
        while at < len(outputs):
            self._written.clear()
            run = self._run_from(at) if is_in_text else []
            if run:
                self.has_joined = True
                self._run = list(filter(None, run)) if self._omits_empty_text else run
                yield from _joined_by_request(outputs[at : at + len(run)])
                if self._run:
                    raise RestoreError(OTHER_EVENTS)
            else:
                output = outputs[at]
                yield output if isinstance(output, Output) else Output([Text(*output)])
                if text := _text_of(output):
                    is_in_text = self._follow_template(text)
                else:
                    is_in_text = is_in_text and text is not None and self._follow_empty_text()
            at += len(run) or 1

    def compare(self, body: bytes, has_more: bool) -> bytes:
        """Take what the endpoint has written, and return the part that the client lacks. Raises RestoreError."""
        if self._is_skipping:
            body = b""
        elif self._run:
            assert self._template is not None
            if body != self._template.events(["".join(self._run)]):
                raise RestoreError(OTHER_EVENTS)
            body = self._template.events(self._run)
            self._run = []
        self._written.append(body)
        repeated, new = body[: self.unproven_bytes], body[self.unproven_bytes :]
        self._crc = zlib.crc32(repeated, self._crc)
        self.unproven_bytes -= len(repeated)
        is_equal = has_more if self.unproven_bytes else self._crc == self.point.event_crc
        if not is_equal:
            raise RestoreError(OTHER_EVENTS)
        return new

    def _last_checkpoint(self) -> Checkpoint | None:
        """The last one after which the client has an event."""
        checkpoints = reversed(self.history.checkpoints if self._may_join else ())
        return next((each for each in checkpoints if each.event_bytes < self.unproven_bytes), None)

    def _skip_to(self, checkpoint: Checkpoint) -> Iterator[Output]:
        self.has_joined = self._is_skipping = True
        skipped: list[ShortOutput | Output] = []
        cost = 0
        for output in self.history.outputs[: checkpoint.outputs]:
            skipped.append(output)
            is_whole = isinstance(output, Output) and isinstance(output.messages[0], bytes)
            cost += WHOLE_MESSAGE_COST if is_whole else 1
            if cost >= MAX_JOINED:
                yield from _joined_by_request(skipped)
                skipped.clear()
                cost = 0
        yield from _joined_by_request(skipped)
        self._is_skipping = False
        self.unproven_bytes -= checkpoint.event_bytes
        self._crc = checkpoint.event_crc

    def _follow_template(self, text: str) -> bool:
        """Returns whether the output with this text has become one event, with the template of the last such event."""
        template = _Template.of(self._written[0], text) if len(self._written) == 1 else None
        if template is None:
            return False
        is_repeated = template == self._template
        if not is_repeated:
            self._template = template
            self._passed.clear()
        self._passed.add(text)
        return is_repeated

    def _follow_empty_text(self) -> bool:
        """Returns whether the output with an empty text has become nothing, or one event with the template."""
        assert self._template is not None
        written = b"".join(self._written)
        if written not in (b"", self._template.events([""])):
            return False
        self._omits_empty_text = not written
        self._passed.add("")
        return True

    def _run_from(self, at: int) -> list[str]:
        """The texts of the next outputs that presumably come back unchanged."""
        run: list[str] = []
        # Once the stream has begun, it is too late to replay it again.
        if self._may_join and self.unproven_bytes:
            for text in map(_text_of, self.history.outputs[at : at + MAX_JOINED]):
                if text is None or (_may_change(text) and text not in self._passed):
                    break
                run.append(text)
        return run


def _text_of(output: ShortOutput | Output) -> str | None:
    """None unless the output is the first request's, and has nothing but text."""
    if isinstance(output, tuple):
        return output[0]
    message = output.messages[0]
    if isinstance(message, bytes) or len(output.messages) > 1 or output.request or output.times is not None:
        return None
    return message.text


def _expanded(outputs: Sequence[ShortOutput | Output]) -> Iterator[Output]:
    """The outputs, with one `Output` for each run of short ones."""
    for kind, group in groupby(outputs, type):
        run: list[Any] = list(group)
        if kind is tuple:
            texts, tokens, reasoning_tokens = zip(*run, strict=True)
            run = [Output([Text("".join(texts), list(chain.from_iterable(tokens)), reasoning_tokens[-1])])]
        yield from run


def _joined_by_request(outputs: Sequence[ShortOutput | Output]) -> Iterator[Output]:
    by_request: dict[int, Output] = {}
    for output in _expanded(outputs):
        joined = by_request.setdefault(output.request, Output([], output.request))
        joined.messages += output.messages
        if output.times is not None:
            joined.times = output.times
    for joined in by_request.values():
        yield Output(join_texts(joined.messages), joined.request, joined.times)
