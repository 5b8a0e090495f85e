"""Resumes the streams of APIs that take neither token ids nor a seed: generates them again, and compares the events."""

from __future__ import annotations

import asyncio
import contextlib
import re
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, TypeAlias

from sglang_kevlar.router.relay.resume import sse
from sglang_kevlar.router.relay.resume.replay import ReplayDivergedError, ReplayFilter
from sglang_kevlar.router.relay.resume.stream import CannotResumeError, Client, RelayedStream, ResumeSettings, Worker
from sglang_kevlar.router.workers.server_info import ServerFacts

Event: TypeAlias = dict[str, Any]


class EventFilter:
    """Removes the delivered prefix from a replay, whose deltas may split the same text at other places.

    An event is given as its ``shape``, which is all that a replay must repeat except the text, and the ``text`` of a
    delta. Consecutive deltas of one shape form a run, and are compared as one text.
    """

    def __init__(self) -> None:
        #: the delivered runs that the replay has not reached; an event that is no delta is a run without pieces
        self._runs: deque[tuple[object, list[str]]] = deque()
        #: the run that the replay is in
        self._shape: object = None
        self._text = ReplayFilter("")

    @property
    def has_caught_up(self) -> bool:
        return not self._runs and self._text.has_caught_up

    def add_delivered(self, shape: object, text: str | None = None) -> None:
        if text is None or not self._runs or self._runs[-1][0] != shape:
            self._runs.append((shape, []))
        if text is not None:
            self._runs[-1][1].append(text)

    def is_new(self, shape: object) -> bool:
        """Whether the client lacks this event, which is no delta. Raises ReplayDivergedError."""
        if self.has_caught_up:
            return True
        self._enter_next_run(shape)
        return False

    def new_text(self, shape: object, text: str) -> str:
        """The part of this delta that the client lacks. Raises ReplayDivergedError."""
        if self.has_caught_up:
            return text
        if shape != self._shape:
            self._enter_next_run(shape)
        new = self._text.new_part(text)
        if new and self._runs:
            raise ReplayDivergedError
        return new

    def _enter_next_run(self, shape: object) -> None:
        if not self._text.has_caught_up:
            raise ReplayDivergedError
        self._shape, pieces = self._runs.popleft()
        if shape != self._shape:
            raise ReplayDivergedError
        self._text = ReplayFilter("".join(pieces))


class Delivered(ABC):
    """What a client has received of one response. Each attempt to resume builds this from the transcript."""

    def __init__(self) -> None:
        self._filter = EventFilter()

    @abstractmethod
    def add(self, event: Event) -> None:
        """Take the next event of the transcript."""

    @abstractmethod
    def new_part(self, event: Event) -> Event | None:
        """What the client gets for the next event of a replay. Raises CannotResumeError."""

    def replay_request(self, request: Mapping[str, Any], facts: ServerFacts) -> Mapping[str, Any]:
        return request

    def _check_error_is_new(self) -> None:
        """A worker's error reaches the client as it is, unless it refers to events that the client will never see."""
        if not self._filter.has_caught_up:
            raise CannotResumeError("the worker that generated it again reported an error")


class TypedEventStream(RelayedStream):
    """A stream that consists of typed events, and has no token ids."""

    #: matches an event that a worker can only send after the prefill
    output_event: ClassVar[re.Pattern[bytes]]
    #: matches the stream's last event, and a worker's error event
    last_event: ClassVar[re.Pattern[bytes]]

    _has_output = False

    @staticmethod
    def is_reliable(request: Mapping[str, Any], facts: ServerFacts, settings: ResumeSettings) -> bool:
        return bool(facts.info.get("enable_deterministic_inference"))

    def forward(self, events: bytes) -> bytes:
        if not self._has_output:
            self._has_output = self.output_event.search(events) is not None
        return super().forward(events)

    @property
    def has_tokens(self) -> bool:
        return self._has_output

    @property
    def resumes_exactly_at_once(self) -> bool:
        return not self._has_output

    @property
    def is_complete(self) -> bool:
        return self.last_event.search(self.transcript.last) is not None

    @staticmethod
    def decode(events: bytes) -> Iterator[Event]:
        return filter(None, sse.decode(events))

    @staticmethod
    def encode(event: Event) -> bytes:
        return sse.encode(event, event["type"])

    def write(self, client: Client, event: Event) -> None:
        if events := self.forward(self.encode(event)):
            client.write(events)

    async def read_transcript(self, delivered: Delivered) -> None:
        for block in self.transcript.blocks():
            with known_format():
                for event in self.decode(block):
                    delivered.add(event)
            await asyncio.sleep(0)

    async def replay(self, worker: Worker, client: Client, delivered: Delivered) -> None:
        def take(events: bytes) -> None:
            with known_format():
                for event in self.decode(events):
                    if (new := delivered.new_part(event)) is not None:
                        self.write(client, new)

        await worker.stream(self.path, delivered.replay_request(self.request, worker.facts), take)
        self.check_is_complete()

    def check_is_complete(self) -> None:
        if not self.is_complete:
            raise CannotResumeError("the worker that resumed it ended it before its last event")


@contextlib.contextmanager
def known_format() -> Iterator[None]:
    """Fails closed if an event lacks a field or has a field of another type, as it may in a later SGLang release."""
    try:
        yield
    except (AttributeError, LookupError, TypeError) as error:
        raise CannotResumeError("a worker sent an event in an unknown format") from error
