"""Records the outputs of a kept request before its endpoint gets them, so that another frontend can repeat them.

An endpoint makes the same events if it gets the same request and the same outputs. So these two are all that another
frontend needs: it runs the endpoint again with the recorded outputs, and gets the same events with the same ids. The
outputs of the tokenizer manager pass through `Progress.watch` on their way to the endpoint. The record has the messages
from which each output was made.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sglang_kevlar.streams.peers.records import RunRecord

#: the fields of a `Failure`: status, message, kind, and the seconds after which to try again
FailureValues = tuple[int, str, str, int | None]


class Recorded:
    """The outputs that a lost frontend recorded. The endpoint gets them again before any new output."""

    def __init__(self, outputs: Sequence[Sequence[bytes]], ended: bool, failure: FailureValues | None) -> None:
        self.outputs = outputs
        #: whether the run had ended, so that no further output can come
        self.ended = ended
        self.failure = failure
        #: whether the endpoint has ended, so that it takes no more outputs
        self.left = False
        self._wanted = asyncio.Semaphore(0)

    def want(self) -> None:
        """To be called when the endpoint asks for its next output."""
        self._wanted.release()

    def leave(self) -> None:
        """To be called when the endpoint has ended."""
        self.left = True
        self._wanted.release()

    async def wanted(self) -> None:
        """Wait until the endpoint asks for the next output, or has ended."""
        await self._wanted.acquire()
        if self.left:
            self._wanted.release()


class Progress:
    """How far the answer to one kept HTTP request has come, and what of it is still to be recorded."""

    __slots__ = ("_record", "_rid", "messages", "offset", "recorded", "requests", "unrecordable")

    def __init__(self, rid: str, record: RunRecord | None = None, recorded: Recorded | None = None) -> None:
        self._rid: str | None = rid
        self._record = record
        self.recorded = recorded
        #: how many tokens the endpoint has got, in all choices together
        self.offset = 0
        #: messages of groups that came since the last output
        self.messages: list[bytes] = []
        #: how many requests to groups the endpoint has made of the HTTP request
        self.requests = 0
        #: why further outputs cannot be recorded, as half a sentence, or None
        self.unrecordable: str | None = None

    @property
    def is_recorded(self) -> bool:
        return self._record is not None

    def made_a_request(self) -> None:
        self.requests += 1
        if self.requests > 1:
            # The messages of several requests come in any order, and their ids are random. So another frontend could
            # not make the same events.
            self.unrecordable = "a batch, or several choices, is not continued by another one"

    def name(self, obj: Any) -> None:
        """Give the first request to a group the id of the HTTP request, unless the client chose an id."""
        if obj.rid is None:
            obj.rid, self._rid = self._rid, None

    async def watch(self, outputs: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        """Pass the tokenizer manager's outputs on to the endpoint, each after it was recorded."""
        before = self.offset
        tokens: dict[int, int] = {}
        try:
            while True:
                if self.recorded is not None:
                    self.recorded.want()
                try:
                    output = await anext(outputs)
                except StopAsyncIteration:
                    return
                for index, one in enumerate(output) if isinstance(output, list) else [(output.get("index", 0), output)]:
                    count = one["meta_info"].get("completion_tokens", 0)
                    tokens[index] = max(tokens.get(index, 0), count)
                self.offset = before + sum(tokens.values())
                messages, self.messages = self.messages, []
                if self._record is not None and self.unrecordable is not None:
                    output = _as_it_is(output)
                    await self._record.alone(self.unrecordable)
                elif self._record is not None and messages:
                    # Copied, because upstream appends to the lists in the output while we wait.
                    output = _as_it_is(output)
                    await self._record.output(messages, self.offset)
                yield output
        finally:
            if self.recorded is not None:
                self.recorded.leave()
            await outputs.aclose()


def _as_it_is(value: Any) -> Any:
    """A copy of an output. Its dictionaries and lists are copied, the elements of those lists are not."""
    if isinstance(value, dict):
        return {name: list(each) if isinstance(each, list) else _as_it_is(each) for name, each in value.items()}
    return [_as_it_is(each) for each in value] if isinstance(value, list) else value
