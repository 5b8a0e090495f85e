"""Records the outputs of a resumable stream before its endpoint receives them, so that a peer can replay them.

An endpoint produces the same events from the same request and the same outputs. So a peer needs only those two: it runs
the endpoint again on the recorded outputs, and gets the same events with the same ids. The tokenizer manager's outputs
pass through `Progress.watch` on their way to the endpoint. The record holds the worker messages from which each output
was built.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from sglang_kevlar.streams.peers.records import RunRecord

#: The fields of a `Failure`: status, message, kind, and retry delay in seconds.
FailureValues = tuple[int, str, str, int | None]


class Recorded:
    """The outputs that a lost frontend recorded. They are replayed to the endpoint before any new output."""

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
    """The progress of one resumable stream's response, and the messages that are not yet recorded."""

    __slots__ = ("_record", "_rid", "chosen_rid", "messages", "offset", "recorded", "requests", "unrecordable")

    def __init__(self, rid: str, record: RunRecord | None = None, recorded: Recorded | None = None) -> None:
        self._rid: str | None = rid
        #: The ``rid`` of the generation request, if its client or its endpoint chose one.
        self.chosen_rid: str | None = None
        self._record = record
        self.recorded = recorded
        #: Tokens that the endpoint has received, summed over all choices.
        self.offset = 0
        #: Worker messages received since the last output.
        self.messages: list[bytes] = []
        #: The number of generation requests that the endpoint has created for this HTTP request.
        self.requests = 0
        #: Why further outputs cannot be recorded, or None. Clients read it after "its frontend was lost, and".
        self.unrecordable: str | None = None

    @property
    def is_recorded(self) -> bool:
        return self._record is not None

    @property
    def is_replayed(self) -> bool:
        return self.recorded is not None and bool(self.recorded.outputs)

    def forget_output(self) -> None:
        """A response that is not streamed has only one output, at its end, so no peer has these messages yet."""
        self.messages.clear()

    def count_request(self) -> None:
        self.requests += 1
        if self.requests > 1:
            # The messages of several requests interleave arbitrarily, and their ids are random, so a peer could not
            # reproduce the events.
            self.unrecordable = "a batch, or several choices, cannot be resumed by another frontend"

    def name(self, obj: Any) -> None:
        """Give the first generation request the stream's ``rid``, unless it has an id already."""
        if obj.rid is None:
            obj.rid, self._rid = self._rid, None
        elif isinstance(obj.rid, str):
            self.chosen_rid = obj.rid

    async def watch(self, outputs: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        """Yield the tokenizer manager's outputs to the endpoint, each only after it is recorded."""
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
                    output = _snapshot(output)
                    await self._record.alone(self.unrecordable)
                elif self._record is not None and messages:
                    # Copied, because SGLang appends to the output's lists while we wait.
                    output = _snapshot(output)
                    await self._record.output(messages, self.offset)
                yield output
        finally:
            if self.recorded is not None:
                self.recorded.leave()
            await outputs.aclose()


def _snapshot(value: Any) -> Any:
    """A copy of an output. Its dictionaries and lists are copied, the elements of those lists are not."""
    if isinstance(value, dict):
        return {name: list(each) if isinstance(each, list) else _snapshot(each) for name, each in value.items()}
    return [_snapshot(each) for each in value] if isinstance(value, list) else value
