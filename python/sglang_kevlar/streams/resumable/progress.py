"""Records the outputs of a resumable stream before its endpoint receives them, so that a peer can restore them.

An endpoint produces the same events from the same request and the same outputs. So a peer needs only those two: it runs
the endpoint again on the recorded outputs, and gets the same events with the same ids. The tokenizer manager's outputs
pass through `Progress.watch` on their way to the endpoint. The record holds the worker messages from which each output
was built. A stream that carries its record to a router has a subclass of `Progress` (`streams.carried.record`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.streams.resumable import messages

if TYPE_CHECKING:
    from sglang_kevlar.streams.peers.records import RunRecord

#: The fields of a `Failure`: status, message, kind, and retry delay in seconds.
FailureValues = tuple[int, str, str, int | None]


class RestoreError(Exception):
    """A recorded message cannot be restored here. The message is a clause."""


class Arrived(NamedTuple):
    """A worker message that is in no output yet."""

    message: Any
    #: see `messages.position`
    position: float = 0


def take_messages(arrived: list[Arrived], output: Any) -> list[Any]:
    """Remove the messages from which SGLang has built ``output``, and return them.

    A later message may have arrived too, because SGLang yields to the event loop between the rows of a batch.
    """
    has_ended = isinstance(output, list) or output["meta_info"].get("finish_reason") is not None
    position = math.inf if has_ended else output["meta_info"].get("completion_tokens", 0)
    taken = [each.message for each in arrived if each.position <= position]
    del arrived[: len(taken)]
    return taken


class Recorded:
    """The outputs that a lost frontend recorded. They are restored to the endpoint before any new output."""

    def __init__(
        self, outputs: Sequence[Any], ended: bool, failure: FailureValues | None, request_count: int = 0
    ) -> None:
        """``outputs``: see `Progress.outputs_to_restore`."""
        self.outputs = outputs
        #: The restore begins when the endpoint has submitted so many requests. 0 if there is nothing to restore.
        self.request_count = request_count or (1 if outputs or ended else 0)
        #: the requests that wait for the end of the restore, in the order of their submission; None after that end
        self.requests: list[SglangRequest] | None = []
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

    __slots__ = ("_record", "_rid", "arrived", "chosen_rid", "offset", "recorded", "requests", "unrecordable")

    def __init__(self, rid: str, record: RunRecord | None = None, recorded: Recorded | None = None) -> None:
        self._rid: str | None = rid
        #: The ``rid`` of the generation request, if its client or its endpoint chose one.
        self.chosen_rid: str | None = None
        self._record = record
        self.recorded = recorded
        #: Tokens that the endpoint has received, summed over all choices.
        self.offset = 0
        self.arrived: list[Arrived] = []
        #: The number of generation requests that the endpoint has created for this HTTP request.
        self.requests = 0
        #: Why further outputs cannot be recorded, or None. Clients read it after "its frontend was lost, and".
        self.unrecordable: str | None = None

    @property
    def is_recorded(self) -> bool:
        return self._record is not None

    @property
    def is_restored(self) -> bool:
        return self.recorded is not None and bool(self.recorded.outputs)

    def forget_output(self) -> None:
        """A response that is not streamed has only one output, at its end, so no peer has these messages yet."""
        self.arrived.clear()

    def add_request(self, request: SglangRequest) -> bool:
        """The endpoint has submitted a generation request. Returns whether the record is about that request."""
        self.count_request()
        return True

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

    def add_short(self, batch: Any, row: int) -> bool:
        """Record a row of a batch in a shorter form than that of `messages`. Returns False if there is none."""
        return False

    def add(self, rid: str, position: float, message: bytes) -> None:
        self.arrived.append(Arrived(message, position))

    def outputs_to_restore(self) -> Iterable[Sequence[Any]]:
        """The messages of each output, for `read`. The endpoint has handled one before the next is taken.

        Raises RestoreError.
        """
        return () if self.recorded is None else self.recorded.outputs

    def read(self, message: Any) -> tuple[int, Any, TakeoverState]:
        """Decode the next message of the restore. Returns the number of its request, and what `messages.read` does.

        Raises RestoreError and `wire.NotEncodableError`.
        """
        batch, state = messages.read(message)
        return 0, batch, state

    def on_restored(self, batch: Any, request: SglangRequest) -> None:
        """The message is in the journal. This frontend's own peers need it too."""
        if self.is_recorded:
            messages.write(batch, {0: self}, {0: request.takeover_state()})

    def refusal_before_restore(self, requests: Sequence[SglangRequest]) -> Failure | None:
        return None

    def refusal_of_restore(self, rid: str, why: str) -> Failure:
        """`read` has raised."""
        message = f"request {rid}: the record from its lost frontend cannot be replayed: {why}"
        return Failure(500, message, "not_continuable")

    def refusal_after_restore(self) -> Failure | None:
        return None

    async def watch(self, outputs: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        """Yield the tokenizer manager's outputs to the endpoint, each only after it is recorded."""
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
                    new = max(0, one["meta_info"].get("completion_tokens", 0) - tokens.setdefault(index, 0))
                    tokens[index] += new
                    self.offset += new
                yield await self._record_output(output)
        finally:
            if self.recorded is not None:
                self.recorded.leave()
            await outputs.aclose()

    async def _record_output(self, output: Any) -> Any:
        """Returns the output as the endpoint gets it."""
        taken = take_messages(self.arrived, output)
        if self._record is None or not (taken or self.unrecordable):
            return output
        output = _snapshot(output)  # SGLang appends to the output's lists while we wait
        if self.unrecordable is not None:
            await self._record.alone(self.unrecordable)
        else:
            await self._record.output(taken, self.offset)
        return output


def _snapshot(value: Any) -> Any:
    """A copy of an output. Its dictionaries and lists are copied, the elements of those lists are not."""
    if isinstance(value, dict):
        return {name: list(each) if isinstance(each, list) else _snapshot(each) for name, each in value.items()}
    return [_snapshot(each) for each in value] if isinstance(value, list) else value
